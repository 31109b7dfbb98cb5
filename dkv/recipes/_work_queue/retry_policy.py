"""`RetryPolicy`: when a failed job runs again, and when it becomes a dead letter."""

from typing import NamedTuple

from dkv.client import Code, Invalid
from dkv.recipes._checks import check_seconds
from dkv.recipes._work_queue.keys import QueueKeys

_MAX_DOUBLINGS = 64  # Keeps the delay within the range of a float.
_MAX_DELAY_S = 9e9


class RetryPolicy(NamedTuple):
    """The options of `WorkQueue` that apply to failed jobs."""

    max_attempts: int | None
    retry_delay: float
    max_retry_delay: float
    dead_letter_queue: QueueKeys

    def with_max_attempts(self, max_attempts: int | None) -> RetryPolicy:
        """Return the same policy with another limit."""
        return self._replace(max_attempts=max_attempts)

    def is_exhausted(self, failures: int) -> bool:
        """Return whether a job with this many failures belongs in the dead-letter queue."""
        return self.max_attempts is not None and failures >= self.max_attempts

    def delay_after(self, failures: int) -> float:
        """Return the seconds that a job waits after this many failures."""
        doubled = self.retry_delay * 2.0 ** min(failures - 1, _MAX_DOUBLINGS)
        return max(min(doubled, self.max_retry_delay), self.retry_delay)


def check_delay(name: str, seconds: float) -> None:
    """Raise `Invalid` unless an argument is a number of seconds for which a retry can wait."""
    check_seconds(name, seconds)
    if seconds > _MAX_DELAY_S:
        raise Invalid(Code.BAD_REQUEST, f"`{name}` is {seconds!r}; pass at most 9e9 seconds")
