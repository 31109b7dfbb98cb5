"""Limits how often a node or its etcd port logs the same kind of record."""

import logging
from collections import Counter
from collections.abc import Callable


class RateLimitFilter(logging.Filter):
    """Passes one record per interval for each key.

    A record that passes gets the attribute `suppressed`: the number of records with the same key
    that were dropped before it.

    Args:
        interval_s: For how long a record suppresses the next ones.
        key: Returns what similar records have in common.
        is_exempt: Returns whether a record must pass in any case.
    """

    def __init__(
        self,
        interval_s: float,
        key: Callable[[logging.LogRecord], str],
        is_exempt: Callable[[logging.LogRecord], bool] = lambda _record: False,
    ) -> None:
        super().__init__()
        self._interval_s = interval_s
        self._key = key
        self._is_exempt = is_exempt
        self._last_passed_s: dict[str, float] = {}
        self._suppressed: Counter[str] = Counter()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to write the record."""
        key = self._key(record)
        # The difference is negative if the clock was set back, which must not silence the log.
        elapsed_s = record.created - self._last_passed_s.get(key, 0)
        if 0 <= elapsed_s < self._interval_s and not self._is_exempt(record):
            self._suppressed[key] += 1
            return False
        self._last_passed_s[key] = record.created
        record.suppressed = self._suppressed.pop(key, 0)
        return True
