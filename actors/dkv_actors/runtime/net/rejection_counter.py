"""Counts rejected connections, and limits how often they are logged."""

from dkv._limits import SECOND
from dkv_actors.core.backoff_timer import BackoffTimer

_INTERVAL_US = 10 * SECOND


class RejectionCounter:
    """Counts one kind of rejection.

    Attributes:
        total: The number of rejections since the node started.
    """

    def __init__(self) -> None:
        self.total = 0
        self._last_rejection_us = 0
        self._log_backoff = BackoffTimer(0)

    def add(self, now_us: int) -> bool:
        """Count a rejection, and return whether to log it.

        A burst is logged when it starts, after five seconds, and then every ten seconds.
        """
        starts_burst = not self.is_recent(now_us)
        self.total += 1
        self._last_rejection_us = now_us
        if starts_burst:
            self._log_backoff = BackoffTimer(now_us, _INTERVAL_US)
        return starts_burst or self._log_backoff.is_due(now_us)

    def is_recent(self, now_us: int) -> bool:
        """Return whether there was a rejection in the last ten seconds."""
        return self.total > 0 and now_us - self._last_rejection_us < _INTERVAL_US
