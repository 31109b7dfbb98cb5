"""Configures a node's logging with timestamps that the test controls."""

import logging
from collections.abc import Callable

from dkv_actors.runtime.logger import configure_logging


def configure_logging_with_clock(clock: Callable[[], float], log_format: str = "text") -> None:
    """Log as node n1 at level info, taking each record's Unix time from `clock`."""

    def set_timestamp(record: logging.LogRecord) -> bool:
        record.created = clock()
        return True

    # The handler's rate-limiting filter reads the timestamp, so this filter must run first.
    configure_logging("n1", "info", log_format).filters.insert(0, set_timestamp)
