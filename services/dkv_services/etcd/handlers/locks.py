"""etcd's Lock and Election services. An election is a lock whose keys have values.

A contender puts the key NAME/LEASE, with its lease ID in hex, and the oldest key under NAME/ holds
the lock. etcd's client libraries and `dkv.client` use the same keys, so they exclude each other.
All requests run as the caller, who only needs write permission for NAME/.

A call may wait for a long time, so it must stay within its user's limits. Values that it keeps are
charged to the call's account, and `call.limiter` bounds the user's concurrent requests to the
node.

A free lock takes one request: the transaction that creates a contender's key also tests whether the
prefix was empty. Below feature level 7, the caller always reads the queue. The node's index of
locks would not do for that test. It omits keys that are not named after a lease, and etcd queues
those too.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing, suppress
from copy import copy
from typing import Any, NamedTuple

from dkv._protocol import ops
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.results import (
    BranchResult,
    ListResult,
    LockQueueResult,
    TxnResult,
    item_from_get,
)
from dkv._protocol.txn import TARGETS, TxnBody, TxnCompare, pack_txn
from dkv._retry_log import RetryLog
from dkv.client import Compacted, Denied, Item, RequestError, Unavailable
from dkv.client._results import Response
from dkv_services.etcd.budgets import RequestKind
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import UNAVAILABLE, UNKNOWN, EtcdError
from dkv_services.etcd.handlers import leases
from dkv_services.etcd.handlers.validation import check_key, check_put
from dkv_services.etcd.handlers.watch import watch
from dkv_services.etcd.key_values import to_key_value
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.proto.reflection import estimate_message_bytes

logger = logging.getLogger(__name__)

_DEFAULT_LEASE_TTL_S = 60  # For requests without a lease, as in etcd.
_RETRY_S = 0.1
_MAX_RECENT_HOLDERS = 1_000


class _Contender(NamedTuple):
    """The key that a call has created, or has taken over from an earlier call.

    `is_alone` means that the key is new, and that the prefix is known to have had no other.
    """

    create_revision: int
    mod_revision: int
    is_new: bool
    is_alone: bool = False


class _LockHolder(NamedTuple):
    """A key that held its lock at `revision`."""

    key: bytes
    lease: int
    create_revision: int
    revision: int


class _QueuePosition(NamedTuple):
    """A contender's key and the next older key, at `revision`. Either may be missing."""

    item: Item | None
    predecessor: bytes | None
    revision: int


class _IndexedQueue(NamedTuple):
    """The oldest key, a contender's predecessor, and the results of other reads, at `revision`."""

    first: bytes | None
    predecessor: bytes | None
    other_results: list[Any]
    revision: int


class RecentHolders(deque[int]):
    """The create revisions of the keys that most recently acquired a lock through this process.

    If such a holder repeats its request, nothing is written, as in etcd.
    """

    def __init__(self, _node: NodeView) -> None:
        super().__init__(maxlen=_MAX_RECENT_HOLDERS)


class CleanupTasks(dict[bytes, asyncio.Task[None]]):
    """The running tasks that delete the keys of cancelled or failed calls, by key."""

    def __init__(self, _node: NodeView) -> None:
        super().__init__()

    def start(self, key: bytes, cleanup: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a cleanup, and track it until it is done."""

        def forget(task: asyncio.Task[None]) -> None:
            if self.get(key) is task:
                del self[key]

        self[key] = asyncio.create_task(cleanup)
        self[key].add_done_callback(forget)
        return self[key]


# -- Lock ----------------------------------------------------------------------------------------
async def lock(call: EtcdCall, request: pb.LockRequest) -> pb.LockResponse:
    """Wait for a lock, and return the key that holds it."""
    holder = await _acquire(call, request.name + b"/", request.lease)
    return pb.LockResponse(header=call.header(holder.revision), key=holder.key)


async def unlock(call: EtcdCall, request: pb.UnlockRequest) -> pb.UnlockResponse:
    """Release a lock by deleting its key."""
    check_key(request.key)
    return pb.UnlockResponse(header=call.header(await call.commit(ops.Delete(key=request.key))))


# -- Election ------------------------------------------------------------------------------------
async def campaign(call: EtcdCall, request: pb.CampaignRequest) -> pb.CampaignResponse:
    """Wait to become the leader. A repeated campaign with the same lease keeps its position."""
    holder = await _acquire(call, request.name + b"/", request.lease, request.value)
    leader_key = pb.LeaderKey(
        name=request.name, key=holder.key, rev=holder.create_revision, lease=holder.lease
    )
    return pb.CampaignResponse(header=call.header(holder.revision), leader=leader_key)


async def proclaim(call: EtcdCall, request: pb.ProclaimRequest) -> pb.ProclaimResponse:
    """Update the leader's value."""
    _check_leader_key(request)
    key = request.leader.key
    lease = request.leader.lease
    check_put(pb.PutRequest(key=key, value=request.value, lease=lease), call.node)
    put = ops.Put(key=key, value=request.value, lease=lease, ignore_lease=not lease)
    result = await _write_if_created_at(call, request.leader.rev, put)
    if not result.succeeded:
        raise EtcdError(UNKNOWN, "election: not leader")
    return pb.ProclaimResponse(header=call.header(result.revision))


async def resign(call: EtcdCall, request: pb.ResignRequest) -> pb.ResignResponse:
    """Delete the leader's key, unless it has already been deleted or recreated."""
    _check_leader_key(request)
    result = await _write_if_created_at(call, request.leader.rev, ops.Delete(request.leader.key))
    return pb.ResignResponse(header=call.header(result.revision))


async def leader(call: EtcdCall, request: pb.LeaderRequest) -> pb.LeaderResponse:
    """Return the leader's key and value."""
    item, revision = await _read_leader(call, request.name + b"/")
    if item is None:
        raise EtcdError(UNKNOWN, "election: no leader")
    return pb.LeaderResponse(header=call.header(revision), kv=to_key_value(item))


async def observe(call: EtcdCall, request: pb.LeaderRequest) -> AsyncGenerator[pb.LeaderResponse]:
    """Stream each value of the current leader, and then those of each following leader."""
    prefix = request.name + b"/"
    sent_revision = 0
    # Values are only charged to the call's account until they are sent, so no local variable
    # may keep one alive while this generator waits.
    while True:
        item, revision = await _read_leader(call, prefix)
        leader_key = None if item is None else item.key
        unsent = []
        if item is not None and item.mod_revision != sent_revision:
            sent_revision = item.mod_revision
            unsent.append(pb.LeaderResponse(header=call.header(revision), kv=to_key_value(item)))
            call.charge_response(estimate_message_bytes(unsent[0]))
        del item
        if unsent:
            yield unsent.pop()
        async with aclosing(_watch_prefix(call, prefix, revision + 1)) as events:
            async for event in events:
                # If there is no leader, the first candidate becomes the leader.
                leader_key = leader_key or event.kv.key
                is_leader = event.kv.key == leader_key
                is_deletion = event.type == pb.Event.DELETE
                if is_leader and not is_deletion:
                    sent_revision = event.kv.mod_revision
                    yield pb.LeaderResponse(header=call.header(sent_revision), kv=event.kv)
                del event
                if is_leader and is_deletion:
                    break


async def _watch_prefix(
    call: EtcdCall, prefix: bytes, start_revision: int
) -> AsyncGenerator[pb.Event]:
    """Yield the events under a prefix. Stop if the next events have been compacted.

    This uses the Watch service, which charges the events to the call. The dkv client's watch would
    buffer whole revisions outside the memory limit.
    """

    async def requests() -> AsyncGenerator[pb.WatchRequest]:
        create = pb.WatchCreateRequest(
            key=prefix, range_end=end_of_prefix(prefix), start_revision=start_revision
        )
        yield pb.WatchRequest(create_request=create)

    async with aclosing(watch(call, requests())) as responses:
        async for response in responses:
            if response.cancel_reason:
                await _read_leader(call, prefix)  # Raises the usual error if permission was lost.
                raise EtcdError(UNAVAILABLE, response.cancel_reason)
            if response.canceled:
                return
            # The account stops counting a response when the next one is requested, so it must
            # be freed by then. A reference to one event keeps the whole response alive. Iterate by
            # index, so that no loop variable holds such a reference.
            for index in range(len(response.events)):
                yield response.events[index]
            del response


# -- The queue of contenders ---------------------------------------------------------------------
async def _acquire(
    call: EtcdCall, prefix: bytes, lease: int, value: bytes | None = None
) -> _LockHolder:
    """Put the caller's key, and wait until it is the oldest. Delete it if the call is aborted.

    Args:
        call: The Lock or Campaign call.
        prefix: The prefix of all contenders' keys.
        lease: The caller's lease, or 0 to grant one.
        value: The key's value. None keeps the value of an existing key.
    """
    # All calls in this process share one instance.
    cleanups = call.node.singleton(CleanupTasks)
    if not lease:
        lease = (await leases.grant(call, pb.LeaseGrantRequest(TTL=_DEFAULT_LEASE_TTL_S))).ID
    key = b"%b%x" % (prefix, lease)
    check_put(pb.PutRequest(key=key, value=value or b"", lease=lease), call.node)
    if key in cleanups:
        # This is a retry. The earlier call must not delete the key after this call has succeeded.
        await asyncio.wait([cleanups[key]])
    # If the caller's deadline expires during the put, the key may still be created. The cleanup
    # needs the put's result to delete that key, so the put gets at least the default timeout.
    put_call = copy(call)
    put_call.timeout = max(call.timeout, call.node.settings.request_timeout_s)
    # The put outlives an aborted call, whose memory is no longer charged. So wait for the put's
    # slot here, where aborting the call frees its memory, and not in the shielded task.
    await call.ensure_ready()
    limiter = call.limiter(RequestKind.READ_WRITE)
    await limiter.acquire()
    enqueue_task = asyncio.create_task(_enqueue(put_call, prefix, key, lease, value))
    enqueue_task.add_done_callback(lambda _task: limiter.release())
    has_waited = False
    retry_log = RetryLog("wait for a lock", asyncio.get_running_loop().time, logger.warning)
    try:
        contender = await asyncio.shield(enqueue_task)
        create_revision = revision = contender.create_revision
        while not contender.is_alone:
            try:
                async with call.limiter(RequestKind.READ):
                    position = await _read_position(call, prefix, key, create_revision)
                retry_log.record_success()
                if position.item is None or position.item.lease != lease:
                    raise EtcdError(UNKNOWN, "mutex: session is expired")
                if position.predecessor is None:
                    revision = position.revision
                    break
                has_waited = True
                # Check again after the deletion: the predecessor may be a waiter that gave up.
                # Also check after a denial, which may only be due to a change of the access rules.
                with suppress(Denied):
                    async with call.kv.watch(
                        position.predecessor, revision=position.revision + 1, only="deletes"
                    ) as deletions:
                        await anext(deletions)
            except (Unavailable, Compacted) as error:
                # A contender keeps its position during an outage.
                retry_log.record_failure(error)
                await asyncio.sleep(_RETRY_S)
    except BaseException:
        cleanup = _dequeue(call, prefix, key, lease, enqueue_task, has_waited)
        await asyncio.wait([cleanups.start(key, cleanup)])
        raise
    call.node.singleton(RecentHolders).append(create_revision)
    return _LockHolder(key, lease, create_revision, revision)


async def _enqueue(
    call: EtcdCall, prefix: bytes, key: bytes, lease: int, value: bytes | None
) -> _Contender:
    """Create a contender's key, or take over the key of an earlier call with the same lease.

    The caller must hold a slot of the user's `READ_WRITE` limiter.
    """
    # If the queue was empty, the caller need not read its position. A list would tell that too,
    # but can fail after the put has succeeded, which would leave the key behind.
    is_empty = TxnBody(compares=(TxnCompare("present", "=", 0, prefix, end_of_prefix(prefix)),))
    can_check = call.node.cluster_info.feature_level >= TARGETS["present"].level
    put = ops.Put(key=key, value=value or b"", lease=lease)
    txn = TxnBody(
        compares=(TxnCompare("create_revision", "=", 0, key),),
        then=(is_empty, put) if can_check else (put,),
        otherwise=(ops.Get(key),),
    )
    result = TxnResult.from_wire((await call.kv.execute(txn, timeout=call.timeout)).result)
    if result.succeeded:
        is_alone = can_check and BranchResult.from_wire(result.results[0]).succeeded
        return _Contender(result.revision, result.revision, is_new=True, is_alone=is_alone)
    (get_result,) = result.results
    item = item_from_get(key, get_result)
    mod_revision = item.mod_revision
    value = item.value if value is None else value
    # The earlier call may still be running, possibly on another node. Rewriting the key changes
    # its mod revision, which stops that call's cleanup from deleting it.
    if value != item.value or item.create_revision not in call.node.singleton(RecentHolders):
        put = ops.Put(key=key, value=value or b"", ignore_lease=True)
        mod_revision = (await _write_if_created_at(call, item.create_revision, put)).revision
    return _Contender(item.create_revision, mod_revision, is_new=False)


async def _dequeue(
    call: EtcdCall,
    prefix: bytes,
    key: bytes,
    lease: int,
    enqueue_task: asyncio.Task[_Contender],
    has_waited: bool,
) -> None:
    """Delete the key of an aborted call, unless another call with this lease may hold the lock.

    If the cluster is unavailable, the key remains until its lease expires.
    """
    with suppress(EtcdError, RequestError):
        contender = await enqueue_task
        # If an earlier call created the key, that call may have acquired the lock, and the key must
        # stay. But if this call had to wait behind an older key, the earlier call had not acquired
        # the lock either.
        should_delete = contender.is_new or has_waited
        if not should_delete:
            # This call may have been aborted before it read its position. It has taken over the
            # key, so the earlier call's cleanup will not delete it.
            async with call.limiter(RequestKind.READ):
                position = await _read_position(call, prefix, key, contender.create_revision)
            should_delete = position.predecessor is not None
        if should_delete:
            is_unchanged = TxnCompare("mod_revision", "=", contender.mod_revision, key)
            is_same_key = TxnCompare("create_revision", "=", contender.create_revision, key)
            has_lost_lease = TxnCompare("lease", "!=", lease, key)
            delete = ops.Delete(key)
            fallback = TxnBody(compares=(is_same_key, has_lost_lease), then=(delete,), otherwise=())
            txn = TxnBody(compares=(is_unchanged,), then=(delete,), otherwise=(fallback,))
            async with call.limiter(RequestKind.WRITE):
                await call.kv.execute(txn)


async def _look_up_queue(
    execute: Callable[[ops.ReadTxn], Awaitable[Response]],
    prefix: bytes,
    *reads: ops.List,
    before: int = 0,
) -> _IndexedQueue | None:
    """Read a queue from the node's index of locks, instead of listing its keys.

    Args:
        execute: Sends an operation to the node.
        prefix: The prefix of all contenders' keys.
        *reads: Other reads to execute at the same revision.
        before: The create revision of the contender whose predecessor is wanted.

    Returns:
        The queue, or None if its keys must be listed. That is the case if the prefix has keys
        other than NAME/LEASE: etcd queues them too, but the index does not.
    """
    look_up = ops.LockQueue(prefix.removesuffix(b"/"), before)
    count = ops.List(start=prefix, end=end_of_prefix(prefix), count_only=True)
    reply = await execute(ops.ReadTxn(pack_txn(TxnBody(then=(look_up, count, *reads)))))
    result = TxnResult.from_wire(reply.result)
    raw_queue, raw_count, *other_results = result.results
    queue = LockQueueResult.from_wire(raw_queue)
    if queue.length != ListResult.from_wire(raw_count).count:
        return None
    first = b"%b%x" % (prefix, queue.first) if queue.first else None
    predecessor = b"%b%x" % (prefix, queue.predecessor) if queue.predecessor else None
    return _IndexedQueue(first, predecessor, other_results, result.revision)


async def _read_position(
    call: EtcdCall, prefix: bytes, key: bytes, create_revision: int
) -> _QueuePosition:
    """Find a contender's key and its predecessor, without reading values."""
    read_own_key = ops.List(start=key, end=end_of_prefix(key), limit=1, keys_only=True)
    queue = await _look_up_queue(call.kv.execute, prefix, read_own_key, before=create_revision)
    if queue is None:
        return await _list_position(call, prefix, key, create_revision)
    (page,) = queue.other_results
    for item in ListResult.from_wire(page).items:
        if item.key == key and item.create_revision == create_revision:
            return _QueuePosition(item, queue.predecessor, queue.revision)
    return _QueuePosition(None, queue.predecessor, queue.revision)


async def _list_position(
    call: EtcdCall, prefix: bytes, key: bytes, create_revision: int
) -> _QueuePosition:
    """Like `_read_position`, but by listing all keys under the prefix."""
    own_item = None
    predecessor = None
    token = b""
    while True:
        op = ops.List(start=prefix, end=end_of_prefix(prefix), token=token, keys_only=True)
        reply = await call.kv.execute(op)
        page = ListResult.from_wire(reply.result)
        for item in page.items:
            if item.key == key and item.create_revision == create_revision:
                own_item = item
            elif (
                (predecessor.create_revision if predecessor else 0)
                < item.create_revision
                < create_revision
            ):
                predecessor = item
        if not (token := page.token):
            return _QueuePosition(
                own_item, predecessor.key if predecessor else None, reply.store_revision
            )


async def _read_leader(call: EtcdCall, prefix: bytes) -> tuple[Item | None, int]:
    """Return the oldest item under a prefix, and the revision at which it was read."""
    while True:
        with suppress(Compacted):  # Start over after a compaction between two reads.
            key, revision = await _find_oldest_key(call, prefix)
            if key is None:
                return None, revision
            reply = await call.execute(ops.Get(key=key, revision=revision))
            return item_from_get(key, reply.result), revision


async def _find_oldest_key(call: EtcdCall, prefix: bytes) -> tuple[bytes | None, int]:
    queue = await _look_up_queue(call.execute, prefix)
    if queue is not None:
        return queue.first, queue.revision
    oldest: Item | None = None
    token = b""
    while True:
        op = ops.List(start=prefix, end=end_of_prefix(prefix), token=token, keys_only=True)
        reply = await call.execute(op)
        page = ListResult.from_wire(reply.result)
        for item in page.items:
            if oldest is None or item.create_revision < oldest.create_revision:
                oldest = item
        if not (token := page.token):
            return (oldest.key if oldest else None), reply.store_revision
        del reply, page  # The page is not charged, so free it before waiting for the next.


async def _write_if_created_at(
    call: EtcdCall, create_revision: int, op: ops.Put | ops.Delete
) -> TxnResult:
    """Run a write only if its key exists and has the given create revision."""
    compares = (
        TxnCompare("create_revision", "=", max(create_revision, 0), op.key),
        TxnCompare("version", ">", 0, op.key),
    )
    reply = await call.execute(TxnBody(compares=compares, then=(op,), otherwise=()))
    return TxnResult.from_wire(reply.result)


def _check_leader_key(request: pb.ProclaimRequest | pb.ResignRequest) -> None:
    if not request.HasField("leader"):
        raise EtcdError(UNKNOWN, '"leader" field must be provided')
    check_key(request.leader.key)
