"""`RetryLog`: tells the log why a loop that retries without end makes no progress."""

from collections.abc import Callable

from dkv._errors import Code, Denied, DkvError, Invalid, RequestError, Unavailable

# Failures that a leader election causes are over by this time.
_PERSISTENT_AFTER_S = 2.0
_REMINDER_INTERVAL_S = 60.0


class RetryLog:
    """Logs each cause that keeps an action from succeeding, and then the recovery.

    A cause is logged once it has persisted, and then once a minute.

    Args:
        action: What is retried, to complete the sentence "cannot ...".
        clock: Returns a monotonic time in seconds.
        warn: Writes a record, like `logging.warning`. The recovery is also written with it, so
            that whoever sees the failure sees its end.
    """

    def __init__(self, action: str, clock: Callable[[], float], warn: Callable[..., None]) -> None:
        self._action = action
        self._clock = clock
        self._warn = warn
        self._failing_since_s: float | None = None
        self._next_warning_s: dict[str, float] = {}

    def record_failure(self, error: Exception) -> None:
        """Record that an attempt has failed, and will be repeated."""
        now_s = self._clock()
        if self._failing_since_s is None:
            self._failing_since_s = now_s
        if now_s - self._failing_since_s < _PERSISTENT_AFTER_S and not _is_lasting(error):
            return
        cause = error.name if isinstance(error, RequestError) else type(error).__name__
        if now_s >= self._next_warning_s.get(cause, now_s):
            self._next_warning_s[cause] = now_s + _REMINDER_INTERVAL_S
            self._warn("cannot %s, retrying (%s): %s", self._action, cause, str(error))

    def record_success(self) -> None:
        """Record that the action works."""
        self._failing_since_s = None
        if self._next_warning_s:
            self._next_warning_s.clear()
            self._warn("able to %s again", self._action)


def _is_lasting(error: Exception) -> bool:
    """Return whether an error needs an operator, or has outlasted the client's own retries."""
    if not isinstance(error, DkvError):  # No leader election causes it.
        return True
    return isinstance(error, Unavailable | Denied | Invalid) or (
        isinstance(error, RequestError) and error.code is Code.LEASE_LIMIT_EXCEEDED
    )
