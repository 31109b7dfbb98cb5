"""Configures `logging` for a node: rate-limited lines on standard error, as text or JSON.

    2026-11-24T09:00:00.123Z n1 info    leader: n2 leads, term 4
    {"ts": "2026-…Z", "level": "info", "node": "n1", "reason": "leader", "message": "n2 …"}

Each line has a *reason*, a stable keyword for the kind of event. A line about a client request
also has the request's id. Lines never contain values or secrets, and only audit lines contain keys.

Actors do not log directly, because a blocked output would stall the event loop. They emit `LogLine`
messages, which the main thread passes to `log_event`.
"""

import json
import logging
import sys

from dkv._compat.tracebacks import preload_traceback_modules
from dkv._host.clock import monotonic_us
from dkv._text.escaping import printable
from dkv._text.redaction import redact
from dkv._unix_time import format_timestamp_ms
from dkv_actors.core.messages.messages import Reason
from dkv_actors.runtime.log_rate_limit import RateLimitFilter

LEVELS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}

_RATE_LIMIT_INTERVAL_S = 1.0
# These reasons are exempt from the rate limit. If the leader changed twice within a second and the
# second "leader" line were dropped, the log would name the wrong leader. Audit lines ("denied" and
# "admin"), slow requests and lines from the etcd API's process are already limited by the code that
# emits them. A change in a peer's reachability is logged only once, so that line must not be
# dropped either. The same goes for the cause of an election, and the outcome of a reload.
_UNLIMITED_REASONS = (
    "leader",
    "election",
    "denied",
    "admin",
    "slow_request",
    "etcd",
    "unreachable",
    "reachable",
    "reload",
)

_logger = logging.getLogger("dkv_actors")


class _NodeFormatter(logging.Formatter):
    """Base class that extracts the fields common to both output formats."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def _fields(self, record: logging.LogRecord) -> dict[str, str]:
        message = printable(redact(record.getMessage()))
        if suppressed := getattr(record, "suppressed", 0):
            message += f" (similar messages suppressed: {suppressed})"
        fields = {
            "ts": format_timestamp_ms(int(record.created * 1_000)),
            "level": record.levelname.lower(),
            "node": self._node,
            "reason": _reason(record),
            "message": message,
        }
        if request_id := getattr(record, "request_id", b""):
            fields["request_id"] = request_id.hex()
        return fields


class TextFormatter(_NodeFormatter):
    """Formats records for people."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one line of text."""
        fields = self._fields(record)
        line = "{ts} {node} {level:<7} {reason}: {message}".format_map(fields)
        if "request_id" in fields:
            line += f" [request {fields['request_id']}]"
        return line


class JsonFormatter(_NodeFormatter):
    """Formats records for log collectors."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as a JSON object on one line."""
        return json.dumps(self._fields(record))


class StderrHandler(logging.Handler):
    """Writes to standard error, and lets the watchdog detect a blocked write.

    Attributes:
        busy_since_us: The monotonic time at which the current write began, or 0 when idle.
    """

    def __init__(self) -> None:
        super().__init__()
        self.busy_since_us = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Write and flush one line."""
        line = self.format(record)
        self.busy_since_us = monotonic_us()
        try:
            sys.stderr.write(f"{line}\n")
            sys.stderr.flush()
        except OSError:
            pass  # The node keeps running if the reader of its output goes away.
        finally:
            self.busy_since_us = 0


def configure_logging(node: str, level: str, log_format: str = "text") -> StderrHandler:
    """Send the node's log to standard error, replacing any earlier configuration.

    Args:
        node: The node's name, which appears in every line.
        level: The lowest level to write, as a key of `LEVELS`.
        log_format: "text" or "json".

    Returns:
        The installed handler.
    """
    preload_traceback_modules()
    handler = StderrHandler()
    handler.addFilter(RateLimitFilter(_RATE_LIMIT_INTERVAL_S, _reason, _is_unlimited))
    handler.setFormatter(JsonFormatter(node) if log_format == "json" else TextFormatter(node))
    _logger.handlers = [handler]
    _logger.setLevel(LEVELS[level])
    _logger.propagate = False
    return handler


def log_event(level: str, reason: Reason, message: str, request_id: bytes = b"") -> None:
    """Log an event.

    Args:
        level: A key of `LEVELS`.
        reason: The kind of event.
        message: The text. Secrets are redacted and control characters are escaped.
        request_id: The id of the client request that the event concerns, if any.
    """
    _logger.log(LEVELS[level], "%s", message, extra={"reason": reason, "request_id": request_id})


def _reason(record: logging.LogRecord) -> str:
    return getattr(record, "reason", record.name)


def _is_unlimited(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR or _reason(record) in _UNLIMITED_REASONS
