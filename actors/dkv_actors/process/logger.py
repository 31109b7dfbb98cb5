"""Writes the node's log lines to standard error, as text or JSON.

There is at most one line per second for each reason, and the next one says how many were left out.
Errors are always written, and who leads: the last line about it must be true. `denied` and `admin`
have limits of their own (actors/dkv_actors/gateway/audit.py), and only they name keys. `etcd` has its limit in
child.py. Lines never contain values or secrets.

    text  2026-11-24T09:00:00.123Z n1 info    leader: n2 leads, term 4
    json  {"ts": "2026-…Z", "level": "info", "node": "n1", "reason": "leader", "message": "n2 …"}
          and `request_id` (hex), if the line is about a request
"""

import json
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime

from dkv.host.text import printable
from dkv.messages.messages import Reason
from dkv.redaction import redact

LEVELS = ("debug", "info", "warning", "error")
_PER_REASON_S = 1.0


class Logger:
    """Lines below `level` are not written. `form`: text or json. `clock` returns Unix seconds. Used
    from one thread."""

    def __init__(
        self, node: str, level: str, form: str = "text", clock: Callable[[], float] = time.time
    ) -> None:
        self.form = form
        self._clock = clock
        self._node = node
        self.busy_since_us = 0  # when the current write began (monotonic); 0: there is none
        self._floor = LEVELS.index(level)
        self._last_s: dict[str, float] = {}
        self._left_out: dict[str, int] = {}

    def say(self, severity: str, reason: Reason, message: str, request_id: bytes = b"") -> None:
        """Write a line. Control characters are escaped."""
        if LEVELS.index(severity) < self._floor:
            return
        now_s = self._clock()
        is_limited = severity != "error" and reason not in ("leader", "denied", "admin", "etcd")
        if is_limited and 0 <= now_s - self._last_s.get(reason, 0) < _PER_REASON_S:
            self._left_out[reason] = self._left_out.get(reason, 0) + 1
            return
        self._last_s[reason] = now_s
        left_out = self._left_out.pop(reason, 0)
        more = f" (and {left_out} more like this)" if left_out else ""
        message = f"{printable(redact(message))}{more}"
        line = self._line(severity, reason, message, now_s, request_id.hex())
        self.busy_since_us = time.monotonic_ns() // 1_000
        try:
            sys.stderr.write(f"{line}\n")
            sys.stderr.flush()
        except OSError:  # nobody reads standard error any more
            pass
        self.busy_since_us = 0

    def _line(self, severity: str, reason: str, message: str, now_s: float, request_id: str) -> str:
        stamp = datetime.fromtimestamp(now_s, UTC).strftime("%Y-%m-%dT%H:%M:%S.%f")[:-3] + "Z"
        if self.form == "json":
            fields = {"ts": stamp, "level": severity, "node": self._node, "reason": reason}
            fields["message"] = message
            return json.dumps(fields | ({"request_id": request_id} if request_id else {}))
        about = f" [request {request_id}]" if request_id else ""
        return f"{stamp} {self._node} {severity:<7} {reason}: {message}{about}"
