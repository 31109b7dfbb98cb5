"""Counts clients that were refused because the node has too many, and decides when to log it."""

from dkv.limits import SECOND
from dkv_actors.reminder import Reminder

_PAUSE_US = 10 * SECOND


class RejectionCounter:
    """The count. `total` is since the node's start."""

    def __init__(self) -> None:
        self.total = 0
        self._last_us = 0
        self._reminder = Reminder(0)

    def add(self, now_us: int) -> bool:
        """Count one more. Returns whether to log it: at the first, and then every ten seconds."""
        is_news = not self.is_recent(now_us)
        self.total += 1
        self._last_us = now_us
        if is_news:
            self._reminder = Reminder(now_us, _PAUSE_US)
        return is_news or self._reminder.is_due(now_us)

    def is_recent(self, now_us: int) -> bool:
        """Whether a client was refused in the last ten seconds."""
        return self.total > 0 and now_us - self._last_us < _PAUSE_US
