"""asyncio's timers, in versions that keep real time while an application's test freezes the time.

freezegun moves the clock of the application's event loop decades ahead, and back when the freeze
ends. A timer of the loop that was set in between never fires. Nothing may happen afterwards that
would let the client notice and replace it. So during a freeze, a thread waits instead of the loop.

A timer from before the freeze needs no care: it fires early, or else once the freeze has ended.
"""

import asyncio
import math
import threading
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from contextvars import copy_context
from typing import Any, Protocol

from dkv._host.clock import is_ahead_of_real_time, monotonic_s, replaceable_monotonic_s


class Timer(Protocol):
    """The result of `call_later`."""

    def cancel(self) -> None:
        """Make sure that the callback is not called from now on."""


def now() -> float:
    """Return the running loop's time, or the time to which it will return after a freeze."""
    loop = asyncio.get_running_loop()
    return monotonic_s() if _is_frozen(loop) else loop.time()


def call_later(
    loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[..., object], *args: object
) -> Timer:
    """Call a function in the loop after a delay, like `loop.call_later`."""
    if _is_frozen(loop):
        return _ThreadTimer(loop, delay_s, lambda: callback(*args))
    return loop.call_later(delay_s, callback, *args)


async def sleep(seconds: float) -> None:
    """Wait, like `asyncio.sleep`."""
    loop = asyncio.get_running_loop()
    if not _is_frozen(loop):
        await asyncio.sleep(seconds)
        return
    is_over = asyncio.Event()
    timer = _ThreadTimer(loop, seconds, is_over.set)
    try:
        await is_over.wait()
    finally:
        timer.cancel()


def timeout(seconds: float | None) -> AbstractAsyncContextManager[object]:
    """Limit the duration of a block, like `asyncio.timeout`."""
    if seconds is not None and seconds > 0 and _is_frozen(asyncio.get_running_loop()):
        return _thread_timeout(seconds)
    return asyncio.timeout(seconds)


async def wait(
    futures: Collection[asyncio.Future[Any]],
    timeout: float | None,
    return_when: str = asyncio.ALL_COMPLETED,
) -> None:
    """Wait for futures for up to `timeout` seconds, like `asyncio.wait`."""
    loop = asyncio.get_running_loop()
    if timeout is None or not _is_frozen(loop):
        await asyncio.wait(futures, timeout=timeout, return_when=return_when)
        return
    waiting = loop.create_task(asyncio.wait(futures, return_when=return_when))
    timer = _ThreadTimer(loop, timeout, waiting.cancel)
    try:
        await asyncio.wait([waiting])
    finally:
        timer.cancel()
        waiting.cancel()


def _is_frozen(loop: asyncio.AbstractEventLoop) -> bool:
    # A simulation's loop is ahead too. The loop is asked first, because the blocking client's has a
    # real clock, and must not call a mock that stands in for the standard one.
    return is_ahead_of_real_time(loop.time()) and is_ahead_of_real_time(replaceable_monotonic_s())


@asynccontextmanager
async def _thread_timeout(seconds: float) -> AsyncIterator[None]:
    async with asyncio.timeout(None) as limit:
        loop = asyncio.get_running_loop()
        timer = _ThreadTimer(loop, seconds, lambda: limit.reschedule(-math.inf))
        try:
            yield
        finally:
            timer.cancel()


class _ThreadTimer:
    """A timer that waits on a thread, and then calls its callback in the event loop."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[[], object]
    ) -> None:
        self._loop = loop
        self._callback = callback
        self._context = copy_context()
        self._is_cancelled = False
        self._thread = threading.Timer(min(delay_s, threading.TIMEOUT_MAX), self._wake_loop)
        self._thread.daemon = True
        self._thread.start()

    def cancel(self) -> None:
        self._is_cancelled = True
        self._thread.cancel()

    def _wake_loop(self) -> None:
        with suppress(RuntimeError):  # The loop was closed in the meantime.
            self._loop.call_soon_threadsafe(self._fire, context=self._context)

    def _fire(self) -> None:
        if not self._is_cancelled:
            self._callback()
