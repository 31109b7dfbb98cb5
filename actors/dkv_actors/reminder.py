"""When to repeat a message about a condition that lasts: soon at first, then at growing intervals.

The first repetition comes after 5 seconds; each interval is twice the one before, up to 5 minutes.
All times are microseconds.
"""

from dkv.limits import SECOND

_FIRST_US = 5 * SECOND
_MOST_US = 300 * SECOND


class Reminder:
    """`due_us` is the time of the next repetition, `most_us` the longest interval."""

    def __init__(self, now_us: int, most_us: int = _MOST_US) -> None:
        self.due_us = now_us + _FIRST_US
        self._pause_us = _FIRST_US
        self._most_us = most_us

    def is_due(self, now_us: int) -> bool:
        """Whether to repeat the message now. If so, the next interval begins."""
        if now_us < self.due_us:
            return False
        self._pause_us = min(2 * self._pause_us, self._most_us)
        self.due_us = now_us + self._pause_us
        return True
