"""`AsyncWatch`: the changes of a key or prefix, each once and in order.

It polls any node with its cursor, so it outlasts connections, nodes and leaders. It asks only while
the application waits for an event, so a slow application fills no memory.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, NamedTuple, Self

from dkv.client.async_methods import AsyncMethods
from dkv.client.calls import LINEARIZABLE, Key, as_bytes, as_seconds
from dkv.client.forks import keep_for_parent
from dkv.client.results import Event, Item, parse_event
from dkv.errors import Code, Compacted, Invalid, Rejected, Unavailable
from dkv.limits import MAX_SUB_REVISIONS
from dkv.protocol.cursor import Cursor, read_cursor
from dkv.protocol.ranges import end_of_prefix

RETRY_DELAY_S = 0.1  # after a call that no node has answered
_WAIT_MS = 20_000
_PROGRESS_WAIT_MS = 5_000
_PARTIAL_WAIT_MS = 10
_MAX_SHARED_POLL_LAG = (
    1_000 * MAX_SUB_REVISIONS
)  # a watch joins a poll that began at most so much earlier
# It is of no cluster, so every node answers `compacted`, and the watch begins with a reset.
RESET_CURSOR = Cursor(b"reset", MAX_SUB_REVISIONS - 1).pack()


class WatchSpec(NamedTuple):
    """The arguments of `watch` that are the same in all polls."""

    start: bytes
    end: bytes
    only: str | None
    previous: bool
    wait_ms: int


# The events, each with the version id before it, and the cursor after them.
_Polled = tuple[list[tuple[int, Event]], Cursor]


class _Fetch:
    """A task that fetches events for its `watch_count`. If they may share it, it is a poll from
    `cursor`, and `unshare` is called when it has ended.

    Each event passes here, so waiting makes no further task, and few turns of the event loop."""

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self.task = asyncio.create_task(work)
        self.task.add_done_callback(self._on_done)
        self.cursor: Cursor | None = None
        self.unshare: Callable[[_Fetch], None] | None = None
        self.watch_count = 0
        self.waiters: dict[asyncio.Future[None], AsyncWatch] = {}  # by what wakes each

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            task.exception()  # so that it is not logged if nobody waits for it any more
        if self.unshare is not None:
            self.unshare(self)
        for wakeup in self.waiters:
            _wake(wakeup)


class SharedPolls:
    """A client's polls that are under way. Its watches of the same keys share them."""

    def __init__(self) -> None:
        self._polls: dict[WatchSpec, list[_Fetch]] = {}

    def find(self, spec: WatchSpec, position: Cursor) -> _Fetch | None:
        """Return a running poll that began at this position or shortly before it."""
        lowest = position.cluster, position.version_id - _MAX_SHARED_POLL_LAG
        for poll in self._polls.get(spec, ()):
            is_near = poll.cursor is not None and lowest <= poll.cursor <= position
            is_running = not poll.task.done() and poll.task.get_loop() is asyncio.get_running_loop()
            if is_near and poll.watch_count and is_running:
                return poll
        return None

    def add(self, spec: WatchSpec, position: Cursor, poll: _Fetch) -> None:
        """Share a poll from this position until it ends."""
        poll.cursor = position
        poll.unshare = partial(_unshare, self._polls, spec)
        self._polls.setdefault(spec, []).append(poll)

    def after_fork(self) -> None:
        keep_for_parent(self._polls)
        self._polls = {}


def _unshare(polls: dict[WatchSpec, list[_Fetch]], spec: WatchSpec, poll: _Fetch) -> None:
    polls[spec].remove(poll)
    if not polls[spec]:
        del polls[spec]


class AsyncWatch:
    """An asynchronous iterator of `Event`s, made by `AsyncClient.watch`; see `Watch`.

    It begins when it is awaited, entered by `async with`, or first asked for an event."""

    def __init__(
        self,
        kv: AsyncMethods,
        polls: SharedPolls,
        key: Key | None = None,
        *,
        prefix: Key | None = None,
        revision: int = 0,
        cursor: bytes = b"",
        initial: bool = False,
        previous: bool = False,
        only: str | None = None,
        progress: bool = False,
    ) -> None:
        if (key is None) == (prefix is None):
            raise Invalid(Code.BAD_REQUEST, "watch either a `key` or a `prefix`")
        if revision and (cursor or initial):
            raise Invalid(Code.BAD_REQUEST, "`revision` excludes `cursor` and `initial`")
        if cursor and not isinstance(cursor, bytes | bytearray | memoryview):
            raise TypeError(f"`cursor` must be the bytes of a `watch.cursor`, not {cursor!r}")
        start = next(as_bytes(given) for given in (key, prefix) if given is not None)
        end = end_of_prefix(start) if key is None else start + b"\0"
        self._spec = WatchSpec(
            start, end, only, previous, _PROGRESS_WAIT_MS if progress else _WAIT_MS
        )
        self._kv = kv
        self._polls = polls
        self._revision = revision
        self._initial = initial
        self._progress = progress
        self._start_cursor = cursor
        self._has_delivered = False  # the application may know keys: to begin anew needs a reset
        self._position: Cursor | None = None  # of the next poll; None: it has not begun
        self._partial: list[tuple[int, Event]] = []  # of a revision whose rest has not come yet
        # Each with the version id before it; 0 for the initial keys, where no watch can continue.
        self._events: deque[tuple[int, Event]] = deque()
        self._fetch: _Fetch | None = None
        self._is_closed = False

    @property
    def cursor(self) -> bytes:
        """Where another watch continues, after the last event that this one has returned."""
        position = self._position  # read first: another thread may be adding events
        if position is None:
            return self._start_cursor
        after = next((after for after, _event in self._partial[:1]), position.version_id)
        after = self._events[0][0] if self._events else after
        if not after:
            return RESET_CURSOR if self._has_delivered else b""
        return Cursor(position.cluster, after).pack()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._position is None:
            await self._start()
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        event = await self.next()
        if event is None:
            raise StopAsyncIteration
        return event

    async def next(self, timeout: float | None = None) -> Event | None:
        """Return the next event, or None after `timeout` seconds or if the watch is closed."""
        if not self._events:
            await self._wait(timeout)
        return self._pop()

    async def batch(self, timeout: float | None = None) -> list[Event]:
        """Like `next`, but return all events that have arrived; see `Watch.batch`."""
        if not self._events:
            await self._wait(timeout)
        return self._pop_all()

    async def close(self) -> None:
        """End the iteration, also of another task, and free the watch's place at the node."""
        self._is_closed = True
        fetch = self._fetch
        if fetch is not None and fetch.task.get_loop() is asyncio.get_running_loop():
            self._leave(fetch)
            for wakeup, watch in fetch.waiters.items():
                if watch is self:
                    _wake(wakeup)

    def _pop(self) -> Event | None:
        if not self._events or self._is_closed:
            return None
        self._has_delivered = True
        return self._events.popleft()[1]

    def _pop_all(self) -> list[Event]:
        """If another thread closes the watch meanwhile, the last revision is whole all the same."""
        events = [first] if (first := self._pop()) else []
        while events and self._events:
            events.append(self._events.popleft()[1])
        return events

    async def _wait(self, timeout: float | None) -> None:
        """Wait for events. The poll goes on after a timeout, so that short ones miss nothing."""
        loop = asyncio.get_running_loop()
        end = None if timeout is None else loop.time() + as_seconds("timeout", timeout)
        while not self._events and not self._is_closed:
            fetch = self._fetch
            if fetch is None or fetch.task.get_loop() is not loop:
                fetch = self._join(self._next_fetch())
            if not fetch.task.done():
                wakeup = loop.create_future()
                fetch.waiters[wakeup] = self
                timer = None if end is None else loop.call_at(end, _wake, wakeup)
                try:
                    await wakeup
                finally:
                    del fetch.waiters[wakeup]
                    if timer is not None:
                        timer.cancel()
                if not fetch.task.done():
                    return
            if self._fetch is fetch:  # else another task has taken its result
                self._leave(fetch)
                self._handle_fetch_result(fetch)

    # -- polls -----------------------------------------------------------------------------------
    def _next_fetch(self) -> _Fetch:
        """Return a poll that begins shortly before this watch's position, or start one."""
        position = self._position
        if position is None:
            return _Fetch(self._start())
        if self._partial:
            return _Fetch(self._poll(wait_ms=_PARTIAL_WAIT_MS, cursor=position.pack()))
        if poll := self._polls.find(self._spec, position):
            return poll
        # Watches that began together must not all poll again at the same moment.
        wait_ms = int(self._spec.wait_ms * self._kv._rng.uniform(0.6, 1))
        poll = _Fetch(self._poll(cursor=position.pack(), wait_ms=wait_ms))
        self._polls.add(self._spec, position, poll)
        return poll

    def _join(self, fetch: _Fetch) -> _Fetch:
        self._fetch = fetch
        fetch.watch_count += 1
        return fetch

    def _leave(self, fetch: _Fetch) -> None:
        """The last watch that leaves a poll withdraws it."""
        self._fetch = None
        fetch.watch_count -= 1
        if not fetch.watch_count:
            fetch.task.cancel()

    def _handle_fetch_result(self, fetch: _Fetch) -> None:
        """Take the outcome of an ended task. Only the first poll fails if no node answers."""
        position = self._position
        if fetch.task.cancelled():
            return
        try:
            polled: _Polled | None = fetch.task.result()
        except Compacted:
            if fetch.cursor not in (None, position):
                return  # the poll began before this watch's position
            if not self._initial:
                raise
            self._join(_Fetch(self._reset()))
        except Unavailable:
            if position is None:
                raise
            self._join(_Fetch(asyncio.sleep(RETRY_DELAY_S)))
        else:
            if polled and position and polled[1].version_id >= position.version_id:
                self._add([each for each in polled[0] if each[0] >= position.version_id], polled[1])

    async def _start(self) -> None:
        if self._initial and not self._start_cursor:
            return await self._read_initial_keys([])
        try:
            self._add(
                *await self._poll(wait_ms=0, revision=self._revision, cursor=self._start_cursor)
            )
        except Compacted:
            if not self._initial:
                raise
            await self._reset()
        return None

    async def _reset(self) -> None:
        self._has_delivered = True
        await self._read_initial_keys([Event("reset", last=False)])

    async def _poll(self, **fields: Any) -> _Polled:
        changes, cursor, *_more = await self._kv.execute("watch", **self._spec._asdict() | fields)
        events = []
        for place, change in enumerate(changes, 1):
            revision = change[2]
            sub = change[8]
            previous = change[9] and Item(*change[9][:8])
            is_last = place == len(changes) or changes[place][2] != revision
            events.append(
                (revision * MAX_SUB_REVISIONS + sub - 1, parse_event(change, previous, is_last))
            )
        return events, read_cursor(cursor)

    def _add(self, events: list[tuple[int, Event]], cursor: Cursor) -> None:
        """Pass on the events of whole revisions, and hold back the rest."""
        held = self._partial
        through = cursor.through
        if held and events and events[0][1].revision == held[-1][1].revision:
            held[-1] = held[-1][0], held[-1][1]._replace(last=False)
        events = held + events
        if (
            self._progress and not events and cursor.is_at_revision_end
        ):  # else later events may be known
            events = [(cursor.version_id, Event("progress", revision=through))]
        self._events += [each for each in events if each[1].revision <= through]
        self._partial = [each for each in events if each[1].revision > through]
        self._position = cursor

    async def _read_initial_keys(self, events: list[Event]) -> None:
        """Pass on `events` and the keys as of one revision, and continue after that revision."""
        while True:
            _none, cursor = await self._poll(wait_ms=0)
            try:
                if cursor.through:  # else the store is empty, and revision 0 would mean "now"
                    events += [
                        parse_event(x, last=False) for x in await self._read_items(cursor.through)
                    ]
                break
            except Rejected as error:  # the revision is in the future if the cluster is a new one
                if error.code not in (Code.COMPACTED, Code.FUTURE_REVISION):
                    raise
        if events:
            events[-1] = events[-1]._replace(last=True)
        elif not self._progress:  # the application may wait for the end of the initial keys
            self._events.append((0, Event("progress", revision=cursor.through)))
        self._events += [(0, event) for event in events]
        self._partial = []
        self._add([], cursor)

    async def _read_items(self, revision: int) -> list[Item]:
        """Return the watched keys as of a revision."""
        kv = self._kv
        start = self._spec.start
        end = self._spec.end
        if start and end == start + b"\0":  # after the longest key, `list` refuses this `end`
            item = await kv.get(start, revision=revision, consistency=LINEARIZABLE)
            return [item] if item else []
        found = kv.list(
            start=start, end=end, revision=revision, full=True, consistency=LINEARIZABLE
        )
        return [item async for item in found]


def _wake(wakeup: asyncio.Future[None]) -> None:
    if not wakeup.done():
        wakeup.set_result(None)


def start_task(work: Any) -> asyncio.Task[Any]:
    """Start a task whose error is not logged if nobody waits for it any more."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
    return task
