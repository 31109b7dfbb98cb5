"""`AsyncWatch`: delivers every change of a key or prefix exactly once, in order.

A watch long-polls any node with a cursor, so it survives reconnects, node failures and leader
changes. The node may push a limited amount of further events in response to the same poll
(`_watch_stream.py`). A watch starts a poll only when the application waits for an event, so a slow
consumer causes no unbounded buffering.

With the option `initial`, a watch first delivers the existing keys, called the initial keys. If it
then misses changes because of a compaction, it delivers a "reset" event and all keys again. The
application can tell when it has a consistent view: `Event.last` marks the final event of the
initial keys, and of each later revision.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, Self

from msgspec import Struct, convert
from msgspec.structs import replace

from dkv._compat import timers
from dkv._compat.forks import keep_for_parent, register_fork_handler
from dkv._compat.process_identity import current_process
from dkv._errors import Code, Compacted, Invalid, Rejected, Unavailable
from dkv._limits import MAX_SUB_REVISIONS
from dkv._protocol import ops
from dkv._protocol.cursor import Cursor, read_cursor
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.results import Item, WatchEvent, WatchResult
from dkv.client._async_methods import AsyncMethods
from dkv.client._engine.calls import LINEARIZABLE, Key, as_bytes, as_seconds
from dkv.client._engine.grouping import CallResult
from dkv.client._loop_driver import LoopDriver
from dkv.client._results import Event, to_event
from dkv.client._tracing import background_work
from dkv.client._watch_stream import DEFAULT_CREDIT_BYTES, WatchStream

# The pause before retrying a call to which no node has responded.
RETRY_DELAY_S = 0.1
# How long a node may hold a poll: normally, with the option `progress`, and when fetching the rest
# of a partly received revision.
_WAIT_MS = 20_000
_PROGRESS_WAIT_MS = 5_000
_PARTIAL_WAIT_MS = 10
# A watch may share a poll that is at most this many version ids before its own position.
_MAX_SHARED_POLL_LAG = 1_000 * MAX_SUB_REVISIONS
# This cursor matches no cluster. Every node rejects it as compacted, which forces a reset.
RESET_CURSOR = Cursor(b"reset", MAX_SUB_REVISIONS - 1).pack()


class WatchSpec(NamedTuple):
    """The arguments of the `watch` operation (docs/protocol.md) that all its polls share."""

    start: bytes
    end: bytes
    only: str | None  # "puts" or "deletes", to filter the events.
    prev_kv: bool
    wait_ms: int


class _BufferedEvent(Struct, frozen=True, gc=False):
    """An event that the application has not consumed yet.

    Attributes:
        resume_id: The version id just before the event. It is 0 for the initial keys, because a
            watch cannot resume in the middle of them.
    """

    resume_id: int
    event: Event


class _PollResult(Struct, frozen=True):
    """The events that one poll returned, and the cursor after them."""

    events: list[_BufferedEvent]
    cursor: Cursor


def _parse_poll(result: tuple[Any, ...]) -> _PollResult:
    """Parse the result of a `watch` operation."""
    poll = WatchResult.from_wire(result)
    entries = []
    next_revision = 0
    # An event is the last of its revision if the next event has another, so work backwards.
    for change in reversed(convert(poll.events, list[WatchEvent])):
        revision = change.mod_revision
        event = to_event(change, revision != next_revision, change.prev_kv)
        version_id = revision * MAX_SUB_REVISIONS + change.sub_revision
        entries.append(_BufferedEvent(version_id - 1, event))
        next_revision = revision
    entries.reverse()
    return _PollResult(entries, read_cursor(poll.cursor))


class _Fetch(ABC):
    """Work in progress that fills the buffers of one or more watches.

    This is the hot path for events. Watches therefore wait on plain futures, which need no extra
    task and few event loop iterations.

    Attributes:
        loop: The event loop in which the work runs.
        watches: An ordered set of the watches that want the events.
        waiters: The futures to resolve when events arrive or the work ends, each with its watch.
        is_done: Whether the work has ended.
        error: Why it has failed, or None.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.watches: dict[AsyncWatch, None] = {}
        self.waiters: dict[asyncio.Future[bool], AsyncWatch] = {}
        self.is_done = False
        self.error: BaseException | None = None
        self._owner_process = current_process()

    @property
    def runs_here(self) -> bool:
        """Whether the work belongs to the running event loop, and to this process."""
        return self._owner_process == current_process() and self.loop is asyncio.get_running_loop()

    @abstractmethod
    def cancel(self) -> None:
        """Stop the work, which has not ended yet."""

    def _finish(self, error: BaseException | None) -> None:
        self.is_done = True
        self.error = error
        self.watches.clear()
        if not self.loop.is_closed():
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        for wakeup in self.waiters:
            _wake(wakeup)


class _TaskFetch(_Fetch):
    """An occasional step of a single watch, such as reading the initial keys."""

    def __init__(self, coroutine: Coroutine[Any, Any, None]) -> None:
        super().__init__()
        with background_work():
            self._task = asyncio.create_task(coroutine)
        self._task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        self._task.cancel()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._finish(None if task.cancelled() else task.exception())


class _SharedPoll(_Fetch):
    """A poll whose responses are parsed once, and go straight to the buffers of its watches.

    Attributes:
        cursor: The position at which the next response begins.
        unshare: A callback that removes the poll from `SharedPolls`.
    """

    def __init__(
        self, driver: LoopDriver, spec: WatchSpec, cursor: Cursor, credit_bytes: int
    ) -> None:
        super().__init__()
        self.cursor = cursor
        self.unshare: Callable[[_SharedPoll], None] | None = None
        # Watches that began together must not all poll again at the same moment.
        wait_ms = int(spec.wait_ms * driver.rng.uniform(0.6, 1))
        arguments = spec._replace(wait_ms=wait_ms)._asdict()
        self._stream: WatchStream | None = WatchStream(
            driver,
            ops.Watch(**arguments, cursor=cursor.pack(), credit=credit_bytes),
            self._deliver,
            self._finish,
        )

    def cancel(self) -> None:
        assert self._stream is not None
        self._stream.cancel()
        self._finish(None)

    def _deliver(self, response: CallResult) -> None:
        result = _parse_poll(response.result)
        if result.cursor.term_id != self.cursor.term_id:
            self._detach_watches_ahead()
        self.cursor = result.cursor
        for watch in self.watches:
            watch._receive(result)
        self._wake_waiters()

    def _detach_watches_ahead(self) -> None:
        """Make the watches that are ahead of this poll present their own cursors to a node.

        The new term may follow a rollback that has spared this poll's position, but not theirs.
        """
        for watch in [*self.watches]:
            assert watch._position is not None
            if watch._position.version_id > self.cursor.version_id:
                watch._detach(self)

    def _finish(self, error: BaseException | None) -> None:
        # The stream refers back to this poll, and that cycle would delay freeing the client.
        self._stream = None
        if self.unshare is not None:
            self.unshare(self)
            self.unshare = None
        super()._finish(error)


class SharedPolls:
    """A client's in-flight polls, which watches of the same keys can share.

    Attributes:
        driver: Executes the polls.
    """

    def __init__(self, driver: LoopDriver) -> None:
        self.driver = driver
        self._polls: dict[WatchSpec, list[_SharedPoll]] = {}
        register_fork_handler(self)

    def find(self, spec: WatchSpec, position: Cursor) -> _SharedPoll | None:
        """Return a running poll that continues at this position or shortly before it."""
        for poll in self._polls.get(spec, ()):
            start = poll.cursor
            if (
                # Only within one term do version ids certainly refer to the same history.
                (start.cluster, start.term_id) == (position.cluster, position.term_id)
                and 0 <= position.version_id - start.version_id <= _MAX_SHARED_POLL_LAG
                and poll.runs_here
            ):
                return poll
        return None

    def add(self, spec: WatchSpec, poll: _SharedPoll) -> None:
        """Offer a poll to other watches, until it finishes."""
        if not poll.is_done:
            poll.unshare = partial(_unshare, self._polls, spec)
            self._polls.setdefault(spec, []).append(poll)

    def after_fork(self) -> None:
        """Discard the parent's polls in a forked child."""
        # Keep the waiting tasks alive, because their finalizers would disturb the parent process.
        keep_for_parent(self._polls)
        self._polls = {}


def _unshare(polls: dict[WatchSpec, list[_SharedPoll]], spec: WatchSpec, poll: _SharedPoll) -> None:
    polls[spec].remove(poll)
    if not polls[spec]:
        del polls[spec]


class AsyncWatch:
    """The asynchronous version of `Watch`, returned by `AsyncClient.watch`.

    The watch starts when it is awaited, entered with `async with`, or first read.
    """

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
        prev_kv: bool = False,
        only: str | None = None,
        progress: bool = False,
        timeout: float | None = None,
    ) -> None:
        if (key is None) == (prefix is None):
            raise Invalid(
                Code.BAD_REQUEST, "a watch requires either `key` or `prefix`, but not both"
            )
        if revision and (cursor or initial):
            raise Invalid(
                Code.BAD_REQUEST, "`revision` cannot be combined with `cursor` or `initial`"
            )
        if cursor and not isinstance(cursor, bytes | bytearray | memoryview):
            raise TypeError(f"`cursor` must be a bytes value from `watch.cursor`, not {cursor!r}")
        start = next(as_bytes(argument) for argument in (key, prefix) if argument is not None)
        end = end_of_prefix(start) if key is None else start + b"\0"
        self._spec = WatchSpec(
            start, end, only, prev_kv, _PROGRESS_WAIT_MS if progress else _WAIT_MS
        )
        self._kv = kv
        self._driver = polls.driver
        self._polls = polls
        self._revision = revision
        self._initial = initial
        self._progress = progress
        self._start_cursor = cursor
        self._start_timeout = timeout
        # Once the application may have cached keys, starting over requires a reset event.
        self._has_delivered = False
        # The cursor for the next poll, or None until the watch has started.
        self._position: Cursor | None = None
        # The events of a revision that has not been received completely.
        self._partial: list[_BufferedEvent] = []
        # The events that are ready for the application.
        self._events: deque[_BufferedEvent] = deque()
        self._fetch: _Fetch | None = None
        # The log does not name the keys, which often include user ids or tokens.
        self._retry_log = self._driver.create_retry_log("continue a watch")
        self._is_closed = False

    @property
    def cursor(self) -> bytes:
        """The position after the last returned event. `Watch.cursor` says how to resume from it."""
        # Another thread may be in `_buffer`, which adds events and then advances the position. Read
        # the position first. In the opposite order, this could see empty buffers and then the
        # advanced position, and return a cursor that skips the new events.
        position = self._position
        if position is None:
            return self._start_cursor
        resume_id = position.version_id
        if partial_events := self._partial:
            resume_id = partial_events[0].resume_id
        if self._events:
            resume_id = self._events[0].resume_id
        if not resume_id:
            return RESET_CURSOR if self._has_delivered else b""
        return position._replace(version_id=resume_id).pack()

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
        """Wait for the next event.

        Args:
            timeout: Seconds to wait, or None to wait forever.

        Returns:
            The event, or None if the timeout expired or the watch is closed.

        Raises:
            Compacted: Undelivered changes were compacted, and the watch lacks the option `initial`.
            Denied: The client may not read the watched keys.
        """
        self._driver.claim_loop()
        if not self._events:
            await self._wait(timeout)
        return self._pop()

    async def batch(self, timeout: float | None = None) -> list[Event]:
        """Wait for events, and return all that have arrived.

        Args:
            timeout: Seconds to wait, or None to wait forever.

        Returns:
            The events of complete revisions, in order. The list is empty if the timeout expired or
            the watch is closed.

        Raises:
            Compacted: Undelivered changes were compacted, and the watch lacks the option `initial`.
            Denied: The client may not read the watched keys.
        """
        self._driver.claim_loop()
        if not self._events:
            await self._wait(timeout)
        return self._pop_all()

    async def close(self) -> None:
        """Stop the iteration, even in another task, and cancel the poll on the node."""
        if not self._driver.has_no_loop():
            self._driver.claim_loop()
        self._is_closed = True
        fetch = self._fetch
        if fetch is not None and fetch.runs_here:
            self._leave(fetch)
            for wakeup, watch in fetch.waiters.items():
                if watch is self:
                    _wake(wakeup)

    def _pop(self) -> Event | None:
        if not self._events or self._is_closed:
            return None
        self._has_delivered = True
        try:
            return self._events.popleft().event
        except IndexError:  # Another thread has taken the event.
            return None

    def _pop_all(self) -> list[Event]:
        """Pop all buffered events. A concurrent `close` cannot truncate the last revision."""
        events = [first] if (first := self._pop()) else []
        with suppress(IndexError):  # The buffer is empty.
            while events:
                events.append(self._events.popleft().event)
        return events

    async def _wait(self, timeout: float | None) -> bool:
        """Return whether events have arrived before the timeout, and before `close`.

        The poll outlives a timeout, so even short timeouts make progress.
        """
        loop = asyncio.get_running_loop()
        deadline = None if timeout is None else timers.now() + as_seconds("timeout", timeout)
        if self._position is None and self._fetch and isinstance(self._fetch.error, Unavailable):
            # The start failed while nobody was waiting, so that outage may be long over.
            self._retry_log.record_failure(self._fetch.error)
            self._detach(self._fetch)
        while not self._events and not self._is_closed:
            fetch = self._fetch
            if fetch is None or not fetch.runs_here:
                fetch = self._join(self._next_fetch())
            if fetch.is_done:
                self._leave(fetch)
                if fetch.error is not None:
                    self._recover(fetch, fetch.error)
                continue
            wakeup: asyncio.Future[bool] = loop.create_future()
            fetch.waiters[wakeup] = self
            timer = None
            if deadline is not None:
                timer = timers.call_later(loop, deadline - timers.now(), _time_out, wakeup)
            try:
                if not await wakeup:
                    return False
            finally:
                del fetch.waiters[wakeup]
                if timer is not None:
                    timer.cancel()
        return not self._is_closed

    # -- polls -----------------------------------------------------------------------------------
    def _next_fetch(self) -> _Fetch:
        """Return a poll that continues shortly before this watch's position, or start one."""
        position = self._position
        if position is None:
            return _TaskFetch(self._start())
        if self._partial:
            return _TaskFetch(self._read_rest_of_revision(position))
        if poll := self._polls.find(self._spec, position):
            return poll
        # Many watches wait for just one event. Their poll should end with that event, because
        # withdrawing it would take another request.
        credit_bytes = DEFAULT_CREDIT_BYTES if self._has_delivered else 0
        poll = _SharedPoll(self._driver, self._spec, position, credit_bytes)
        self._polls.add(self._spec, poll)
        return poll

    def _join(self, fetch: _Fetch) -> _Fetch:
        self._fetch = fetch
        fetch.watches[self] = None
        return fetch

    def _detach(self, fetch: _Fetch) -> None:
        self._fetch = None
        fetch.watches.pop(self, None)

    def _leave(self, fetch: _Fetch) -> None:
        """Detach from a fetch, and cancel it if no other watch needs it."""
        self._detach(fetch)
        if not fetch.watches and not fetch.is_done:
            fetch.cancel()

    def _recover(self, fetch: _Fetch, error: BaseException) -> None:
        """Arrange to continue after a fetch has failed, or raise its error."""
        is_compacted = isinstance(error, Compacted)
        if is_compacted and isinstance(fetch, _SharedPoll) and fetch.cursor != self._position:
            # The shared poll started earlier, so this watch's own position may still be valid.
            return
        if is_compacted and self._initial:
            self._join(_TaskFetch(self._reset()))
        elif isinstance(error, Unavailable) and self._position is not None:
            self._retry_log.record_failure(error)
            self._join(_TaskFetch(timers.sleep(RETRY_DELAY_S)))
        else:
            raise error

    def _receive(self, result: _PollResult) -> None:
        """Buffer a response that begins at or before this watch's position."""
        assert self._position is not None
        version_id = self._position.version_id
        if result.cursor.version_id >= version_id:
            # A shared poll may include events that this watch has already received.
            entries = [entry for entry in result.events if entry.resume_id >= version_id]
            self._buffer(entries, result.cursor)

    async def _read_rest_of_revision(self, position: Cursor) -> None:
        self._receive(await self._poll(wait_ms=_PARTIAL_WAIT_MS, cursor=position.pack()))

    async def _start(self) -> None:
        """Find the start position."""
        if self._initial and not self._start_cursor:
            await self._read_initial_keys()
            return
        try:
            result = await self._poll(wait_ms=0, revision=self._revision, cursor=self._start_cursor)
            self._buffer(result.events, result.cursor)
        except Compacted:
            if not self._initial:
                raise
            await self._reset()

    async def _reset(self) -> None:
        self._has_delivered = True
        await self._read_initial_keys(is_reset=True)

    @property
    def _timeout(self) -> float | None:
        """The timeout of the next request. Once the watch has started, the client's applies."""
        return self._start_timeout if self._position is None else None

    async def _poll(self, **fields: Any) -> _PollResult:
        arguments = self._spec._asdict() | fields
        response = await self._kv.execute(ops.Watch(**arguments), timeout=self._timeout)
        return _parse_poll(response.result)

    def _buffer(self, entries: list[_BufferedEvent], cursor: Cursor) -> None:
        """Queue the events of complete revisions for delivery, and keep the rest in `_partial`."""
        self._retry_log.record_success()
        if entries and cursor.is_at_revision_end and not self._partial:
            # This is the common case, in which no revision is split.
            self._events += entries
            self._position = cursor
            return
        complete_revision = cursor.complete_revision
        if self._partial and entries:
            tail = self._partial[-1]
            if tail.event.store_revision == entries[0].event.store_revision:
                self._partial[-1] = _BufferedEvent(tail.resume_id, replace(tail.event, last=False))
        entries = self._partial + entries
        # Report progress only at the end of a revision. A watch that resumes in the middle of
        # revision 8 has completed only revision 7. But the application has already seen events of
        # revision 8, so reporting 7 would appear to go backwards.
        if self._progress and not entries and cursor.is_at_revision_end:
            progress = Event("progress", store_revision=complete_revision)
            entries = [_BufferedEvent(cursor.version_id, progress)]
        self._events += [
            entry for entry in entries if entry.event.store_revision <= complete_revision
        ]
        self._partial = [
            entry for entry in entries if entry.event.store_revision > complete_revision
        ]
        self._position = cursor

    async def _read_initial_keys(self, *, is_reset: bool = False) -> None:
        """Queue a snapshot of the watched keys, and resume after that snapshot."""
        while True:
            cursor = (await self._poll(wait_ms=0)).cursor
            revision = cursor.complete_revision
            try:
                items = await self._read_items(revision)
                break
            except Rejected as error:
                # Retry with a fresh revision if this one was compacted after the poll. Do the same
                # if the cluster was recreated meanwhile, and has not reached this revision.
                if error.code not in (Code.COMPACTED, Code.FUTURE_REVISION):
                    raise
                self._retry_log.record_failure(error)
        events = [Event("reset", last=False, store_revision=revision)] if is_reset else []
        events += [to_event(item, last=False, store_revision=revision) for item in items]
        if events:
            events[-1] = replace(events[-1], last=True)
        elif not self._progress:
            # The application may be waiting for an event that marks the snapshot as complete.
            events.append(Event("progress", store_revision=revision))
        self._events += [_BufferedEvent(0, event) for event in events]
        self._partial = []
        self._buffer([], cursor)

    async def _read_items(self, revision: int) -> list[Item]:
        """Return the watched keys as of a revision."""
        kv = self._kv
        start = self._spec.start
        end = self._spec.end
        # Use `get` for a single key. `end` is one byte longer than the key, so `list` would reject
        # it if the key has the maximum length.
        if start and end == start + b"\0":
            item = await kv.get(
                start, revision=revision, consistency=LINEARIZABLE, timeout=self._timeout
            )
            return [item] if item else []
        items = kv.list(
            start=start,
            end=end,
            revision=revision,
            full=True,
            consistency=LINEARIZABLE,
            timeout=self._timeout,
        )
        return [item async for item in items]


def _wake(wakeup: asyncio.Future[bool]) -> None:
    if not wakeup.done():
        wakeup.set_result(True)


def _time_out(wakeup: asyncio.Future[bool]) -> None:
    if not wakeup.done():
        wakeup.set_result(False)
