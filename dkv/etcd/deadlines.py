"""Timeouts for calls, nearly all of which finish long before their deadline."""

import asyncio

_DELAY_S = 0.1


class Deadlines:
    """Creates timeouts that get a timer of their own only if they are still needed after a moment.

    This spares a quick call the cost of adding a timer to the event loop's heap and removing it.
    """

    def __init__(self) -> None:
        self._pending: dict[asyncio.Timeout, float] = {}  # Deadlines on the event loop's clock.
        self._is_scheduled = False

    def create(self, timeout_s: float | None) -> asyncio.Timeout:
        """Like `asyncio.timeout`. Enter the result at once, and `discard` it on leaving."""
        if timeout_s is None or timeout_s <= _DELAY_S:
            return asyncio.timeout(timeout_s)
        loop = asyncio.get_running_loop()
        timeout = asyncio.Timeout(None)
        self._pending[timeout] = loop.time() + timeout_s
        if not self._is_scheduled:
            self._is_scheduled = True
            loop.call_later(_DELAY_S, self._start_timers)
        return timeout

    def discard(self, timeout: asyncio.Timeout) -> None:
        """Forget a timeout whose block has ended."""
        self._pending.pop(timeout, None)

    def _start_timers(self) -> None:
        self._is_scheduled = False
        while self._pending:
            timeout, deadline_s = self._pending.popitem()
            if timeout.when() is None:  # Otherwise it has been rescheduled, to abort its call.
                timeout.reschedule(deadline_s)
