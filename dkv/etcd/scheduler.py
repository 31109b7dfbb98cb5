"""ClientLimiter the event loop's time between users.

asyncio runs all ready callbacks before it polls the sockets again, so a user with 10,000 ready
tasks would make everybody wait for all of them. Here each user has a `RunQueue`, which runs for a
few milliseconds in each iteration of the loop. `FairLoop` puts every step of a task into the queue
of the task's `OWNER`. Tasks inherit that variable, so handlers need not know about scheduling.

Time is measured, not estimated. A request or frame that is unexpectedly expensive therefore slows
down its sender, and a user who is alone gets all the time.

A task with an owner may wait long for its next step. So it must not hold a lock that other users
need: run shared work with `create_shared_task`.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar
from heapq import heapify, heappop, heappush
from itertools import count
from time import perf_counter
from typing import Any, Protocol, TypeVar

T = TypeVar("T")

_LOGIN_TURNS = 8  # enough for a TLS handshake, the settings of HTTP/2 and one small request
SLICE_S = 0.005  # for each of a turn's three phases
_TURN_S = 3 * SLICE_S
# Accepted work comes before new input. But tasks may stay busy for ever, and renewals are input.
_TURNS_WITHOUT_INPUT_MAX = 8

_Step = tuple[asyncio.Handle, Context, Callable[..., object], tuple[Any, ...]]


class Owner(Protocol):
    """Whom a task works for. Urgent tasks run before the other tasks of the same queue."""

    run_queue: "RunQueue"
    is_urgent: bool


class Source(Protocol):
    """A connection with unparsed input. The queue adds the time of parsing to `virtual_time_s`."""

    turns: int  # how often its input has been parsed
    virtual_time_s: float

    def parse_input(self) -> None:
        """Parse input for at most about SLICE_S."""


OWNER: ContextVar[Owner] = ContextVar("owner")


def create_shared_task(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task that serves all users, and so waits in nobody's queue."""
    return asyncio.create_task(work, context=Context())


class FairLoop(asyncio.SelectorEventLoop):
    """An event loop that leaves the steps of owned tasks to their owner's queue."""

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        # Only tasks and futures pass a context.
        if context is None or (owner := context.get(OWNER)) is None:
            return super().call_soon(callback, *args, context=context)
        handle = asyncio.Handle(callback, args, self, context)
        owner.run_queue.add_step(self, (handle, context, callback, args), owner.is_urgent)
        return handle


class RunQueue:
    """The work of one user that is ready to run.

    Args:
        prefers_new_sources: Parse logins in progress, then the connection that has cost least.
            This lets a client log in beside any number of flooding connections. Otherwise busy
            connections get equal time, whatever they have cost before.
    """

    def __init__(self, prefers_new_sources: bool = False) -> None:
        self._prefers_new_sources = prefers_new_sources
        self._urgent: deque[_Step] = deque()
        self._normal: deque[_Step] = deque()
        self._sources: list[tuple[float, int, Source]] = []  # a heap
        self._arrivals = count()
        self._virtual_time_s = 0.0
        self._debt_s = 0.0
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
        # A login that has begun goes before new connections. Otherwise a steady stream of those
        # would keep every client from finishing its handshake and sending its credentials.
        is_logging_in = self._prefers_new_sources and 0 < source.turns < _LOGIN_TURNS
        priority = -1.0 if is_logging_in else source.virtual_time_s
        heappush(self._sources, (priority, next(self._arrivals), source))
        if not self._is_scheduled:
            self._schedule(loop)

    def remove_source(self, source: Source) -> None:
        """Forget a closed connection, whose turn may be far away."""
        self._sources = [entry for entry in self._sources if entry[-1] is not source]
        heapify(self._sources)

    def _schedule(self, loop: asyncio.AbstractEventLoop) -> None:
        self._is_scheduled = True
        loop.call_soon(self._take_turn, loop)

    def _take_turn(self, loop: asyncio.AbstractEventLoop) -> None:
        """A step cannot be interrupted, so a queue that overruns its turn skips the next ones."""
        start_s = perf_counter()
        try:
            if not self._debt_s:
                if self._backlogged_turns % _TURNS_WITHOUT_INPUT_MAX == 0:
                    self._parse_sources()
                _run_steps(self._urgent)
                is_done = _run_steps(self._normal)
                self._backlogged_turns = 0 if is_done else self._backlogged_turns + 1
                self._debt_s = perf_counter() - start_s
            self._debt_s = max(self._debt_s - _TURN_S, 0)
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
        handle, context, callback, args = steps.popleft()
        if not handle.cancelled():
            context.run(callback, *args)
        if perf_counter() > end_s:
            return not steps
    return True
