"""Executes the reads of transactions, and `get` operations that ask for a past revision.

Both read from the history, and see the versions up to a given id.

Applying a transaction does not execute its reads. In place of each result, it leaves a placeholder:
the number of changes that the transaction made before that read. The node that responds to the
client later fills in the results from the history.

This has two advantages. The responses that are cached for retries stay small, because they hold
only placeholders. And a read that fails on one node cannot make the replicas diverge.

The price is the error `result_unavailable` if the revision is compacted before the reads finish.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec import ValidationError, convert
from msgspec.structs import astuple

from dkv._errors import Code
from dkv._packing import unpack_fast
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.results import BranchResult, TxnResult
from dkv._protocol.txn import TxnBody, classify_txn, decode_txn
from dkv_actors.core.kv.reads.list_keys import KeyPage, read_page
from dkv_actors.core.kv.reads.taken_keys import read_taken
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import OPERATION_US, STEP_US, Steps
from dkv_actors.core.kv.take import TakePlaceholder
from dkv_actors.core.kv.txn import TxnEvaluator
from dkv_actors.core.kv.version import id_at, last_id_in
from dkv_actors.core.limits import MAX_TXN_READ_BYTES
from dkv_actors.core.messages.payloads import ANONYMOUS_CREDENTIALS, TRUSTED_CALLER, Caller

# The gateway sends a `Fill` under this operation name. Clients cannot use the name themselves.
FILL = "fill"
_SEQUENCE_REUSED_MESSAGE = "sequence number was already used for a different write"


class Fill(NamedTuple):
    """The gateway's request to execute the reads of a transaction that has been applied.

    Attributes:
        body: The encoded transaction.
        response: The transaction's packed response, with placeholders for the reads.
    """

    body: bytes
    response: bytes


class _BranchRead(NamedTuple):
    """A read whose placeholder is `branch_results[op_index]`."""

    op: ops.Get | ops.List | ops.Take
    branch_results: list[Any]
    op_index: int


def get_at_revision(state: State, op: ops.Get) -> Steps[bytes]:
    """Execute a `get` at a past revision, and serialize the response. Raises like `read_page`."""
    page = yield from read_page(state, _as_list(op), state.last_id, MAX_TXN_READ_BYTES)
    return pack_response(page.revision, [_to_get_result(page)])


def parse_txn(state: State, body: bytes, max_length: int | None = None) -> TxnBody:
    """Parse a transaction with `decode_txn`, and charge the work budget."""
    txn = decode_txn(body, state.validator, max_length)
    state.budget.charge(sum(OPERATION_US for _part in txn.parts()))
    return txn


def fill_applied_txn(state: State, fill: Fill, caller: Caller) -> Steps[bytes]:
    """Return the complete serialized response to a transaction that this replica has applied.

    Raises:
        InvalidRequestError: The response belongs to a different write, a read fails, or the caller
            has lost its permissions since the transaction was applied.
    """
    txn = parse_txn(state, fill.body)
    _errors, _revision, (raw_result,) = unpack_fast(fill.response)
    reads = list(_find_reads(txn, raw_result))
    result = TxnResult(*raw_result)
    try:
        # Lease ownership is not checked again, because it only affects the writes.
        # Nor are the etcd port's anonymous callers: a revocation of somebody else outdates their
        # credential too, and the reads only show the revision at which they were authorized.
        is_anonymous = caller.credential in ANONYMOUS_CREDENTIALS
        if not is_anonymous and (reason := state.access.denial_reason(caller, txn)):
            raise InvalidRequestError(Code.DENIED, reason)
        return (yield from _execute_reads(state, reads, result))
    except InvalidRequestError as error:
        branch = "then" if result.succeeded else "else"
        message = (
            f"transaction was applied (`{branch}` branch), but its reads failed: {error.message}"
        )
        # This code tells the client that the transaction was applied, but its results are lost.
        raise InvalidRequestError(Code.RESULT_UNAVAILABLE, message) from error


def execute_read_only_txn(state: State, txn: TxnBody) -> Steps[bytes]:
    """Return the serialized response to an authorized transaction that bypasses the log.

    Raises:
        InvalidRequestError: The transaction contains a write, or a read fails.
        OperationRejectedError: The transaction exceeds a limit or names an unavailable revision.
    """
    if classify_txn(txn).writes:
        raise InvalidRequestError(
            Code.BAD_REQUEST,
            "a read-only transaction cannot contain writes; send it as a `txn` request instead "
            "of a `read_txn` request",
        )
    # The caller only matters for writes, so the node's own identity (TRUSTED_CALLER) will do.
    branch = TxnEvaluator(state, TRUSTED_CALLER).evaluate(txn)
    result = TxnResult(branch.succeeded, branch.results, state.revision, change_count=0)
    return (yield from _execute_reads(state, list(_find_reads(txn, result)), result))


def _find_reads(txn: TxnBody, txn_result: object) -> Iterator[_BranchRead]:
    """Yield the reads in the executed branches, given a `BranchResult` or its decoded array.

    The result's shape is validated, because it may belong to a different write. The cluster
    recognizes a retry by its sequence number and a hash of its content (`Session.deduplicate`).
    Suppose that a client reuses a number for a new transaction, and the hashes collide. The
    transaction is then mistaken for a retry, and receives the earlier write's cached response.
    """
    match txn_result:
        case BranchResult(succeeded, results) | [bool(succeeded), list(results), *_]:
            branch = txn.then if succeeded else txn.otherwise
        case _:
            raise InvalidRequestError(Code.SEQUENCE_REUSED, _SEQUENCE_REUSED_MESSAGE)
    if len(results) != len(branch):
        raise InvalidRequestError(Code.SEQUENCE_REUSED, _SEQUENCE_REUSED_MESSAGE)
    for index, (op, result) in enumerate(zip(branch, results, strict=True)):
        if isinstance(op, TxnBody):
            yield from _find_reads(op, result)
        elif isinstance(op, ops.Take):
            try:
                results[index] = convert(result, TakePlaceholder, builtin_types=(bytes,))
            except ValidationError as error:
                raise InvalidRequestError(Code.SEQUENCE_REUSED, _SEQUENCE_REUSED_MESSAGE) from error
            yield _BranchRead(op, results, index)
        elif isinstance(op, ops.Get | ops.List):
            if type(result) is not int or result < 0:
                raise InvalidRequestError(Code.SEQUENCE_REUSED, _SEQUENCE_REUSED_MESSAGE)
            yield _BranchRead(op, results, index)


def _execute_reads(state: State, reads: list[_BranchRead], result: TxnResult) -> Steps[bytes]:
    """Replace the placeholders in `result` with real results, and serialize the response."""
    remaining_bytes = MAX_TXN_READ_BYTES
    yield_at_us = state.budget.spent_us + STEP_US
    # Run the `get` operations first, because they fail once the response is full. A `list`
    # operation can return fewer keys instead.
    for read in sorted(reads, key=lambda read: isinstance(read.op, ops.List)):
        if isinstance(read.op, ops.Take):
            # Its size was limited when it was applied.
            placeholder = read.branch_results[read.op_index]
            taken = yield from read_taken(state, read.op, placeholder, result.revision)
            read.branch_results[read.op_index] = taken
            continue
        is_get = isinstance(read.op, ops.Get)
        if is_get and remaining_bytes <= 0:
            raise InvalidRequestError(
                Code.TXN_TOO_LARGE, "transaction reads more than the limit of 1 MiB"
            )
        if state.budget.spent_us >= yield_at_us:
            yield
            yield_at_us = state.budget.spent_us + STEP_US
        preceding_changes = read.branch_results[read.op_index]
        if preceding_changes < result.change_count:
            last_visible_id = id_at(result.revision, preceding_changes) - 1
        else:
            last_visible_id = last_id_in(result.revision)
        page = yield from read_page(state, _as_list(read.op), last_visible_id, remaining_bytes)
        read.branch_results[read.op_index] = _to_get_result(page) if is_get else page.result
        remaining_bytes = page.remaining_bytes
        state.budget.charge(OPERATION_US)
    return pack_response(result.revision, [result])


def _as_list(op: ops.Get | ops.List) -> ops.List:
    if isinstance(op, ops.List):
        return op
    # `full` includes all metadata of the key.
    return ops.List(start=op.key, end=op.key + b"\0", revision=op.revision, full=True)


def _to_get_result(page: KeyPage) -> list[object] | None:
    """Convert a single-key page to the result of a `get`, which is the item without its key."""
    if not page.result.items:
        return None
    _key, *fields = astuple(page.result.items[0])
    return fields
