"""etcd's Watch service. Each stream multiplexes many watches.

All responses of a stream pass through one queue, so a progress notification cannot overtake an
event. Queued responses are charged to `call.account`.

Synced watches get their events from the `WatchFeed`. Unsynced watches read from history instead. A
stream does one such read each time it has sent its queued responses, so a client that does not read
causes no work.

A user may lose permission while a watch runs. Each change of the cluster's permissions changes a
number, the access version. A watch's position records the version under which it was authorized, so
a different version shows that the watch must be authorized again.

jetcd resumes a watch from the header of any `created` response or progress notification, and a
stream can break after any response. So no such header that a Java client gets is ahead of an event
that it has yet to get. As on etcd, jetcd calls a watch's `onError` even when it will resume.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterable
from contextlib import nullcontext
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple

from dkv._limits import KIB, MIB
from dkv._protocol import ops
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import UNKNOWN_ACCESS_VERSION
from dkv.client import Compacted, Denied, Invalid, RequestError
from dkv.client._results import Response
from dkv_actors.core.limits import MAX_REVISION, MAX_WATCH_AHEAD_REVISIONS
from dkv_services.etcd.budgets import RequestKind
from dkv_services.etcd.call import EtcdCall, estimate_events_bytes
from dkv_services.etcd.errors import UNAVAILABLE, EtcdError, to_etcd_error, too_many_requests
from dkv_services.etcd.handlers.watch_feed import WatchFeed, watch_weight
from dkv_services.etcd.handlers.watch_history import (
    OVERHEAD_BYTES,
    ChangeBatch,
    KeyChange,
    RevisionTooLargeError,
    WatchPosition,
    read_changes,
    read_current_position,
    read_quiet_revision,
)
from dkv_services.etcd.handlers.watch_permissions import authorize_ranges
from dkv_services.etcd.logging_config import throttled_logger
from dkv_services.etcd.proto import etcd_pb2 as pb

_NO_WATCH = -1  # The watch ID in rejections and in stream-wide progress notifications.
# Like etcd, the port normally sends a response per revision. If a batch could take more responses
# than this for all watches of a key range, each of them gets the batch in one response.
_MAX_SEPARATE_RESPONSES = 16
_MAX_INDIVIDUAL_AUTH_CHECKS = 4  # More watches than this are reauthorized in bulk.
_RETRY_S = 0.1
_COPY_BYTES_PER_STEP = MIB
# A batch from history reads its last, partial revision in vain, so it should not be small. One
# response of the node can be larger than this.
_MIN_CATCH_UP_BYTES = 512 * KIB
# A queued response reserves this multiple of its size for its encoding, which is larger in JSON.
# Otherwise a change that many streams have queued could exceed the memory limit when they send it.
_ENCODING_FACTOR = 2

# Cancel reasons. Clients recognize etcd's reasons by their exact text.
_DENIED = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
_EMPTY_RANGE = "mvcc: watcher range is empty"
_DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
_NEGATIVE_REVISION = "etcdserver: mvcc: required revision has been compacted"
_TOO_MANY_WATCHES = (
    "etcdserver: dkv: too many watches for this stream, user or node; cancel unused watches"
)


async def watch(
    call: EtcdCall, requests: AsyncIterator[pb.WatchRequest]
) -> AsyncGenerator[pb.WatchResponse]:
    """Serve a watch stream until the client closes it.

    If the node does not respond, the stream fails with UNAVAILABLE, so that the client reopens it.
    The dispatcher aborts the stream if the node loses its leader.
    """
    stream = _Stream(call)
    tasks = [
        asyncio.create_task(stream.run(work))
        for work in (stream.serve(requests), stream.notify_progress_forever())
    ]
    try:
        while True:
            for _ in range(await stream.wait_for_responses()):
                yield await stream.pop_response()
                stream.mark_sent()
    finally:
        for task in tasks:
            task.cancel()
        stream.close()
        await asyncio.wait(tasks)  # Stop reading `requests` before the transport drains the body.


class _QueuedResponse(NamedTuple):
    """A response whose events are only added when it is sent, because protobuf copies them.

    Attributes:
        encoded: The serialized response without events. A message object would take over a KiB.
        changes: The changes to send as events.
        prev_kv: Whether the events include the previous values.
        size: The estimated memory of the response, in bytes.
    """

    encoded: bytes
    changes: list[KeyChange]
    prev_kv: bool
    size: int


class _Watch:
    """One watch of a stream. Implements `watch_feed.Watcher`."""

    def __init__(
        self,
        stream: _Stream,
        watch_id: int,
        keys: KeyRange,
        position: WatchPosition,
        request: pb.WatchCreateRequest,
    ) -> None:
        self._stream = stream
        self.id = watch_id
        self.keys = keys
        self.position = position
        self.start_revision = position.revision + 1
        self.has_explicit_start = bool(request.start_revision)
        self.user = stream.call.user
        self.budget = stream.call.account.budget
        self.prev_kv = request.prev_kv
        self.fragment = request.fragment
        self.wants_progress = request.progress_notify
        self.is_idle = True  # No events in the current progress interval.
        self._wants_puts = pb.WatchCreateRequest.NOPUT not in request.filters
        self._wants_deletions = pb.WatchCreateRequest.NODELETE not in request.filters

    def has_capacity(self) -> bool:
        return self._stream.has_capacity()

    def mark_unsynced(self) -> None:
        self._stream.mark_unsynced(self)

    def fail(self, error: Exception) -> None:
        self._stream.fail(error)

    def deliver(self, changes: list[KeyChange], watch_count: int = 1) -> None:
        if changes := self.filter_changes(changes):
            revision_count = changes[-1].revision - changes[0].revision + 1
            if revision_count * watch_count > _MAX_SEPARATE_RESPONSES:
                self.enqueue_events(changes, changes[-1].revision)
                return
            for revision, group in groupby(changes, lambda change: change.revision):
                self.enqueue_events(group, revision)

    def filter_changes(self, changes: list[KeyChange]) -> list[KeyChange]:
        return [
            change
            for change in changes
            if change.revision > self.position.revision
            and (self._wants_deletions if change.is_deletion else self._wants_puts)
        ]

    def enqueue_events(self, changes: Iterable[KeyChange], revision: int) -> None:
        """Queue complete revisions as one response, fragmented if the client allows that."""
        stream = self._stream
        self.is_idle = False
        batch: list[KeyChange] = []
        size = 0
        for change in changes:
            event_size = change.size(self.prev_kv)
            if self.fragment and batch and size + event_size > stream.feed.limits.fragment_bytes:
                fragment = pb.WatchResponse(watch_id=self.id, fragment=True)
                stream.enqueue(revision, fragment, batch, self.prev_kv, size)
                batch = []
                size = 0
            batch.append(change)
            size += event_size
        stream.enqueue(revision, pb.WatchResponse(watch_id=self.id), batch, self.prev_kv, size)


class _Stream:
    """The watches and the response queue of one call."""

    def __init__(self, call: EtcdCall) -> None:
        self.call = call
        self.feed = call.node.singleton(WatchFeed)
        self._watches: dict[int, _Watch] = {}
        self._unsynced: OrderedDict[int, _Watch] = OrderedDict()  # In round-robin order.
        self._next_id = 0
        self._weight = 0  # The number of watches, where a watch with long keys counts as several.
        self._queue: deque[_QueuedResponse] = deque()
        self._queued_bytes = 0  # Includes the response that is being sent.
        self._sending_bytes = 0
        self._has_responded = False
        self._pending_progress_requests = 0
        # A progress request is answered once the feed reaches the revision that the store had when
        # the request arrived. These are the target revisions for the next and for the last pending
        # request. With a single target, frequent requests would keep raising it, and a slightly
        # lagging feed would never reach it.
        self._next_progress_target = 0
        self._last_progress_target = 0
        # The highest revision in any response so far. A client resumes after the last reported
        # revision, so reporting progress below this one could make it receive events twice.
        self._highest_revision = 0
        self._access_version = self.feed.position.access_version  # As of the last `_reauthorize`.
        self._error: Exception | None = None
        self._has_work = asyncio.Event()
        self._has_sent = asyncio.Event()

    # -- The response queue ----------------------------------------------------------------------
    def has_capacity(self) -> bool:
        """Return whether a watch may queue another batch.

        If memory is short, only streams with an empty queue may, so that slow streams do not
        starve the others.
        """
        account = self.call.account
        memory = account.pool
        if account.is_closed:
            return False
        if not self._queued_bytes:
            return memory.has_room_for_events(account)
        return self._queued_bytes < self.feed.limits.stream_bytes and not memory.is_under_pressure()

    def enqueue(
        self,
        revision: int,
        response: pb.WatchResponse,
        changes: Iterable[KeyChange] = (),
        prev_kv: bool = False,
        event_bytes: int = 0,
    ) -> None:
        """Queue a response with `revision` in its header, and `changes` as its events."""
        self.call.node.fill_header(response.header, revision)
        size = event_bytes + OVERHEAD_BYTES
        self._charge(size)
        self.call.account.charge(_ENCODING_FACTOR * size)
        encoded = response.SerializeToString()
        self._queue.append(_QueuedResponse(encoded, list(changes), prev_kv, size))
        self._highest_revision = max(self._highest_revision, revision)
        self._has_work.set()

    async def wait_for_responses(self) -> int:
        """Work on unsynced watches until responses are queued, and return their number.

        Raises:
            EtcdError: The stream has failed.
        """
        account = self.call.account
        while self._error is None:
            self._has_work.clear()
            if self._unsynced and (self.has_capacity() or not self._queue):
                async with account.pool.room_for_events(account):
                    await self.run(self._advance_unsynced())
            if self._pending_progress_requests and not self._unsynced:
                self._respond_to_progress_request()
            if self._queue:
                self._has_responded = True
                return len(self._queue)
            await (asyncio.sleep(0) if self._unsynced else self._has_work.wait())
        await asyncio.sleep(_RETRY_S)  # Some clients reopen the stream without any backoff.
        raise self._error

    async def pop_response(self) -> pb.WatchResponse:
        """Dequeue a response and add its events. It stays charged until `mark_sent`."""
        entry = self._queue.popleft()
        self._sending_bytes = entry.size
        response = pb.WatchResponse.FromString(entry.encoded)
        # Drop each change once it is copied, so that a large revision is not in memory twice.
        entry.changes.reverse()
        step_bytes = 0
        while entry.changes:
            if step_bytes >= _COPY_BYTES_PER_STEP:
                step_bytes = 0
                await asyncio.sleep(0)
            step_bytes += entry.changes[-1].size(entry.prev_kv)
            entry.changes.pop().add_to(response, entry.prev_kv)
        self.call.account.charge(-_ENCODING_FACTOR * entry.size)
        return response

    def mark_sent(self) -> None:
        self._charge(-self._sending_bytes)
        self._has_sent.set()

    def _charge(self, size: int) -> None:
        self._queued_bytes += size
        self.call.account.charge(size)

    # -- Failure and cleanup ---------------------------------------------------------------------
    async def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Await `work`, and fail the stream if it raises."""
        try:
            await work
        except Exception as error:
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """Abort the stream, making transient errors retryable.

        The Go client only reopens a stream after UNAVAILABLE, and not if the message is exactly
        etcd's "no leader".
        """
        if isinstance(error, RequestError):
            error = EtcdError(UNAVAILABLE, to_etcd_error(error).message)
        if isinstance(error, EtcdError) and error.message == too_many_requests().message:
            error = EtcdError(UNAVAILABLE, error.message)
        if isinstance(error, EtcdError) and error.code == UNAVAILABLE:
            error = EtcdError(UNAVAILABLE, f"{error.message}; restart the watch")
        self._error = self._error or error
        self._remove_all()
        self._has_work.set()

    def close(self) -> None:
        self._remove_all()
        self.feed.progress_waiters.discard(self._has_work)
        self._charge(-self._queued_bytes)
        self.call.account.charge(-_ENCODING_FACTOR * sum(entry.size for entry in self._queue))
        self._queue.clear()

    def _remove_all(self) -> None:
        self._pending_progress_requests = 0
        for watch in [*self._watches.values()]:
            self._remove(watch)

    def _remove(self, watch: _Watch) -> None:
        del self._watches[watch.id]
        self._unsynced.pop(watch.id, None)
        self._weight -= watch_weight(watch.keys)
        self.feed.remove(watch)

    # -- Requests --------------------------------------------------------------------------------
    async def serve(self, requests: AsyncIterator[pb.WatchRequest]) -> None:
        """Handle requests in order, pausing while the client does not read the responses."""
        backlog = self.call.memory.watch_backlog if self.call.memory else None
        try:
            async for request in requests:
                while self._queued_bytes and not self.has_capacity():
                    self._has_sent.clear()
                    # The client may not read on until its write has returned.
                    with backlog.pause() if backlog else nullcontext():
                        await self._has_sent.wait()
                await self._handle(request)
        finally:
            if backlog:
                backlog.close()
        if self.call.is_java_watch_with_token:
            self._silence_replaced_watches()

    def _silence_replaced_watches(self) -> None:
        """Stop the watches of a half-closed stream whose events jetcd is sure to get on another.

        If a rejected stream ends late, jetcd half-closes its successor and opens a third, but
        listens to both. Any status here would repeat that, so the stream stays open.
        """
        if not self._has_responded:
            self.close()
        # A watch without a revision goes on. If its `created` is still on the way, the next stream
        # has no revision either, and starts later.
        for watch in [*self._watches.values()]:
            if watch.has_explicit_start:
                self._remove(watch)

    async def _handle(self, request: pb.WatchRequest) -> None:
        if request.HasField("create_request"):
            if reason := await self._create(request.create_request):
                await self._reject(reason)
        elif request.HasField("cancel_request"):
            if watch := self._watches.get(request.cancel_request.watch_id):
                self._cancel(watch, await self._read_store_revision())
        elif request.HasField("progress_request"):
            self._accept_progress_request(await self._read_store_revision())

    async def _read_store_revision(self) -> int:
        """Read the node's revision. The feed may lag behind a write that the client has seen."""
        async with self.call.limiter(RequestKind.READ):
            return (
                await self.call.node.kv.execute(ops.Get(key=b"\0", serializable=True))
            ).store_revision

    async def _create(self, request: pb.WatchCreateRequest) -> str | None:
        """Create a watch, or return the reason for rejecting it."""
        keys = KeyRange.from_etcd(request.key or b"\0", request.range_end)
        if keys.is_empty():
            return _EMPTY_RANGE
        if request.start_revision < 0:
            return _NEGATIVE_REVISION
        try:
            current = await read_current_position(self.call.execute, keys)
            revision = await self._choose_created_revision(request, keys, current.revision)
        except Denied:
            return _DENIED
        except Invalid as error:
            return to_etcd_error(error).message
        if self._error is not None:
            return None
        if request.watch_id and request.watch_id in self._watches:
            return _DUPLICATE_ID
        while not request.watch_id and self._next_id in self._watches:
            self._next_id += 1
        position = _start_position(request.start_revision, current)
        watch = _Watch(self, request.watch_id or self._next_id, keys, position, request)
        weight = self._weight + watch_weight(keys)
        if weight > self.feed.limits.watches_per_stream or not self.feed.add(watch, current):
            return _TOO_MANY_WATCHES
        self._watches[watch.id] = watch
        self._weight = weight
        if not request.watch_id:
            self._next_id += 1
        self.enqueue(revision, pb.WatchResponse(watch_id=watch.id, created=True))
        if not (self.has_capacity() and self.feed.try_sync(watch)):
            self.mark_unsynced(watch)
        return None

    async def _choose_created_revision(
        self, request: pb.WatchCreateRequest, keys: KeyRange, store_revision: int
    ) -> int:
        """Return the revision for the header of `created`. etcd always reports the store's."""
        if not (self.call.is_java_watch and 0 < request.start_revision <= store_revision):
            return store_revision
        # Always reporting the start would be safe too. But an idle watch would then never advance,
        # however often it reconnects, and would end as compacted.
        only = ""
        if pb.WatchCreateRequest.NOPUT in request.filters:
            only = "deletes"
        elif pb.WatchCreateRequest.NODELETE in request.filters:
            only = "puts"
        async with self.call.limiter(RequestKind.CATCH_UP):
            quiet = await read_quiet_revision(self.call.execute, keys, request.start_revision, only)
        return min(quiet, store_revision)

    async def _reject(self, reason: str) -> None:
        await self.call.node.initialize()
        response = pb.WatchResponse(
            watch_id=_NO_WATCH, created=True, canceled=True, cancel_reason=reason
        )
        self.enqueue(await self._read_store_revision(), response)

    def _cancel(
        self, watch: _Watch, revision: int = 0, *, reason: str = "", compact_revision: int = 0
    ) -> None:
        if self._is_active(watch):
            self._remove(watch)
            response = pb.WatchResponse(
                watch_id=watch.id,
                canceled=True,
                cancel_reason=reason,
                compact_revision=compact_revision,
            )
            self.enqueue(revision, response)

    def _is_active(self, watch: _Watch) -> bool:
        """Return False if the watch has been cancelled, which can happen during any `await`."""
        return self._watches.get(watch.id) is watch

    # -- Unsynced watches ------------------------------------------------------------------------
    def mark_unsynced(self, watch: _Watch) -> None:
        self._unsynced[watch.id] = watch
        self._has_work.set()

    async def _advance_unsynced(self) -> None:
        if self._access_version != self.feed.position.access_version:
            await self._reauthorize()
        elif self._unsynced:  # They may have been cancelled during the wait for memory.
            await self._catch_up()

    async def _reauthorize(self) -> None:
        """Reauthorize watches in bulk after permissions have changed.

        Watches that pass move to the end of `_unsynced`. `_catch_up` therefore checks the remaining
        watches first, and promptly cancels those that have lost permission.
        """
        self._access_version = self.feed.position.access_version
        exempt_versions = UNKNOWN_ACCESS_VERSION, self._access_version
        stale_watches = [
            watch
            for watch in self._unsynced.values()
            if watch.position.access_version not in exempt_versions
        ]
        if len(stale_watches) > _MAX_INDIVIDUAL_AUTH_CHECKS:
            access_versions = await authorize_ranges(
                self.call, [watch.keys for watch in stale_watches]
            )
            for watch in stale_watches:
                if watch.keys in access_versions and self._unsynced.get(watch.id) is watch:
                    watch.position = watch.position._replace(
                        access_version=access_versions[watch.keys]
                    )
                    self._unsynced.move_to_end(watch.id)

    async def _catch_up(self) -> None:
        """Sync the next unsynced watch, or read one batch of history for it as its user."""
        watch = next(iter(self._unsynced.values()))
        self._unsynced.move_to_end(watch.id)
        if self.feed.try_sync(watch):
            del self._unsynced[watch.id]
            return
        batch = None
        try:
            async with self.call.limiter(RequestKind.CATCH_UP):
                if self.has_capacity():  # Other streams may have used it up during the wait.
                    batch = await self._read(watch)
        except Denied:
            self._cancel(watch, reason=_DENIED)
        except Compacted as error:
            self._cancel(watch, compact_revision=max(error.oldest_revision, 1))
        except RevisionTooLargeError:
            throttled_logger.warning(
                "cancelled a watch because the events of revision %d exceed %d MiB; "
                "raise --etcd-memory-max",
                watch.position.revision + 1,
                self.feed.limits.revision_bytes // MIB,
            )
            # Report the oversized revision as compacted, so that the client lists the keys again.
            # That revision is at position + 1, so the first readable one is at position + 2.
            self._cancel(watch, compact_revision=watch.position.revision + 2)
        finally:
            # Release the memory that was charged for the node's reply.
            self.call.account.resize_response(0)  # The queue charges the events that are kept.
        has_room = self.call.account.pool.has_room_for_events(self.call.account)
        if batch is None or not has_room or not self._is_active(watch):
            return
        if changes := watch.filter_changes(batch.changes):
            watch.enqueue_events(changes, batch.position.revision)
        watch.position = batch.position
        if self.feed.try_sync(watch):
            del self._unsynced[watch.id]

    async def _execute_and_charge(self, op: ops.Watch) -> Response:
        reply = await self.call.execute(op)
        self.call.charge_response(estimate_events_bytes(reply.result))
        return reply

    async def _read(self, watch: _Watch) -> ChangeBatch:
        """Read a watch's next batch from history.

        Raises:
            Compacted: The events are gone. The error's `oldest_revision` is the compact revision.
            RevisionTooLargeError: The next revision exceeds the size limit.
        """
        after = watch.position
        limits = self.feed.limits
        read = partial(
            read_changes,
            self._execute_and_charge,
            after,
            limits.revision_bytes,
            start=watch.keys.start,
            end=watch.keys.end,
        )
        min_bytes = 2 * limits.fragment_bytes if watch.fragment else _MIN_CATCH_UP_BYTES
        try:
            return await read(min_bytes=min_bytes, prev_kv=watch.prev_kv)
        except Compacted as error:
            if not watch.prev_kv:
                raise
            # The values from before the compact revision are gone. So when previous values are
            # requested, the node reports the revision after it as the first readable one.
            error.oldest_revision -= 1
            compact_revision = error.oldest_revision
            if compact_revision != after.revision + 1:
                raise
        # The compact revision itself still has its events, but not their previous values.
        batch = await read()
        changes = [change for change in batch.changes if change.revision == compact_revision]
        revision = min(compact_revision, batch.position.revision)
        return ChangeBatch(changes, batch.position._replace(revision=revision))

    # -- Progress notifications ------------------------------------------------------------------
    def _accept_progress_request(self, store_revision: int) -> None:
        """Queue a progress request, or drop it as etcd does if a watch starts in the future."""
        if self._error is None and self._have_all_started(store_revision):
            self._last_progress_target = store_revision
            if not self._pending_progress_requests:
                self._next_progress_target = store_revision
            self._pending_progress_requests += 1
            self._has_work.set()

    def _have_all_started(self, revision: int) -> bool:
        """Return whether every watch may resume after `revision`, as a progress response allows."""
        return all(watch.start_revision <= revision + 1 for watch in self._watches.values())

    def _respond_to_progress_request(self) -> None:
        """Respond to a progress request once the feed is far enough. All watches must be synced."""
        if self.call.is_java_watch and not self._watches:
            self._pending_progress_requests = 0  # Its watch was rejected or silenced.
            return
        target = max(self._highest_revision, self._next_progress_target)
        revision = self.feed.position.revision if self._watches else target
        if revision >= target and self._have_all_started(revision):
            self._pending_progress_requests -= 1
            self._next_progress_target = self._last_progress_target
            self.enqueue(revision, pb.WatchResponse(watch_id=_NO_WATCH))
        else:
            self.feed.progress_waiters.add(self._has_work)

    async def notify_progress_forever(self) -> None:
        """Periodically send the feed's revision to idle watches that set `progress_notify`."""
        while True:
            await asyncio.sleep(self.feed.limits.progress_s)
            revision = self.feed.position.revision
            for watch in self._watches.values():
                is_current = watch.id not in self._unsynced and watch.position.revision <= revision
                if watch.wants_progress and watch.is_idle and is_current and self.has_capacity():
                    self.enqueue(revision, pb.WatchResponse(watch_id=watch.id))
                watch.is_idle = True


def _start_position(start_revision: int, current: WatchPosition) -> WatchPosition:
    """Return the position just before a new watch's first revision."""
    if not start_revision:
        return current
    # UNKNOWN_ACCESS_VERSION forces a read from history. Only such a read reveals whether the
    # revision was compacted, or was lost when the cluster was restored from a backup.
    is_upcoming = 0 < start_revision - current.revision <= MAX_WATCH_AHEAD_REVISIONS
    access_version = current.access_version if is_upcoming else UNKNOWN_ACCESS_VERSION
    return WatchPosition(current.cluster, min(start_revision, MAX_REVISION - 1) - 1, access_version)
