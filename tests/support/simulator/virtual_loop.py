"""An asyncio event loop that runs in the simulator's virtual time.

The simulator's event queue drives the loop, so the seed determines the order of all callbacks. An
exception that asyncio would only log fails the test.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from itertools import count
from typing import Any, NamedTuple, TypeVarTuple

from dkv._limits import SECOND
from tests.support.simulator.network import Network

Args = TypeVarTuple("Args")

# More callbacks than this at one virtual instant indicate a busy loop.
_MAX_CALLBACKS = 100_000


class _Timer(NamedTuple):
    when_us: int
    sequence: int
    handle: asyncio.TimerHandle


class VirtualLoop(asyncio.AbstractEventLoop):
    def __init__(self, world: Network) -> None:
        self._world = world  # The simulator, which owns the clock and the event queue.
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[_Timer] = []
        self._sequence = count()
        self._tasks: dict[asyncio.Task[Any], None] = {}  # An ordered set, for determinism.
        self._suspended_us = 0  # How far the loop's clock lags behind virtual time.
        self._stopped_until_us = 0
        self._wakeup_us: int | None = None
        self._is_closed = False
        # Called before a task resumes, and again when it has suspended or ended.
        self.around_task_step: Callable[[], None] = lambda: None
        self.task_steps = 0

    @property
    def tasks(self) -> list[asyncio.Task[Any]]:
        """The tasks that have not ended."""
        return [*self._tasks]

    # -- process faults ----------------------------------------------------------------------------
    @property
    def was_paused(self) -> bool:
        return self._stopped_until_us > 0

    def block(self, duration_us: int) -> None:
        """Run nothing for a while, as after SIGSTOP or during a blocking call."""
        self._stopped_until_us = max(self._stopped_until_us, self._world.now_us) + duration_us

    def suspend(self, duration_us: int) -> None:
        """Run nothing and stop the loop's clock, as during system sleep."""
        self.block(duration_us)
        self._suspended_us += duration_us

    def close(self) -> None:
        """Cancel all tasks and run them to completion.

        Otherwise the garbage collector would run their `finally` blocks at a nondeterministic time.
        """
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            self._run_ready()
        self._is_closed = True

    # -- the event loop interface ------------------------------------------------------------------
    @property
    def now_us(self) -> int:
        return self._world.now_us - self._suspended_us

    def time(self) -> float:
        return self.now_us / SECOND

    def call_soon(
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        self._ready.append(asyncio.Handle(callback, args, self, context))
        self._wake_at(self._world.now_us)
        return self._ready[-1]

    def call_later(
        self,
        delay: float,
        callback: Callable[[*Args], object],
        *args: *Args,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[*Args], object],
        *args: *Args,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        when_us = max(int(when * SECOND), self.now_us) + 1
        heapq.heappush(self._timers, _Timer(when_us, next(self._sequence), timer))
        self._wake_at(when_us + self._suspended_us)
        return timer

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task[T](
        self, coro: Generator[Any, None, T] | Coroutine[Any, Any, T], **options: Any
    ) -> asyncio.Task[T]:
        task = asyncio.Task(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._is_closed:
            error = context.get("exception") or AssertionError(context["message"])
            self._world.at(0, _raise, error)

    def is_closed(self) -> bool:
        return self._is_closed

    def get_debug(self) -> bool:
        return False

    def _timer_handle_cancelled(self, _timer: asyncio.TimerHandle) -> None:
        pass

    # -- running ---------------------------------------------------------------------------------
    def _wake_at(self, when_us: int) -> None:
        if self._wakeup_us is None or when_us < self._wakeup_us:
            self._wakeup_us = when_us
            self._world.at(when_us, self._run_once, when_us)

    def _run_once(self, when_us: int) -> None:
        if when_us != self._wakeup_us or self._is_closed:
            return
        timers = self._timers
        if self._world.now_us < self._stopped_until_us:
            self._wakeup_us = None
            self._wake_at(self._stopped_until_us)
            return
        while timers and timers[0].when_us <= self.now_us:
            self._ready.append(heapq.heappop(timers).handle)
        self._run_ready()
        self._wakeup_us = None
        if timers:
            self._wake_at(timers[0].when_us + self._suspended_us)

    def _run_ready(self) -> None:
        asyncio._set_running_loop(self)
        try:
            for _ in range(_MAX_CALLBACKS):
                if not self._ready:
                    return
                handle = self._ready.popleft()
                if not handle.cancelled():
                    self._run_handle(handle)
            raise AssertionError(f"seed {self._world.seed}: a task never waits")
        finally:
            asyncio._set_running_loop(None)

    def _run_handle(self, handle: asyncio.Handle) -> None:
        callback = handle._callback
        if isinstance(getattr(callback, "__self__", None), asyncio.Task):
            self.task_steps += 1
            self.around_task_step()
            handle._run()
            self.around_task_step()
        else:
            handle._run()


def _raise(error: BaseException) -> None:
    raise error
