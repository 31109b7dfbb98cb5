"""Execute the reads of a transaction, each as of its place in history.

Replicas do not read while they apply a transaction (`dkv/kv/txn.py`). The node that answers the
client does it afterwards, also for a retry. So answers that sessions remember stay small, and a
read that fails on one node cannot make replicas differ.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from dkv.errors import Code
from dkv.kv.reads.list_keys import PageRead, read_page
from dkv.kv.response import pack_response
from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US, STEP_US, Steps
from dkv.kv.txn import TxnEvaluator
from dkv.kv.version import id_at, last_id_in
from dkv.limits import MAX_TXN_READ_BYTES
from dkv.messages.entries import NO_CERTIFICATE
from dkv.packing import unpack_fast
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.txn import Txn, classify_txn, read_txn

FILL = "fill"  # the gateway's own read: (FILL, body of a transaction, its packed answer)
_OF_ANOTHER = "another write had this sequence number"
_Read = tuple[
    ops.Get | ops.List, list[Any], int
]  # a read, the results of its branch, and its place in them


class Fill(NamedTuple):
    """The gateway's request to execute the reads of a transaction that has been applied.

    Attributes:
        body: The encoded transaction.
        response: The transaction's packed response, with placeholders for the reads.
    """

    body: bytes
    response: bytes


def older_get(state: State, op: ops.Get) -> Steps[bytes]:
    """Return the packed answer to a get as of a revision. Raises `InvalidRequestError`."""
    page = yield from read_page(state, _as_list(op), state.last_id, MAX_TXN_READ_BYTES)
    return pack_response(page.revision, (_item_of(page),))


def _as_list(op: ops.Get | ops.List) -> ops.List:
    if isinstance(op, ops.List):
        return op
    return ops.List(start=op.key, end=op.key + b"\0", revision=op.revision, full=True)


def _item_of(page: PageRead) -> Any:
    return page.result[0][0][1:] if page.result[0] else None


def _fill(state: State, reads: list[_Read], outcome: list[Any]) -> Steps[bytes]:
    """Replace the placeholders in `outcome`, the result of a transaction, by what its reads see."""
    revision, changes = outcome[2:]
    room = MAX_TXN_READ_BYTES
    end_us = state.budget.spent_us + STEP_US
    # Gets come first: a list can end early if the answer is full, a get cannot.
    for op, results, place in sorted(reads, key=lambda read: isinstance(read[0], ops.List)):
        is_get = isinstance(op, ops.Get)
        before = results[place]
        if is_get and room <= 0:
            raise InvalidRequestError(
                Code.TXN_TOO_LARGE, "the gets of a transaction return 1 MiB at most"
            )
        if state.budget.spent_us >= end_us:
            yield
            end_us = state.budget.spent_us + STEP_US
        version_id = id_at(revision, before) - 1 if before < changes else last_id_in(revision)
        page = yield from read_page(state, _as_list(op), version_id, room)
        results[place] = _item_of(page) if is_get else page.result
        room = page.room
        state.budget.charge(OPERATION_US)
    return pack_response(revision, (outcome,))


def _reads(txn: Txn, outcome: Any) -> Iterator[_Read]:
    """Yield each read of the branches that were taken, and where its result belongs. Raises
    `InvalidRequestError` if the outcome is that of another write (see `Session.judge`)."""
    match outcome:
        case [True, list(results), *_] if len(results) == len(txn.then):
            branch = txn.then
        case [False, list(results), *_] if len(results) == len(txn.otherwise):
            branch = txn.otherwise
        case _:
            raise InvalidRequestError(Code.SEQUENCE_REUSED, _OF_ANOTHER)
    for place, (op, result) in enumerate(zip(branch, results, strict=True)):
        if isinstance(op, Txn):
            yield from _reads(op, result)
        elif isinstance(op, ops.Get | ops.List):
            if type(result) is not int or result < 0:
                raise InvalidRequestError(Code.SEQUENCE_REUSED, _OF_ANOTHER)
            yield op, results, place


def txn_of(state: State, body: bytes) -> Txn:
    """Read a body, and count the work. Raises `InvalidRequestError`."""
    txn = read_txn(body, state.checker)
    state.budget.charge(sum(OPERATION_US for _part in txn.parts()))
    return txn


def of_executed(state: State, txn: Txn, answer: bytes, objection: str) -> Steps[bytes]:
    """Return the whole answer to a transaction that this replica has applied. `objection`
    says why its sender may not have it any more. Raises `InvalidRequestError`."""
    _errors, _revision, (outcome,) = unpack_fast(answer)
    reads = list(_reads(txn, outcome))
    try:
        if objection:
            raise InvalidRequestError(Code.DENIED, objection)
        return (yield from _fill(state, reads, outcome))
    except InvalidRequestError as error:
        branch = "held" if outcome[0] else "did not hold"
        message = f"the compares {branch}, but the reads cannot be answered: {error.message}"
        raise InvalidRequestError(Code.ANSWER_DROPPED, message) from error


def read_only(state: State, txn: Txn) -> Steps[bytes]:
    """Return the answer to a transaction without writes. Raises `InvalidRequestError` or
    `OperationRejectedError`."""
    if classify_txn(txn).writes:
        raise InvalidRequestError(Code.BAD_REQUEST, "`read` cannot write: send it as `txn`")
    outcome = [
        *TxnEvaluator(state, state.value_prefix, NO_CERTIFICATE).evaluate(txn),
        state.revision,
        0,
    ]
    return (yield from _fill(state, list(_reads(txn, outcome)), outcome))
