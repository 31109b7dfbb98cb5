"""Logging configuration of the etcd port.

The process writes each record to standard error as `[level, message]` in JSON. The parent node
copies these lines to its own log, applying its format, level and rate limit. The node logs any
other output, such as a traceback, as a warning.
"""

import json
import logging
import time
from collections import Counter

_THROTTLE_INTERVAL_S = 10


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return json.dumps([record.levelname.lower(), record.getMessage()])


class _ThrottleFilter(logging.Filter):
    """Passes one record per message format and interval, and says how many it has suppressed."""

    def __init__(self) -> None:
        super().__init__()
        self._next_record_s: dict[str, float] = {}
        self._suppressed_counts = Counter[str]()

    def filter(self, record: logging.LogRecord) -> bool:
        now_s = time.monotonic()
        kind = record.msg
        if now_s < self._next_record_s.get(kind, 0):
            self._suppressed_counts[kind] += 1
            return False
        if count := self._suppressed_counts.pop(kind, 0):
            record.msg = f"{kind} ({count} more warnings suppressed)"
        self._next_record_s[kind] = now_s + _THROTTLE_INTERVAL_S
        return True


# For warnings that clients can trigger at will.
throttled_logger = logging.getLogger("dkv_services.etcd.throttled")
throttled_logger.addFilter(_ThrottleFilter())


def configure_logging() -> None:
    """Send the records of all `dkv_services.etcd` loggers to the parent node."""
    handler = logging.StreamHandler()
    handler.setFormatter(_JsonFormatter())
    logger = logging.getLogger("dkv_services.etcd")
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    # Clients can trigger asyncio's warnings, and could flood the log with them.
    logging.getLogger("asyncio").setLevel(logging.CRITICAL)
