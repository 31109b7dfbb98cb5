"""An asyncio event loop in the virtual time of a simulated world.

The world's events drive it, so a seed decides the order of all callbacks. An exception that
asyncio would only log fails the test.
"""

import asyncio
import heapq
from collections import deque
from itertools import count
from typing import Any

from dkv.limits import SECOND
from tests.support.simulator.network import Network

_CALLBACKS_MAX = 100_000  # in one moment; more are a task that never waits


class VirtualLoop(asyncio.AbstractEventLoop):
    def __init__(self, world: Network) -> None:
        self._world = world
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[int, int, asyncio.TimerHandle]] = []
        self._numbers = count()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._suspended_us = 0  # how far its clock is behind that of the world
        self._stopped_until_us = 0
        self._woken_us: int | None = None
        self._is_closed = False

    # -- what happens to a process ---------------------------------------------------------------
    def block(self, us: int) -> None:
        """Run nothing for this time, as after SIGSTOP or in a call that blocks."""
        self._stopped_until_us = max(self._stopped_until_us, self._world.now_us) + us

    def suspend(self, us: int) -> None:
        """Run nothing, and stop the loop's clock too, as in a machine that sleeps."""
        self.block(us)
        self._suspended_us += us

    def close(self) -> None:
        """Cancel all tasks until they have ended. The garbage collector would otherwise run their
        `finally` blocks, at a moment that no seed decides."""
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            self._run_ready()
        self._is_closed = True

    # -- what asyncio needs ----------------------------------------------------------------------
    @property
    def now_us(self) -> int:
        return self._world.now_us - self._suspended_us

    def time(self) -> float:
        return self.now_us / SECOND

    def call_soon(self, callback: Any, *values: Any, context: Any = None) -> asyncio.Handle:
        self._ready.append(asyncio.Handle(callback, values, self, context))
        self._wake_at(self._world.now_us)
        return self._ready[-1]

    def call_later(self, delay: float, callback: Any, *values: Any, context: Any = None) -> Any:
        return self.call_at(self.time() + delay, callback, *values, context=context)

    def call_at(self, when: float, callback: Any, *values: Any, context: Any = None) -> Any:
        timer = asyncio.TimerHandle(when, callback, values, self, context)
        when_us = max(int(when * SECOND), self.now_us) + 1
        heapq.heappush(self._timers, (when_us, next(self._numbers), timer))
        self._wake_at(when_us + self._suspended_us)
        return timer

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, work: Any, **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(work, loop=self, **options)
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
        if self._woken_us is None or when_us < self._woken_us:
            self._woken_us = when_us
            self._world.at(when_us, self._turn, when_us)

    def _turn(self, when_us: int) -> None:
        if when_us != self._woken_us or self._is_closed:
            return
        timers = self._timers
        if self._world.now_us < self._stopped_until_us:
            self._woken_us = None
            self._wake_at(self._stopped_until_us)
            return
        while timers and timers[0][0] <= self.now_us:
            self._ready.append(heapq.heappop(timers)[2])
        self._run_ready()
        self._woken_us = None
        if timers:
            self._wake_at(timers[0][0] + self._suspended_us)

    def _run_ready(self) -> None:
        asyncio._set_running_loop(self)
        try:
            for _ in range(_CALLBACKS_MAX):
                if not self._ready:
                    return
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()
            raise AssertionError(f"seed {self._world.seed}: a task never waits")
        finally:
            asyncio._set_running_loop(None)


def _raise(error: BaseException) -> None:
    raise error
