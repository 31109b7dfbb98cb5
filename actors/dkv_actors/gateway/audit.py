"""Logs and counts what clients were denied, and what admins ask for.

    denied  web at 10.0.0.7: put key='config/db': web may not write ...
    admin   alice at 10.0.0.2: access_grant name='web' prefix='apps/web/' write=True

An admin's request is logged before it is executed. A line at its answer would be missing if the
admin did not wait for that. Each kind of line has its own limit, so refusals cannot hide actions.
A line names only the arguments that are listed here, and so never a value.
"""

from typing import Any

from dkv.counters import Counters
from dkv.errors import Code
from dkv.limits import MAX_ADMIN_LINES_PER_S, MAX_DENIED_LINES_PER_S, SECOND
from dkv.messages.messages import Reason
from dkv.protocol.ops import OPERATIONS, UNKNOWN, operation_name
from dkv.protocol.schema import Role
from dkv_actors.gateway.pending import PendingRequest, ReplyAddress
from dkv_actors.gateway.turn import Turn

# `tail` changes nothing and shows no values, and a dashboard asks for it all the time.
ACTIONS = frozenset([name for name, kind in OPERATIONS.items() if kind.role is Role.ADMIN]) - {
    "tail"
}
_OF_KEYS = ("key", "start", "end", "prefix", "to", "lease", "revision", "keep")
_OF_ACCESS = ("name", "role", "write", "on", "serial", "until")
_SHOWN = frozenset((*_OF_KEYS, *_OF_ACCESS, "peer_address", "client_address", "learner", "force"))
_SHOWN_BYTES_MAX = 128  # of one argument


def _text_of(op: Any) -> str:
    """An operation with its arguments, shortened and escaped. It may be invalid."""
    name = operation_name(op)
    if name == UNKNOWN:
        return "an unknown operation"
    words = [name]
    for argument, value in zip(OPERATIONS[name].arguments, op[1:], strict=False):
        if argument.name not in _SHOWN or type(value) is not argument.type:
            continue
        if name in ("access_revoke", "access_unrevoke") and argument.name == "key":
            value = value.hex()
        if isinstance(value, bytes | str):
            more = "..." if len(value) > _SHOWN_BYTES_MAX else ""
            value = ascii(value[:_SHOWN_BYTES_MAX]).removeprefix("b") + more
        words.append(f"{argument.name}={value}")
    return " ".join(words)


class _Lines:
    """The lines of one reason: at most `most` in a second, and beyond that the first of each name,
    so that nobody can hide another. The next line says how many were left out."""

    def __init__(self, turn: Turn, severity: str, reason: Reason, most: int) -> None:
        self._turn = turn
        self._severity = severity
        self._most = most
        self._reason: Reason = reason
        self._room = self._until_us = self._left_out = 0
        self._names: set[str] = set()  # that have a line in this second

    def add(self, name: str, reply_to: ReplyAddress, op: Any, why: str) -> None:
        if self._turn.now.us >= self._until_us:
            self._names, self._room, self._until_us = set(), self._most, self._turn.now.us + SECOND
        if self._room <= 0 and name in self._names:
            self._left_out += 1
            return
        message = f"{name} at {reply_to.address or 'an unknown address'}: {_text_of(op)}"
        message += f": {why}" if why else ""
        message += f" (and {self._left_out} more like this)" if self._left_out else ""
        self._names.add(name)
        self._room = self._room - 1
        self._left_out = 0
        self._turn.log(self._severity, self._reason, message)


class Audit:
    def __init__(self, turn: Turn, counters: Counters) -> None:
        self._counters = counters
        self._denied = _Lines(turn, "warning", "denied", MAX_DENIED_LINES_PER_S)
        self._actions = _Lines(turn, "info", "admin", MAX_ADMIN_LINES_PER_S)
        self._snapshot_reader = b""  # the connection that has last asked for a part of a snapshot

    def refused(self, name: str, reply_to: ReplyAddress, op: Any, code: Code, why: str) -> None:
        """Note it if an operation of `name` was denied, or a whole message that begins with it."""
        if code is Code.DENIED:
            self._counters.add("denied")
            self._denied.add(name, reply_to, op, why)

    def accepted(self, pending: PendingRequest) -> None:
        """Note the ACTIONS in a request. A snapshot has one line, not one for each part."""
        for name, op in zip(pending.names, pending.writes() or (pending.op,), strict=True):
            if name == "snapshot":
                if pending.client == self._snapshot_reader and any(op[2:3]):
                    continue
                self._snapshot_reader = pending.client
            if name in ACTIONS:
                self._counters.add("admin_actions")
                self._actions.add(pending.principal.name, pending.reply_to, op, "")
