"""The audit log: denied requests and administrative actions.

    denied  web at 10.0.0.7: put key='config/db': web may not write ...
    admin   alice at 10.0.0.2: access_assign name='web' role='reader'

An administrative action is logged before it is executed, because the admin may disconnect before
the reply. Denials and actions have separate rate limits, so that a flood of denials cannot hide an
action. Only allowlisted arguments are logged, and never the value of a key.
"""

from typing import Any

from dkv._limits import SECOND
from dkv._protocol import ops
from dkv._protocol.ops import CLASSES, OPERATIONS, UNKNOWN_OPERATION, operation_name
from dkv._protocol.schema import BuiltInRole, RawOp
from dkv_actors.core.counters import Counters
from dkv_actors.core.messages.messages import Reason
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.requests import PendingOperation, PendingRequest, ReplyAddress

# Above these rates, only the first denial or admin action of each principal is logged.
MAX_DENIED_LINES_PER_S = 10
MAX_ADMIN_LINES_PER_S = 1_000

# Tailing the log is exempt: it changes nothing, reveals no values, and a dashboard does it
# constantly.
AUDITED_OPERATIONS = frozenset(
    name
    for name, kind in OPERATIONS.items()
    if kind.role is BuiltInRole.ADMIN and not kind.reads_log
)
# The allowlist, by the argument names in `dkv._protocol.ops`.
_KEY_ARGUMENTS = {"key", "start", "end", "prefix", "to", "lease", "revision", "keep"}
_ACCESS_ARGUMENTS = {"name", "role", "write", "replace", "on", "serial", "until"}
_MEMBER_ARGUMENTS = {"peer_address", "client_address", "learner", "force"}
_LOGGED_ARGUMENTS = _KEY_ARGUMENTS | _ACCESS_ARGUMENTS | _MEMBER_ARGUMENTS
_MAX_ARGUMENT_LENGTH = 128
_BACKUP_AGENT_LOG_INTERVAL_US = 3_600 * SECOND


class AuditLog:
    """Logs and counts denials and administrative actions."""

    def __init__(self, context: GatewayContext, counters: Counters) -> None:
        self._context = context
        self._counters = counters
        self._denials = _RateLimitedLog(context, "warning", "denied", MAX_DENIED_LINES_PER_S)
        self._actions = _RateLimitedLog(context, "info", "admin", MAX_ADMIN_LINES_PER_S)
        self._last_snapshot_client = b""
        # The name and address of each backup agent that has been logged in the current interval.
        self._logged_agents: set[tuple[str, str]] = set()
        self._agent_interval_end_us = 0

    def record_denial(
        self, sender: str, reply_to: ReplyAddress, raw_op: RawOp, explanation: str
    ) -> None:
        """Record that an operation was denied, or a whole message that starts with it."""
        self._counters.add("denied")
        self._denials.write(sender, reply_to, raw_op, explanation)

    def record_actions(self, request: PendingRequest) -> None:
        """Record the audited operations in a request. A snapshot is logged once, not per page."""
        op = request.op if isinstance(request, PendingOperation) else None
        if isinstance(op, ops.Snapshot) and op.since is not None:
            if not self._note_backup_agent(request):
                return
        elif isinstance(op, ops.Snapshot):
            # `after` is the pagination cursor, which is set on every page but the first.
            if op.after and request.client == self._last_snapshot_client:
                return
            self._last_snapshot_client = request.client
        for raw_op in request.unpack_ops():
            if operation_name(raw_op) in AUDITED_OPERATIONS:
                self._counters.add("admin_actions")
                self._actions.write(request.principal.name, request.reply_to, raw_op)

    def _note_backup_agent(self, request: PendingRequest) -> bool:
        """Return whether to log a poll for changes, which an agent sends every few seconds."""
        now_us = self._context.now.us
        if now_us >= self._agent_interval_end_us:
            self._agent_interval_end_us = now_us + _BACKUP_AGENT_LOG_INTERVAL_US
            self._logged_agents.clear()
        agent = (request.principal.name, request.reply_to.ip_address)
        is_new = agent not in self._logged_agents
        self._logged_agents.add(agent)
        return is_new


class _RateLimitedLog:
    """Writes a limited number of lines per second, and reports how many it has suppressed.

    Each sender's first line in a second is always written, so one sender cannot hide another.
    `reason` is the category with which the lines are tagged in the node's log.
    """

    def __init__(
        self, context: GatewayContext, severity: str, reason: Reason, lines_per_s: int
    ) -> None:
        self._context = context
        self._severity = severity
        self._reason: Reason = reason
        self._lines_per_s = lines_per_s
        self._window_end_us = 0
        self._lines_in_window = 0
        self._senders_in_window: set[str] = set()
        self._suppressed_count = 0

    def write(
        self, sender: str, reply_to: ReplyAddress, raw_op: RawOp, explanation: str = ""
    ) -> None:
        if self._context.now.us >= self._window_end_us:
            self._window_end_us = self._context.now.us + SECOND
            self._lines_in_window = 0
            self._senders_in_window.clear()
        if self._lines_in_window >= self._lines_per_s and sender in self._senders_in_window:
            self._suppressed_count += 1
            return
        address = reply_to.ip_address or "an unknown address"
        message = f"{sender} at {address}: {_format_operation(raw_op)}"
        if explanation:
            message += f": {explanation}"
        if self._suppressed_count:
            message += f" ({self._suppressed_count} similar messages suppressed)"
        self._senders_in_window.add(sender)
        self._lines_in_window += 1
        self._suppressed_count = 0
        self._context.log(self._severity, self._reason, message)


def _format_operation(raw_op: RawOp) -> str:
    """Format a possibly invalid operation, with its arguments truncated and escaped."""
    name = operation_name(raw_op)
    if name == UNKNOWN_OPERATION:
        return "an unknown operation"
    values = ops.explicit_arguments(raw_op)
    parts = [name]
    for argument in OPERATIONS[name].arguments:
        value: Any = values.get(argument.name)
        if argument.name not in _LOGGED_ARGUMENTS or type(value) is not argument.type:
            continue
        if CLASSES[name] in (ops.AccessRevoke, ops.AccessUnrevoke) and argument.name == "key":
            value = value.hex()  # This is a public key, not a key in the store.
        if isinstance(value, bytes | str):
            suffix = "..." if len(value) > _MAX_ARGUMENT_LENGTH else ""
            value = ascii(value[:_MAX_ARGUMENT_LENGTH]).removeprefix("b") + suffix
        parts.append(f"{argument.name}={value}")
    return " ".join(parts)
