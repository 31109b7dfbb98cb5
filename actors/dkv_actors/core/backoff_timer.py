"""Exponential backoff for repeating a log message about an ongoing condition."""

from dkv._limits import SECOND

_INITIAL_INTERVAL_US = 5 * SECOND
_MAX_INTERVAL_US = 300 * SECOND


class BackoffTimer:
    """A timer that is first due after five seconds, and then doubles its interval each time.

    Args:
        now_us: When the condition started, on the monotonic clock.
        max_interval_us: The limit on the interval.

    Attributes:
        due_us: When the message is next due.
    """

    def __init__(self, now_us: int, max_interval_us: int = _MAX_INTERVAL_US) -> None:
        self.due_us = now_us + _INITIAL_INTERVAL_US
        self._interval_us = _INITIAL_INTERVAL_US
        self._max_interval_us = max_interval_us

    def is_due(self, now_us: int) -> bool:
        """Return whether to repeat the message now, and if so start the next interval."""
        if now_us < self.due_us:
            return False
        self._interval_us = min(2 * self._interval_us, self._max_interval_us)
        self.due_us = now_us + self._interval_us
        return True
