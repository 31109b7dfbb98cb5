"""etcd's Watch service: a stream with many watches.

All messages of a stream pass one queue, in their order, so progress cannot overtake an event. The
feed fills the queue. Between two rounds of sending, the stream reads from history for one of its
watches that are behind; so a client that does not read causes no work.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine
from itertools import groupby
from time import monotonic
from typing import Any

from dkv.client import Compacted, Denied, Invalid, RequestError, Response
from dkv.etcd.budgets import Work, size_in_memory
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import UNAVAILABLE, EtcdError, etcd_error, too_many_requests
from dkv.etcd.services.range_tree import KeyRange
from dkv.etcd.services.watch_feed import Feed, weight_of
from dkv.etcd.services.watch_history import (
    OBJECT_BYTES,
    UNKNOWN_ACCESS,
    Batch,
    Change,
    Position,
    RevisionTooLarge,
    read_changes,
    read_present,
)
from dkv.etcd.services.watch_permissions import approve_together
from dkv.limits import MAX_REVISION, MAX_WATCH_AHEAD_REVISIONS

_NO_WATCH = -1  # the id in a message that is of no watch, or of all
# of etcd's `FilterType`
_NO_PUT = 0
_NO_DELETE = 1
_SEPARATE_MAX = 16  # if more revisions come at once, they share a message
_APPROVED_ALONE_MAX = 4  # if more watches need the node's approval again, they ask together
_RETRY_S = 0.1  # while other streams take all the room, and after a failure

# etcd's reasons, which its clients know by their text
_DENIED = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
_EMPTY = "mvcc: watcher range is empty"
_DUPLICATE = "mvcc: duplicate watch ID provided on the WatchStream"
_NEGATIVE = "etcdserver: mvcc: required revision has been compacted"
_TOO_MANY = "etcdserver: dkv: too many watches of this stream, user or node: cancel some"
_NO_ROOM = "etcdserver: dkv: other streams of this user have too many unread events"


async def watch(call: Call, requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
    """Serve a stream until its client goes away. It ends with `Unavailable` if the node does
    not answer, so that the client watches again. Without a leader, the dispatcher ends it."""
    stream = _Stream(call)
    tasks = [
        asyncio.create_task(stream.run(work))
        for work in (stream.serve(requests), stream.tell_progress())
    ]
    try:
        while True:
            for _ in range(await stream.fill()):
                yield stream.next_message()
                stream.sent()
    finally:
        for task in tasks:
            task.cancel()
        stream.close()
        await asyncio.wait(tasks)  # the caller may want to read the rest of the request


class _Watch:
    """See `feed.Watcher`. `is_idle`: it has had no event since the last time for progress."""

    def __init__(
        self, stream: "_Stream", number: int, keys: KeyRange, position: Position, request: Message
    ) -> None:
        self._stream = stream
        self.id = number
        self.keys = keys
        self.position = position
        self.user = stream.call.user
        self.budget = stream.call.account.budget
        self.previous = bool(request.get("prev_kv"))
        self.fragment = bool(request.get("fragment"))
        self.wants_progress = bool(request.get("progress_notify"))
        self.is_idle = True
        filters = request.get("filters", ())
        self._is_wanted = _NO_PUT not in filters, _NO_DELETE not in filters  # by `is_deletion`

    def has_room(self) -> bool:
        return self._stream.has_room()

    def fall_behind(self) -> None:
        self._stream.fall_behind(self)

    def fail(self, error: Exception) -> None:
        self._stream.fail(error)

    def take(self, changes: list[Change]) -> None:
        if changes := self.wanted(changes):
            if changes[-1].revision - changes[0].revision >= _SEPARATE_MAX:
                self.tell(changes, changes[-1].revision)
                return
            for revision, together in groupby(changes, lambda change: change.revision):
                self.tell([*together], revision)

    def wanted(self, changes: list[Change]) -> list[Change]:
        after = self.position.revision
        is_wanted = self._is_wanted
        return [each for each in changes if each.revision > after and is_wanted[each.is_deletion]]

    def tell(self, changes: list[Change], revision: int) -> None:
        """Queue whole revisions as one message, or as its fragments."""
        stream = self._stream
        self.is_idle = False
        most = stream.feed.limits.fragment_bytes
        events: list[Message] = []
        size = 0
        for change in changes:
            event = change.events[self.previous]
            if self.fragment and events and size + event.size > most:
                stream.queue(revision, size, watch_id=self.id, events=events, fragment=True)
                events = []
                size = 0
            events.append(event.message)
            size += event.size
        stream.queue(revision, size, watch_id=self.id, events=events)


class _Stream:
    def __init__(self, call: Call) -> None:
        self.call = call
        self.feed = call.node.part(Feed)
        self._watches: dict[int, _Watch] = {}
        self._behind: OrderedDict[int, _Watch] = OrderedDict()  # they take turns
        self._next_id = self._weight = 0
        self._queue: deque[tuple[Message, int]] = deque()
        self._bytes = self._sending_bytes = 0  # the first includes the second
        self._progress_owed = 0  # requests that have no answer yet
        # The revisions that the next answer and the last one must reach. With one for both, a
        # client that asks again and again would never hear from a feed that is a little late.
        self._next_goal = self._last_goal = 0
        self._newest = 0  # progress is not told below this revision, or clients would go back
        self._access = self.feed.position.access  # for which `_approve_again` has run
        self._error: Exception | None = None
        self._has_work = asyncio.Event()
        self._has_sent = asyncio.Event()

    # -- the queue -------------------------------------------------------------------------------
    def has_room(self) -> bool:
        """Whether a watch may queue one more batch. The last part of its user's room
        is for streams that have sent everything."""
        most = self.feed.limits
        budget = self.call.account.budget
        queued = budget.queued_event_bytes
        # Events can wait in the node's history, which is better than evicting a call for them.
        is_port_full = budget.port.held_bytes > budget.port.limits.port_bytes // 2
        if self.call.account.is_closed or (is_port_full and queued >= most.stream_bytes):
            return False
        if not self._bytes:
            return queued < most.total_bytes
        return self._bytes < most.stream_bytes and queued < most.shared_bytes

    def queue(self, revision: int, size: int = 0, **message: Any) -> None:
        message["header"] = self.call.header(revision)
        size += OBJECT_BYTES
        self._count(size)
        self._queue.append((message, size))
        self._newest = max(self._newest, revision)
        self._has_work.set()

    async def fill(self) -> int:
        """Wait until there are messages, and return their number. Raises `EtcdError`."""
        had_room_s = monotonic()
        while self._error is None:
            self._has_work.clear()
            if self._behind and self.has_room():
                is_new = self.call.user and self._access != self.feed.position.access
                await self.run(self._approve_again() if is_new else self._catch_up())
            if self._progress_owed and not self._behind:
                self._answer_progress()
            if self._queue:
                return len(self._queue)
            if not self._behind:
                await self._has_work.wait()
            elif self.has_room():
                await asyncio.sleep(0)
            elif monotonic() - had_room_s < 2 * self.call.account.budget.port.limits.stall_s:
                await asyncio.sleep(_RETRY_S)
                continue
            else:
                self.fail(EtcdError(UNAVAILABLE, _NO_ROOM))
            had_room_s = monotonic()
        await asyncio.sleep(_RETRY_S)  # some clients watch again without a pause
        raise self._error

    def next_message(self) -> Message:
        """Take a message from the queue. It counts until `sent`."""
        message, self._sending_bytes = self._queue.popleft()
        return message

    def sent(self) -> None:
        self._count(-self._sending_bytes)
        self._has_sent.set()

    def _count(self, size: int) -> None:
        self._bytes += size
        self.call.account.budget.queued_event_bytes += size
        self.call.account.charge(size)

    # -- the end ---------------------------------------------------------------------------------
    async def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Do a part of the stream's work. If it fails, the stream does."""
        try:
            await work
        except Exception as error:
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """End the stream. Go's client watches again only after
        `Unavailable`, and not if the message is exactly etcd's "no leader"."""
        if isinstance(error, RequestError):
            error = EtcdError(UNAVAILABLE, etcd_error(error).message)
        if isinstance(error, EtcdError) and error.message == too_many_requests().message:
            error = EtcdError(UNAVAILABLE, error.message)
        if isinstance(error, EtcdError) and error.code == UNAVAILABLE:
            error = EtcdError(UNAVAILABLE, f"{error.message}; watch again")
        self._error = self._error or error
        self._remove_all()
        self._has_work.set()

    def close(self) -> None:
        self._remove_all()
        self.feed.waiting.discard(self._has_work)
        self._count(-self._bytes)
        self._queue.clear()

    def _remove_all(self) -> None:
        self._progress_owed = 0
        for each in [*self._watches.values()]:
            self._remove(each)

    def _remove(self, watch: _Watch) -> None:
        del self._watches[watch.id]
        self._behind.pop(watch.id, None)
        self._weight -= weight_of(watch.keys)
        self.feed.remove(watch)

    # -- requests --------------------------------------------------------------------------------
    async def serve(self, requests: AsyncIterator[Message]) -> None:
        """Answer the requests in their order. They wait while the client does not read."""
        async for request in requests:
            while self._bytes and not self.has_room():
                self._has_sent.clear()
                await self._has_sent.wait()
            if "create_request" in request:
                await self._create(request["create_request"])
            elif "cancel_request" in request:
                if found := self._watches.get(request["cancel_request"].get("watch_id", 0)):
                    revision = max(self._newest, self.feed.position.revision)
                    self._cancel(found, revision)
            elif "progress_request" in request:
                self._last_goal = await self._stores_revision()
                if not self._progress_owed:
                    self._next_goal = self._last_goal
                self._progress_owed += self._error is None
                self._has_work.set()

    async def _stores_revision(self) -> int:
        """The feed may not have heard yet of a write that the client knows."""
        async with self.call.window(Work.READ):
            return (await self.call.node.kv.request("get", key=b"\0", serializable=True)).revision

    async def _create(self, request: Message) -> None:
        start = request.get("key") or b"\0"
        end = request.get("range_end", b"")
        keys = start, b"" if end == b"\0" else end or start + b"\0"
        if keys[1] and keys[1] <= start:
            return await self._refuse(_EMPTY)
        first = request.get("start_revision", 0)
        number = request.get("watch_id", 0)
        if first < 0:
            return await self._refuse(_NEGATIVE)
        try:
            position = present = await read_present(self.call.ask, *keys)
        except Denied:
            return await self._refuse(_DENIED)
        except Invalid as error:
            return await self._refuse(etcd_error(error).message)
        if number and number in self._watches:
            return await self._refuse(_DUPLICATE)
        if first:  # only a read from history tells whether a revision is compacted or lost
            is_upcoming = 0 < first - present.revision <= MAX_WATCH_AHEAD_REVISIONS
            access = present.access if is_upcoming else UNKNOWN_ACCESS
            position = Position(present.cluster, min(first, MAX_REVISION - 1) - 1, access)
        while not number and self._next_id in self._watches:
            self._next_id += 1
        new = _Watch(self, number or self._next_id, keys, position, request)
        weight = self._weight + weight_of(keys)
        is_allowed = self._error is None and weight <= self.feed.limits.watches_of_a_stream
        if not (is_allowed and self.feed.add(new, present)):
            return None if self._error else await self._refuse(_TOO_MANY)
        self._watches[new.id] = new
        self._weight = weight
        self._next_id += not number
        self.queue(present.revision, watch_id=new.id, created=True)
        return None if self.has_room() and self.feed.join(new) else self.fall_behind(new)

    async def _refuse(self, reason: str) -> None:
        await self.call.node.begin()
        revision = await self._stores_revision()
        self.queue(revision, watch_id=_NO_WATCH, created=True, canceled=True, cancel_reason=reason)

    def _cancel(self, watch: _Watch, revision: int, **why: Any) -> None:
        self._remove(watch)
        self.queue(revision, watch_id=watch.id, canceled=True, **why)

    # -- watches that are behind -----------------------------------------------------------------
    def fall_behind(self, watch: _Watch) -> None:
        self._behind[watch.id] = watch
        self._has_work.set()

    async def _approve_again(self) -> None:
        """After a change of rights, spare most watches a read of their own. The others go first, so
        that a refused one hears it soon."""
        self._access = self.feed.position.access
        current = UNKNOWN_ACCESS, self._access
        old = [each for each in self._behind.values() if each.position.access not in current]
        if len(old) > _APPROVED_ALONE_MAX:
            approved = await approve_together(self.call, [each.keys for each in old])
            for each in old:
                if each.keys in approved and self._behind.get(each.id) is each:
                    each.position = each.position._replace(access=approved[each.keys])
                    self._behind.move_to_end(each.id)

    async def _catch_up(self) -> None:
        """Let the next watch join the feed, or else read its events. The node checks each read."""
        watch = next(iter(self._behind.values()))
        self._behind.move_to_end(watch.id)
        if self.feed.join(watch):
            del self._behind[watch.id]
            return
        why: Message = {}
        try:
            async with self.call.window(Work.CATCH_UP):
                if not self.has_room():  # the streams before it have taken it
                    return
                batch = await self._read(watch)
        except Denied:
            why = {"cancel_reason": _DENIED}
        except Compacted as error:
            why = {"compact_revision": max(error.first, 1)}
        except RevisionTooLarge:  # the client reads the keys anew, as after a compaction
            why = {"compact_revision": watch.position.revision + 2}
        finally:
            self.call.account.resize_response(0)  # the queue charges what is kept
        if self._watches.get(watch.id) is not watch:
            return  # it was cancelled meanwhile
        if why:
            self._cancel(watch, 0, **why)
            return
        if changes := watch.wanted(batch.changes):
            watch.tell(changes, batch.position.revision)
        watch.position = batch.position
        if self.feed.join(watch):
            del self._behind[watch.id]

    async def _ask_and_charge(self, op: str, **arguments: Any) -> Response:
        answer = await self.call.ask(op, **arguments)
        self.call.collect(size_in_memory(answer.result))
        return answer

    async def _read(self, watch: _Watch) -> Batch:
        """Raises `Compacted` with the compacted revision as `first`, and as `read_changes` does."""
        (start, end), after, most = watch.keys, watch.position, self.feed.limits
        sizes = most.revision_bytes, 2 * most.fragment_bytes * watch.fragment
        try:
            return await read_changes(
                self._ask_and_charge, after, *sizes, start=start, end=end, previous=watch.previous
            )
        except Compacted as error:
            compacted = error.first = error.first - watch.previous
            if not watch.previous or compacted != after.revision + 1:
                raise
        # The compacted revision has its events, but not the values before them.
        batch = await read_changes(
            self._ask_and_charge, after, most.revision_bytes, start=start, end=end
        )
        changes = [change for change in batch.changes if change.revision == compacted]
        revision = min(compacted, batch.position.revision)
        return Batch(changes, batch.position._replace(revision=revision))

    # -- progress --------------------------------------------------------------------------------
    def _answer_progress(self) -> None:
        """Answer a request, if the feed is far enough. No watch is behind."""
        goal = max(self._newest, self._next_goal)
        revision = self.feed.position.revision if self._watches else goal
        has_begun = (each.position.revision <= revision for each in self._watches.values())
        if revision >= goal and (not self._watches or any(has_begun)):
            self._progress_owed, self._next_goal = self._progress_owed - 1, self._last_goal
            self.queue(revision, watch_id=_NO_WATCH)
        else:
            self.feed.waiting.add(self._has_work)

    async def tell_progress(self) -> None:
        """Tell the idle watches that want it how far the feed is, for ever."""
        while True:
            await asyncio.sleep(self.feed.limits.progress_s)
            revision = self.feed.position.revision
            for each in self._watches.values():
                is_current = each.id not in self._behind and each.position.revision <= revision
                if each.wants_progress and each.is_idle and is_current and self.has_room():
                    self.queue(revision, watch_id=each.id)
                each.is_idle = True
