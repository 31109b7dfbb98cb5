"""`AsyncWatch`: the changes of a key or prefix, each once and in order.

It polls any node with its cursor, so it outlasts connections, nodes and leaders. It asks only while
the application waits for an event, so a slow application fills no memory.
"""

import asyncio
from collections import deque
from collections.abc import Generator
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from dkv.client.calls import LEVELS, Item, Key, as_bytes, as_seconds
from dkv.client.events import Event, event_of
from dkv.errors import Code, Compacted, Invalid, Rejected, Unavailable
from dkv.limits import SUB_MAX
from dkv.wire.cursor import Cursor, read_cursor
from dkv.wire.operations import end_of_prefix

if TYPE_CHECKING:
    from dkv.client.async_client import AsyncClient

RETRY_S = 0.1  # after a call that no node has answered
_WAIT_MS, _WAIT_MS_PROGRESS, _WAIT_MS_REST = 20_000, 5_000, 10
_SHARED_ROWS = 1_000 * SUB_MAX  # a watch joins a poll that began at most so much earlier
# It is of no cluster, so every node answers `compacted`, and the watch begins with a reset.
RESET_CURSOR = Cursor(b"reset", SUB_MAX - 1).pack()


class Watched(NamedTuple):
    """The arguments of `watch` that are the same in all polls."""

    start: bytes
    end: bytes
    only: str | None
    previous: bool
    wait_ms: int


# The events, each with the row before it, and the cursor after them.
_Polled = tuple[list[tuple[int, Event]], Cursor]


class _SharedPoll:
    """A poll that is under way, and how many watches wait for it."""

    def __init__(self, task: asyncio.Task[_Polled]) -> None:
        self.task, self.watches = task, 0


# A client's polls, by their cursor. Its watches of the same keys share them.
SharedPolls = dict[Watched, dict[Cursor, _SharedPoll]]


class AsyncWatch:
    """An asynchronous iterator of `Event`s, made by `AsyncClient.watch`; see `Watch`.

    It begins when it is awaited, entered by `async with`, or first asked for an event."""

    def __init__(
        self,
        kv: "AsyncClient",
        key: Key | None,
        prefix: Key | None,
        revision: int,
        cursor: bytes,
        initial: bool,
        previous: bool,
        only: str | None,
        progress: bool,
    ) -> None:
        if (key is None) == (prefix is None):
            raise Invalid(Code.BAD_REQUEST, "watch either a `key` or a `prefix`")
        if revision and (cursor or initial):
            raise Invalid(Code.BAD_REQUEST, "`revision` excludes `cursor` and `initial`")
        if cursor and not isinstance(cursor, bytes | bytearray | memoryview):
            raise TypeError(f"`cursor` must be the bytes of a `watch.cursor`, not {cursor!r}")
        start = next(as_bytes(given) for given in (key, prefix) if given is not None)
        end = end_of_prefix(start) if key is None else start + b"\0"
        self._watched = Watched(
            start, end, only, previous, _WAIT_MS_PROGRESS if progress else _WAIT_MS
        )
        self._kv, self._revision, self._initial, self._progress = kv, revision, initial, progress
        self._given = cursor
        self._has_told = False  # the application may know keys, so it needs a reset to begin anew
        self._position: Cursor | None = None  # of the next poll; None: it has not begun
        self._partial: list[tuple[int, Event]] = []  # of a revision whose rest has not come yet
        # Each with the row before it; 0 for the initial keys, where no watch can continue.
        self._events: deque[tuple[int, Event]] = deque()
        self._fetching: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def cursor(self) -> bytes:
        """Where another watch continues, after the last event that this one has returned."""
        position = self._position  # read first: another thread may be adding events
        if position is None:
            return self._given
        row = next((row for row, _event in self._partial[:1]), position.row)
        row = self._events[0][0] if self._events else row
        if not row:
            return RESET_CURSOR if self._has_told else b""
        return Cursor(position.cluster, row).pack()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._position is None:
            await self._fetch()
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
        return self._take()

    async def batch(self, timeout: float | None = None) -> list[Event]:
        """Like `next`, but return all events that have arrived; see `Watch.batch`."""
        if not self._events:
            await self._wait(timeout)
        return [*iter(self._take, None)]

    async def close(self) -> None:
        """End the iteration, also of another task, and free the watch's place at the node."""
        self._is_closed = True
        if self._fetching is not None and self._fetching.get_loop() is asyncio.get_running_loop():
            self._fetching.cancel()

    def _take(self) -> Event | None:
        if not self._events or self._is_closed:
            return None
        self._has_told = True
        return self._events.popleft()[1]

    async def _wait(self, timeout: float | None) -> None:
        """Wait for events. The poll goes on after a timeout, so that short ones miss nothing."""
        loop = asyncio.get_running_loop()
        end = None if timeout is None else loop.time() + as_seconds("timeout", timeout)
        while not self._events and not self._is_closed:
            if self._fetching is None or self._fetching.get_loop() is not loop:
                self._fetching = start_task(self._fetch())
            task = self._fetching
            await asyncio.wait([task], timeout=None if end is None else end - loop.time())
            if not task.done():
                return
            if self._fetching is task:
                self._fetching = None
            if not task.cancelled():
                task.result()

    # -- polls -----------------------------------------------------------------------------------
    async def _fetch(self) -> None:
        """Poll once. Only the first poll fails if no node answers."""
        try:
            try:
                await (self._begin() if self._position is None else self._go_on(self._position))
            except Compacted:
                if not self._initial:
                    raise
                self._has_told = True
                await self._read_present([Event("reset", last=False)])
        except Unavailable:
            if self._position is None:
                raise
            await asyncio.sleep(RETRY_S)

    async def _begin(self) -> None:
        if self._initial and not self._given:
            await self._read_present([])
        else:
            self._add(*await self._poll(wait_ms=0, revision=self._revision, cursor=self._given))

    async def _go_on(self, position: Cursor) -> None:
        if self._partial:
            events, cursor = await self._poll(wait_ms=_WAIT_MS_REST, cursor=position.pack())
        else:
            events, cursor = await self._poll_shared(position)
        if cursor.row >= position.row:
            self._add([each for each in events if each[0] >= position.row], cursor)

    async def _poll_shared(self, position: Cursor) -> _Polled:
        """Join the earliest poll that begins shortly before this position, or start one. The last
        watch that leaves a poll withdraws it."""
        shared = self._kv._polls
        polls = shared.setdefault(self._watched, {})
        first = position
        for each in polls:
            if each < first and each >= (position.cluster, position.row - _SHARED_ROWS):
                first = each
        if first not in polls:
            # Watches that began together must not all poll again at the same moment.
            wait_ms = int(self._watched.wait_ms * self._kv._rng.uniform(0.6, 1))
            polls[first] = _SharedPoll(start_task(self._poll(cursor=first.pack(), wait_ms=wait_ms)))
        poll = polls[first]
        poll.watches += 1
        try:
            # Not `asyncio.shield`: Python 3.14 logs the poll's error if this watch was closed.
            await asyncio.wait([poll.task])
            return poll.task.result()
        except Compacted:
            if first == position:
                raise
            return [], first
        finally:
            poll.watches -= 1
            if polls.get(first) is poll and (poll.task.done() or not poll.watches):
                del polls[first]
                if not polls:
                    del shared[self._watched]
                if not poll.task.get_loop().is_closed():
                    poll.task.cancel()

    async def _poll(self, **fields: Any) -> _Polled:
        rows, cursor, *_more = await self._kv.ask("watch", **self._watched._asdict() | fields)
        events = []
        for place, row in enumerate(rows, 1):
            revision, sub, previous = row[2], row[8], row[9] and Item(*row[9][:8])
            is_last = place == len(rows) or rows[place][2] != revision
            events.append((revision * SUB_MAX + sub - 1, event_of(row, previous, is_last)))
        return events, read_cursor(cursor)

    def _add(self, events: list[tuple[int, Event]], cursor: Cursor) -> None:
        """Pass on the events of whole revisions, and hold back the rest."""
        partial, through = self._partial, cursor.through
        if partial and events and events[0][1].revision == partial[-1][1].revision:
            partial[-1] = partial[-1][0], partial[-1][1]._replace(last=False)
        events = partial + events
        if self._progress and not events and cursor.is_whole:  # else later events may be known
            events = [(cursor.row, Event("progress", revision=through))]
        self._events += [each for each in events if each[1].revision <= through]
        self._partial = [each for each in events if each[1].revision > through]
        self._position = cursor

    async def _read_present(self, events: list[Event]) -> None:
        """Pass on `events` and the keys as of one revision, and continue after that revision."""
        while True:
            _none, cursor = await self._poll(wait_ms=0)
            try:
                if cursor.through:  # else the store is empty, and revision 0 would mean "now"
                    events += [event_of(x, last=False) for x in await self._items(cursor.through)]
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

    async def _items(self, revision: int) -> list[Item]:
        """Return the watched keys as of a revision."""
        kv, start, end = self._kv, self._watched.start, self._watched.end
        if start and end == start + b"\0":  # after the longest key, `list` refuses this `end`
            item = await kv.get(start, revision=revision, level=LEVELS[0])
            return [item] if item else []
        found = kv.list(start=start, end=end, revision=revision, full=True, level=LEVELS[0])
        return [item async for item in found]


def start_task(work: Any) -> asyncio.Task[Any]:
    """Start a task whose error is not logged if nobody waits for it any more."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
    return task
