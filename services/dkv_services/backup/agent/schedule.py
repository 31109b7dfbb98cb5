"""When a recurring task of the agent runs next, and how its failures are reported."""

import logging
import math

from dkv._errors import RequestError
from dkv_services.backup.agent.status import AgentStatus
from dkv_services.backup.object_store import StorageFullError
from dkv_services.formatting.text import format_count, join_sentences

_FIRST_RETRY_DELAY_S = 1.0
_REMINDER_INTERVAL_S = 3_600
_FULL_STORAGE_ADVICE = (
    "If you restart the agent with a lower --retention, it deletes expired objects before it "
    "uploads anything"
)

logger = logging.getLogger(__name__)


class Schedule:
    """Retries a task with exponential backoff, and logs each kind of failure once an hour.

    Args:
        action: What the task does, as in "cannot ACTION".
        max_retry_delay_s: The limit of the backoff.
        status: Provides the clock, and counts the errors.

    Attributes:
        error: Why the last attempt failed, or None if it succeeded.
    """

    def __init__(self, action: str, max_retry_delay_s: float, status: AgentStatus) -> None:
        self._action = action
        self._max_retry_delay_s = max_retry_delay_s
        self._status = status
        self._now_s = status.clock.monotonic_s
        self._due_s = -math.inf
        self._retry_delay_s = _FIRST_RETRY_DELAY_S
        self._failures = 0
        # Messages contain object names and durations, so only types and codes are compared.
        self._logged_at_s: dict[object, float] = {}
        self.error: Exception | None = None

    @property
    def remaining_s(self) -> float:
        """The time until the next attempt."""
        return max(self._due_s - self._now_s(), 0)

    @property
    def is_due(self) -> bool:
        """Whether it is time for the next attempt."""
        return self.remaining_s == 0

    def run_in(self, delay_s: float) -> None:
        """Set the time of the next attempt."""
        self._due_s = self._now_s() + delay_s

    def record_success(self) -> None:
        """End the backoff."""
        if self._failures:
            attempts = format_count(self._failures, "failed attempt")
            logger.info("able to %s again after %s", self._action, attempts)
        self.error = None
        self._failures = 0
        self._retry_delay_s = _FIRST_RETRY_DELAY_S
        self._logged_at_s.clear()

    def record_failure(self, error: Exception) -> None:
        """Report an error, and schedule a retry."""
        self.error = error
        self._failures += 1
        self._status.errors += 1
        self.run_in(self._retry_delay_s)
        self._retry_delay_s = min(self._retry_delay_s * 2, self._max_retry_delay_s)
        cause = error.code if isinstance(error, RequestError) else type(error)
        if self._now_s() - self._logged_at_s.get(cause, -math.inf) >= _REMINDER_INTERVAL_S:
            self._logged_at_s[cause] = self._now_s()
            advice = [_FULL_STORAGE_ADVICE] if isinstance(error, StorageFullError) else []
            logger.warning("cannot %s: %s", self._action, join_sentences(str(error), *advice))
