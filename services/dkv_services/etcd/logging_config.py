"""Logging configuration of the etcd port.

The process writes each record to standard error as `[level, message]` in JSON. The parent node
copies these lines to its own log, applying its format, level and rate limit. The node logs any
other output, such as a traceback, as a warning.
"""

import json
import logging

from dkv_actors.runtime.log_rate_limit import RateLimitFilter

_THROTTLE_INTERVAL_S = 10


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        message = record.getMessage()
        if suppressed := getattr(record, "suppressed", 0):
            message += f" ({suppressed} more warnings suppressed)"
        return json.dumps([record.levelname.lower(), message])


# For warnings that clients can trigger at will. Each message format has its own limit.
throttled_logger = logging.getLogger("dkv_services.etcd.throttled")
throttled_logger.addFilter(RateLimitFilter(_THROTTLE_INTERVAL_S, key=lambda record: record.msg))


def configure_logging() -> None:
    """Send the records of all `dkv_services.etcd` loggers to the parent node."""
    handler = logging.StreamHandler()
    handler.setFormatter(_JsonFormatter())
    logger = logging.getLogger("dkv_services.etcd")
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    # Clients can trigger asyncio's warnings, and could flood the log with them.
    logging.getLogger("asyncio").setLevel(logging.CRITICAL)
