"""etcd's KV service: Range, RangeStream, Put, DeleteRange, Txn and Compact.

Each handler translates its request into dkv operations, which `call.execute` sends to the node
through a dkv client. That client's session deduplicates writes, so each is applied only once even
if it is retried after a failover. All reads run with the caller's permissions, and only touch the
keys in the request.
"""

from collections.abc import AsyncGenerator
from contextlib import suppress

from dkv._errors import Compacted, ConditionFailed, RequestError
from dkv._limits import MAX_IMPLICIT_KEY_BYTES, MAX_TXN_KEYS, take_within_size
from dkv._protocol import ops
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import ListResult, item_from_get
from dkv_services.etcd.budgets import RequestKind
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import (
    OUT_OF_RANGE,
    EtcdError,
    compacted_during_read,
    invalid_argument,
)
from dkv_services.etcd.handlers.compare_and_swap import try_compare_and_swap
from dkv_services.etcd.handlers.ranges import (
    RangeReader,
    clamp_range,
    move_items,
    read_previous_items,
)
from dkv_services.etcd.handlers.txn import (
    TxnTooLargeError,
    commit_txn,
    error_after_write,
    execute_txn,
    translate_put,
)
from dkv_services.etcd.handlers.validation import (
    KEY_NOT_FOUND,
    check_key,
    check_put,
    check_range,
    check_txn,
)
from dkv_services.etcd.key_values import fill_key_value
from dkv_services.etcd.proto import etcd_pb2 as pb

_MAX_RANGE_ATTEMPTS = 3


async def range_(call: EtcdCall, request: pb.RangeRequest) -> pb.RangeResponse:
    """Read a key or a range of keys."""
    check_range(request)
    key = request.key
    plain_get = pb.RangeRequest(key=key, limit=request.limit, serializable=request.serializable)
    if request == plain_get and len(key) <= call.node.max_key_bytes:
        reply = await call.read(ops.Get(key=key, serializable=request.serializable))
        response = pb.RangeResponse()
        call.node.fill_header(response.header, reply.store_revision)
        if reply.result:
            fill_key_value(response.kvs.add(), item_from_get(key, reply.result))
            response.count = 1
        return response
    reader = RangeReader(request, call.node.max_key_bytes)
    for _ in range(_MAX_RANGE_ATTEMPTS):
        try:
            return await reader.read(call)
        except Compacted:
            if request.revision > 0:
                raise
            # The store was compacted between two pages. Start over at the latest revision.
            # `account` tracks the memory that this call holds, so release the discarded pages.
            call.account.end_response()
    raise compacted_during_read()


def range_stream(
    call: EtcdCall, request: pb.RangeRequest
) -> AsyncGenerator[pb.RangeStreamResponse]:
    """Read a range of any size in parts, which merge into the response of `range_`."""
    check_range(request)
    return RangeReader(request, call.node.max_key_bytes).stream(call)


async def put(call: EtcdCall, request: pb.PutRequest) -> pb.PutResponse:
    """Write a key."""
    check_put(request, call.node)
    try:
        # The result is the put's own revision. The dkv client batches concurrent writes, so the
        # reply's `revision` may belong to a later write.
        revision = (await call.execute(translate_put(request))).result
    except ConditionFailed as error:
        # `ignore_value` and `ignore_lease` require the key to exist.
        raise invalid_argument(KEY_NOT_FOUND) from error
    response = pb.PutResponse()
    call.node.fill_header(response.header, revision)
    if request.prev_kv:
        try:
            for item in await read_previous_items(call, revision, request.key):
                fill_key_value(response.prev_kv, item)
        except (RequestError, EtcdError) as error:
            raise error_after_write(error) from error
    return response


async def delete_range(call: EtcdCall, request: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse:
    """Delete a key or a range. A range that exceeds one transaction is deleted in batches."""
    check_key(request.key)
    response = pb.DeleteRangeResponse()
    with suppress(TxnTooLargeError):
        await _delete_atomically(call, request, response)
        return response
    try:
        await _delete_in_batches(call, request, response)
    except (RequestError, EtcdError) as error:
        raise error_after_write(error) from error
    return response


async def _delete_atomically(
    call: EtcdCall, request: pb.DeleteRangeRequest, response: pb.DeleteRangeResponse
) -> None:
    """Delete a range, and add the outcome to `response`.

    This uses a transaction, because no other dkv operation deletes a whole range and returns the
    revision of that write.
    """
    deletion = pb.RequestOp(request_delete_range=request)
    result = await commit_txn(call, pb.TxnRequest(success=[deletion]))
    response.header.CopyFrom(call.header(result.revision))
    response.deleted += result.change_count
    if request.prev_kv and result.change_count:
        try:
            items = await read_previous_items(call, result.revision, request.key, request.range_end)
        except (RequestError, EtcdError) as error:
            raise error_after_write(error) from error
        await move_items(items, response.prev_kvs)


async def _delete_in_batches(
    call: EtcdCall, request: pb.DeleteRangeRequest, response: pb.DeleteRangeResponse
) -> None:
    """Delete a range that is too large for one transaction, in key order."""
    keys = clamp_range(request.key, request.range_end, call.node.max_key_bytes)
    batch_size = MAX_TXN_KEYS
    while keys is not None:
        split_key = await _find_split_key(call, keys, batch_size)
        batch = pb.DeleteRangeRequest(
            key=keys.start, range_end=split_key or keys.end or b"\0", prev_kv=request.prev_kv
        )
        try:
            await _delete_atomically(call, batch, response)
        except TxnTooLargeError:  # Keys were added after the batch was chosen.
            batch_size = max(batch_size // 2, 1)
            continue
        if split_key is None:
            return
        batch_size = min(2 * batch_size, MAX_TXN_KEYS)
        keys = clamp_range(split_key, request.range_end, call.node.max_key_bytes)


async def _find_split_key(call: EtcdCall, keys: KeyRange, batch_size: int) -> bytes | None:
    """Return the exclusive end of a range's first batch, or None if there is only one batch."""
    op = ops.List(start=keys.start, end=keys.end, limit=batch_size, keys_only=True)
    page = ListResult.from_wire((await call.execute(op)).result)
    listed = [item.key for item in page.items]
    batch = take_within_size(MAX_IMPLICIT_KEY_BYTES, listed, len)
    # A page has a continuation token only if more keys follow.
    has_more = page.token or len(batch) < len(listed)
    return batch[-1] + b"\0" if has_more and batch else None


async def txn(call: EtcdCall, request: pb.TxnRequest) -> pb.TxnResponse:
    """Run a transaction."""
    response = await try_compare_and_swap(call, request)
    if response is not None:
        return response
    check_txn(request, call.node)
    return await execute_txn(call, request)


async def compact(call: EtcdCall, request: pb.CompactionRequest) -> pb.CompactionResponse:
    """Compact the history. `physical` is ignored: nodes delete old versions in the background."""
    await call.ensure_ready()
    async with call.limiter(RequestKind.WRITE):
        result = await call.kv.read_and_compact(max(request.revision, 0), timeout=call.timeout)
    # Unlike etcd, dkv accepts an already compacted revision, and discards the long history up to
    # it. Whoever gets this error expects those values to be gone, so it must be true of that too.
    compact_revision = result.previous_compact_revision
    if request.revision < 0 or (compact_revision and request.revision <= compact_revision):
        raise EtcdError(OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
    return pb.CompactionResponse(header=call.header(result.store_revision))
