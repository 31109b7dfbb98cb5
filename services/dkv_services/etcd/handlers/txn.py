"""Translates a validated `TxnRequest` to a dkv transaction, and its result back.

Every `RangeRequest` becomes a dkv `list` operation, even for one key. The reason is that the
results may not fit into one message. The node can then paginate a `list` operation, whereas a `get`
operation would fail.

`prev_kv` adds no operation. Instead, this module reads the previous values afterwards, at the
revision before the transaction.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from dkv._errors import Code, Compacted, Rejected, RequestError
from dkv._limits import (
    INT_MAX,
    MAX_IMPLICIT_KEY_BYTES,
    MAX_LIST_BYTES,
    MAX_TXN_DEPTH,
    MAX_TXN_KEYS,
    MAX_TXN_PARTS,
    MIB,
)
from dkv._protocol import ops
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import BranchResult, ListResult, TxnResult
from dkv._protocol.txn import RELATIONS, TxnBody, TxnCompare, classify_txn, pack_txn
from dkv.client._results import Response
from dkv_actors.core.limits import MAX_TXN_READ_BYTES
from dkv_services.etcd.call import EtcdCall, estimate_result_bytes
from dkv_services.etcd.errors import (
    INVALID_ARGUMENT,
    UNAVAILABLE,
    EtcdError,
    ResponseTooLargeError,
    compacted_during_read,
    invalid_argument,
)
from dkv_services.etcd.handlers.ranges import (
    RangeReader,
    clamp_range,
    move_items,
    read_previous_items,
)
from dkv_services.etcd.handlers.validation import DUPLICATE_KEY, KEY_NOT_FOUND
from dkv_services.etcd.key_values import to_key_value
from dkv_services.etcd.proto import etcd_pb2 as pb

_TARGETS = {
    pb.Compare.VERSION: "version",
    pb.Compare.CREATE: "create_revision",
    pb.Compare.MOD: "mod_revision",
    pb.Compare.VALUE: "value",
    pb.Compare.LEASE: "lease",
}
_RELATIONS = {
    pb.Compare.EQUAL: "=",
    pb.Compare.GREATER: ">",
    pb.Compare.LESS: "<",
    pb.Compare.NOT_EQUAL: "!=",
}


class TxnTooLargeError(EtcdError):
    """A transaction exceeds a limit that etcd does not have. It was not applied."""

    def __init__(self) -> None:
        super().__init__(
            INVALID_ARGUMENT,
            f"etcdserver: txn exceeds dkv's limits ({MAX_TXN_DEPTH} nesting levels, "
            f"{MAX_TXN_PARTS} operations in total, {MAX_TXN_KEYS} keys changed or compared, "
            f"{MAX_IMPLICIT_KEY_BYTES // MIB} MiB of keys deleted by range, "
            f"{MAX_TXN_READ_BYTES // MIB} MiB of existing values compared or reused); "
            "split it into smaller transactions, or delete large ranges outside a transaction",
        )


def translate_put(request: pb.PutRequest, expected_revision: int | None = None) -> ops.Put:
    """Return the dkv operation for a put, optionally conditional on the key's mod revision."""
    return ops.Put(
        key=request.key,
        value=request.value,
        expected=expected_revision,
        lease=request.lease,
        ignore_lease=request.ignore_lease,
        ignore_value=request.ignore_value,
    )


def error_after_write(error: RequestError | EtcdError) -> EtcdError:
    """Translate a failure that followed a write, so that it does not look like a rejection."""
    if isinstance(error, ResponseTooLargeError):
        return ResponseTooLargeError(error.max_bytes, is_after_write=True)
    return EtcdError(UNAVAILABLE, "etcdserver: request timed out")


async def execute_txn(call: EtcdCall, request: pb.TxnRequest) -> pb.TxnResponse:
    """Run a validated transaction, and build its response."""
    result = await commit_txn(call, request)
    response = pb.TxnResponse()
    try:
        await _ResponseBuilder(call, result).fill_txn(request, result, response)
    except (RequestError, EtcdError) as error:
        # If the transaction changed any keys, the client must not assume that it was rejected.
        if result.change_count:
            raise error_after_write(error) from error
        raise
    response.header.CopyFrom(call.header(result.revision))
    return response


async def commit_txn(call: EtcdCall, request: pb.TxnRequest) -> TxnResult:
    """Run a validated transaction, and return the node's result.

    Raises:
        TxnTooLargeError: The transaction exceeds dkv's limits.
    """
    body = _translate_txn(request, call.node.max_key_bytes)
    try:
        if classify_txn(body).writes:
            reply = await _execute_write(call, body, _returns_many_keys(request))
        else:
            # A read-only transaction bypasses the Raft log.
            reply = await call.read(
                ops.ReadTxn(pack_txn(body), serializable=_is_serializable(request))
            )
    except Compacted as error:
        if _names_revision(request):
            raise
        raise compacted_during_read() from error
    except Rejected as error:
        if error.code == Code.TXN_TOO_LARGE:
            raise TxnTooLargeError from error
        if error.code == Code.CONDITION_FAILED:
            raise invalid_argument(KEY_NOT_FOUND) from error
        if error.code == Code.INVALID:
            raise invalid_argument(DUPLICATE_KEY) from error
        raise
    return TxnResult.from_wire(reply.result)


async def _execute_write(call: EtcdCall, body: TxnBody, returns_many_keys: bool) -> Response:
    # Unlike a read, a write cannot be repeated, so it must wait for memory before it is sent.
    reserved_bytes = MAX_LIST_BYTES if returns_many_keys else 0
    if reserved_bytes:
        await call.account.pool.reserve(call.account, reserved_bytes)
    reply = await call.execute(body)
    call.charge_response(estimate_result_bytes(reply.result) - reserved_bytes)
    return reply


def _returns_many_keys(request: pb.TxnRequest) -> bool:
    """Return whether any range can return several keys. Those of locks and Kubernetes cannot."""
    for op in (*request.success, *request.failure):
        read = op.request_range
        if read.range_end and read.limit != 1 and not read.count_only:
            return True
        if op.HasField("request_txn") and _returns_many_keys(op.request_txn):
            return True
    return False


def _names_revision(request: pb.TxnRequest) -> bool:
    """Return whether any range asks for a specific revision."""
    return any(
        op.request_range.revision > 0 or _names_revision(op.request_txn)
        for op in (*request.success, *request.failure)
    )


def _is_serializable(request: pb.TxnRequest) -> bool:
    all_ops = [*request.success, *request.failure]
    return bool(all_ops) and all(op.request_range.serializable for op in all_ops)


def _translate_txn(request: pb.TxnRequest, max_key_bytes: int) -> TxnBody:
    return TxnBody(
        compares=tuple(_translate_compare(compare, max_key_bytes) for compare in request.compare),
        then=tuple(_translate_branch(request.success, max_key_bytes)),
        otherwise=tuple(_translate_branch(request.failure, max_key_bytes)),
    )


def _translate_compare(compare: pb.Compare, max_key_bytes: int) -> TxnCompare:
    relation = _RELATIONS[compare.result]
    holds = RELATIONS[relation].operator
    operand = _get_operand(compare)
    # Fit the bounds to dkv's maximum key length. None means that no key can be in the range.
    keys = clamp_range(compare.key, compare.range_end, max_key_bytes)
    if keys is not None:
        end = keys.end if compare.range_end else None
        if isinstance(operand, bytes) or operand >= 0:
            return TxnCompare(_TARGETS[compare.target], relation, operand, keys.start, end)
        # The node accepts no negative operand, and every key compares to one alike. Substitute a
        # constant compare on the same keys, so that the node still checks permissions.
        bound = INT_MAX if holds(0, operand) else 0
        return TxnCompare("version", "<", bound, keys.start, end)
    # An empty range compares like a missing key. The node checks the permission for its start.
    is_true = isinstance(operand, int) and holds(0, operand)
    # The count of a single key is 0 or 1, so "< 2" is always true and "< 0" is always false.
    return TxnCompare("count", "<", 2 if is_true else 0, compare.key[:max_key_bytes])


def _get_operand(compare: pb.Compare) -> int | bytes:
    match compare.target:
        case pb.Compare.VERSION:
            return compare.version
        case pb.Compare.CREATE:
            return compare.create_revision
        case pb.Compare.MOD:
            return compare.mod_revision
        case pb.Compare.VALUE:
            return compare.value
        case _:
            return compare.lease


def _translate_branch(
    branch: Iterable[pb.RequestOp], max_key_bytes: int
) -> Iterator[ops.Operation | TxnBody]:
    """Yield one dkv operation per etcd operation, but skip deletions of empty ranges."""
    for op in branch:
        if op.HasField("request_put"):
            yield translate_put(op.request_put)
        elif op.HasField("request_range"):
            # `first_op` lists the first page. Later pages are read while the response is built.
            yield RangeReader(op.request_range, max_key_bytes).first_op
        elif op.HasField("request_delete_range"):
            deletion = op.request_delete_range
            keys = clamp_range(deletion.key, deletion.range_end, max_key_bytes)
            if keys is not None and deletion.range_end:
                yield ops.DeleteRange(start=keys.start, end=keys.end)
            elif keys is not None:
                yield ops.Delete(key=keys.start)
        else:
            yield _translate_txn(op.request_txn, max_key_bytes)


class _ResponseBuilder:
    """Builds the responses to a transaction's operations, in order.

    As in etcd, their headers have the old revision until the first change, and the new revision
    from there on. Responses are filled in place, because nesting a finished message copies it.
    """

    def __init__(self, call: EtcdCall, result: TxnResult) -> None:
        self._call = call
        self._revision = result.revision - 1 if result.change_count else result.revision
        self._new_revision = result.revision
        self._max_key_bytes = call.node.max_key_bytes
        self._deleted_ranges: list[KeyRange] = []

    async def fill_txn(
        self, request: pb.TxnRequest, result: BranchResult, response: pb.TxnResponse
    ) -> None:
        response.header.SetInParent()  # etcd gives nested transactions an empty header.
        response.succeeded = result.succeeded
        results = iter(result.results)
        for op in request.success if result.succeeded else request.failure:
            response_op = response.responses.add()
            if op.HasField("request_put"):
                next(results)
                await self._fill_put(op.request_put, response_op.response_put)
            elif op.HasField("request_range"):
                page = ListResult.from_wire(next(results))
                await self._fill_range(op.request_range, page, response_op.response_range)
            elif op.HasField("request_delete_range"):
                await self._fill_delete(
                    op.request_delete_range, results, response_op.response_delete_range
                )
            else:
                nested_result = BranchResult.from_wire(next(results))
                await self.fill_txn(op.request_txn, nested_result, response_op.response_txn)

    async def _fill_range(
        self, request: pb.RangeRequest, first_page: ListResult, response: pb.RangeResponse
    ) -> None:
        response.header.revision = self._revision
        reader = RangeReader(request, self._max_key_bytes)
        try:
            await reader.fill_response(self._call, first_page, response)
        except Compacted as error:
            if request.revision > 0:
                raise
            raise compacted_during_read() from error

    async def _fill_put(self, request: pb.PutRequest, response: pb.PutResponse) -> None:
        self._revision = self._new_revision
        response.header.revision = self._revision
        if request.prev_kv:
            for item in await read_previous_items(self._call, self._new_revision, request.key):
                response.prev_kv.CopyFrom(to_key_value(item))

    async def _fill_delete(
        self,
        request: pb.DeleteRangeRequest,
        results: Iterator[Any],
        response: pb.DeleteRangeResponse,
    ) -> None:
        keys = clamp_range(request.key, request.range_end, self._max_key_bytes)
        if keys is not None and (deleted_count := next(results)):
            response.deleted = deleted_count
            self._revision = self._new_revision
            if request.prev_kv:
                items = await read_previous_items(
                    self._call, self._new_revision, request.key, request.range_end
                )
                if len(items) > deleted_count:  # Earlier operations deleted the other keys.
                    for earlier_range in self._deleted_ranges:
                        items = [item for item in items if not earlier_range.contains(item.key)]
                await move_items(items, response.prev_kvs)
            self._deleted_ranges.append(keys)
        response.header.revision = self._revision
