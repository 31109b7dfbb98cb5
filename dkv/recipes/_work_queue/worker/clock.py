"""`QueueClock`: the time by which a queue's jobs are due.

That is this host's wall clock. The response to each `take` shows whether it is far off.
"""

import math

from dkv import lowlevel
from dkv.client import AsyncClient
from dkv.recipes._base import logger, read_now_ms

MAX_SKEW_MS = 60_000
_WARNING_INTERVAL_S = 600
_AHEAD_MESSAGE = (
    "this host's clock is %ds ahead of the leader's, so it takes no delayed jobs of queue %r; "
    "correct the wrong clock"
)
_BEHIND_MESSAGE = (
    "this host's clock is %ds behind the leader's, so it takes the delayed jobs of queue %r late; "
    "correct the wrong clock"
)


class QueueClock:
    """The wall clock, compared with the leader's.

    Args:
        kv: The client.
        name: The queue's name, for the log.

    Attributes:
        skew_ms: By how much this host's clock was ahead, or if negative, behind. It is 0 unless
            that exceeds `MAX_SKEW_MS`.
    """

    def __init__(self, kv: AsyncClient, name: str) -> None:
        self.skew_ms = 0
        self._kv = kv
        self._name = name
        self._warn_at = -math.inf

    def local_ms(self) -> int:
        """Return this host's Unix time."""
        return read_now_ms(self._kv)

    def now_ms(self) -> int:
        """Return this host's Unix time, or the leader's if they are far apart."""
        return self.local_ms() - self.skew_ms

    def due_ms(self, delay: float) -> int:
        """Return when a retry is due. If the clocks are far apart, it follows the earlier one.

        Either may be the wrong one, and a due time that is too late would outlast its correction.
        """
        return min(self.local_ms(), self.now_ms()) + round(delay * 1_000)

    def compare(self, sent_ms: int, leader_ms: int) -> None:
        """Learn from a response with the leader's time, to a request from `local_ms` `sent_ms`."""
        skew_ms = (
            sent_ms - leader_ms if sent_ms > leader_ms else min(self.local_ms() - leader_ms, 0)
        )
        self.skew_ms = skew_ms if abs(skew_ms) > MAX_SKEW_MS else 0
        if self.skew_ms and (now := lowlevel.current_time(self._kv)) >= self._warn_at:
            self._warn_at = now + _WARNING_INTERVAL_S
            message = _AHEAD_MESSAGE if skew_ms > 0 else _BEHIND_MESSAGE
            logger.warning(message, abs(skew_ms) // 1_000, self._name)
