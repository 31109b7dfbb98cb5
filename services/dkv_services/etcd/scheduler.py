"""Fair scheduling of the event loop's time between users.

asyncio runs all ready callbacks before it polls the sockets again, so a user with 10,000 ready
tasks would make everybody wait for all of them. Here each user has a `RunQueue`, which runs for a
limited time in each iteration of the loop. That is the queue's turn. `FairLoop` puts every step
of a task into the queue of the task's `TASK_OWNER`. Tasks inherit that variable, so handlers need
not know about scheduling.

Time is measured, not estimated. An unexpectedly expensive request therefore uses up the turns of
the user who sent it, and not those of other users. If only one user has work, that user gets all of
the loop's time.

A task with an owner may wait long for its next step. So it must not hold a lock that other users
need: run shared work with `create_shared_task`.

The scheduler costs about a tenth of the port's CPU time. Rate limits or a fixed cost per method
would throttle users on an idle CPU, and miss the time that libraries spend on parsing. For the same
reason the port does not use asyncio's TLS transport, whose work cannot be charged to a user.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar
from heapq import heapify, heappop, heappush
from itertools import count
from time import perf_counter
from typing import Any, NamedTuple, Protocol

from msgspec import Struct

# A new connection counts as logging in until its input has been parsed this many times. That is
# enough for a TLS handshake, the HTTP/2 settings and one small request.
_LOGIN_PARSE_CALLS = 8
# A queue's turn has three time slices: parsing input, urgent tasks and normal tasks.
SLICE_S = 0.005
# A backlog of tasks has priority over new input. The backlog may never clear, however, and the
# input may contain lease renewals, so input is still parsed once in this many turns.
_MAX_TURNS_WITHOUT_INPUT = 8


class _Step(Struct):
    """A deferred `call_soon`, which usually runs a task up to its next `await`."""

    handle: asyncio.Handle
    context: Context
    callback: Callable[..., object]
    args: tuple[Any, ...]


class _QueuedSource(NamedTuple):
    priority: float
    arrival: int
    source: Source


class Owner(Protocol):
    """The call or connection that a task works for. Urgent tasks run first within their queue."""

    run_queue: RunQueue
    is_urgent: bool


class Source(Protocol):
    """A connection with unparsed input. The queue adds its parsing time to `virtual_time_s`."""

    turns: int  # How many times `parse_input` has been called; not the queue's turns.
    virtual_time_s: float

    def parse_input(self) -> None:
        """Parse input for at most about SLICE_S."""


TASK_OWNER: ContextVar[Owner] = ContextVar("owner")


def create_shared_task[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task that serves all users, and therefore bypasses their queues."""
    return asyncio.create_task(work, context=Context())


class FairLoop(asyncio.SelectorEventLoop):
    """An event loop that leaves the steps of owned tasks to their owner's queue."""

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback, through its owner's queue if the context has an owner."""
        # Only tasks and futures pass a context.
        if context is None or (owner := context.get(TASK_OWNER)) is None:
            return super().call_soon(callback, *args, context=context)
        handle = asyncio.Handle(callback, args, self, context)
        owner.run_queue.add_step(self, _Step(handle, context, callback, args), owner.is_urgent)
        return handle


class RunQueue:
    """The work of one user that is ready to run.

    Args:
        prefers_new_sources: Parse logins in progress first, then the connection that has used the
            least time. This lets a client log in despite any number of flooding connections.
            If False, busy connections get equal time, regardless of their past use.
    """

    def __init__(self, prefers_new_sources: bool = False) -> None:
        self._prefers_new_sources = prefers_new_sources
        self._urgent: deque[_Step] = deque()
        self._normal: deque[_Step] = deque()
        self._sources: list[_QueuedSource] = []  # A min-heap.
        self._arrivals = count()
        # As in fair queueing, the source with the lowest virtual time is parsed next.
        self._virtual_time_s = 0.0
        self._debt_s = 0.0  # The time by which earlier turns have overrun.
        self._backlogged_turns = 0
        self._is_scheduled = False

    def add_step(self, loop: asyncio.AbstractEventLoop, step: _Step, is_urgent: bool) -> None:
        """Queue one step of a task."""
        (self._urgent if is_urgent else self._normal).append(step)
        if not self._is_scheduled:
            self._schedule(loop)

    def add_source(self, loop: asyncio.AbstractEventLoop, source: Source) -> None:
        """Queue one call of `source.parse_input`."""
        if not self._prefers_new_sources:
            source.virtual_time_s = max(source.virtual_time_s, self._virtual_time_s)
        # A login in progress has priority. Otherwise a steady stream of new connections would
        # keep every client from finishing its handshake and sending its credentials.
        is_logging_in = self._prefers_new_sources and 0 < source.turns < _LOGIN_PARSE_CALLS
        priority = -1.0 if is_logging_in else source.virtual_time_s
        heappush(self._sources, _QueuedSource(priority, next(self._arrivals), source))
        if not self._is_scheduled:
            self._schedule(loop)

    def remove_source(self, source: Source) -> None:
        """Remove a source now, so that a closed connection is not kept alive until its turn."""
        self._sources = [entry for entry in self._sources if entry.source is not source]
        heapify(self._sources)

    def _schedule(self, loop: asyncio.AbstractEventLoop) -> None:
        self._is_scheduled = True
        loop.call_soon(self._take_turn, loop)

    def _take_turn(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run one turn. Steps cannot be interrupted, so an overrun is repaid by skipping turns."""
        start_s = perf_counter()
        try:
            if not self._debt_s:
                if self._backlogged_turns % _MAX_TURNS_WITHOUT_INPUT == 0:
                    self._parse_sources()
                is_urgent_done = _run_steps(self._urgent)
                is_normal_done = _run_steps(self._normal)
                is_done = is_urgent_done and is_normal_done
                self._backlogged_turns = 0 if is_done else self._backlogged_turns + 1
                self._debt_s = perf_counter() - start_s
            self._debt_s = max(self._debt_s - 3 * SLICE_S, 0)
        finally:
            self._is_scheduled = False
            if self._urgent or self._normal or self._sources:
                self._schedule(loop)

    def _parse_sources(self) -> None:
        now_s = perf_counter()
        end_s = now_s + SLICE_S
        while self._sources and now_s < end_s:
            self._virtual_time_s, _arrival, source = heappop(self._sources)
            source.turns += 1
            source.parse_input()
            start_s = now_s
            now_s = perf_counter()
            source.virtual_time_s += now_s - start_s


def _run_steps(steps: deque[_Step]) -> bool:
    """Run the steps that are queued now. Returns False if the time slice was too short."""
    end_s = perf_counter() + SLICE_S
    for _ in range(len(steps)):
        step = steps.popleft()
        if not step.handle.cancelled():
            step.context.run(step.callback, *step.args)
        if perf_counter() > end_s:
            return not steps
    return True
