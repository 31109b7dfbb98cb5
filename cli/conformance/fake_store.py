"""The data of the simulated nodes: keys with their revisions, sessions with their answers.

This is a small implementation of its own, on purpose: a client is judged by docs/protocol.md, not
by the code of the real node.
"""

from typing import Any, NamedTuple

import msgpack

from dkv.limits import SEQUENCE_WINDOW
from dkv.wire.frames import Message, Op
from dkv.wire.operations import arguments_of


class Key(NamedTuple):
    value: bytes
    key_revision: int
    created: int
    version: int


class RefusedOperation(NamedTuple):
    """Stands for the result of an operation that was refused. `more` are further fields."""

    code: str
    more: dict[str, Any]


class FakeSession:
    """`answers`: first sequence of a message → its operations and their results. `used_s`: when it
    was last used."""

    def __init__(self, now_s: float) -> None:
        self.answers: dict[int, tuple[tuple[Op, ...], list[Any]]] = {}
        self.lowest = 1
        self.used_s = now_s


class StoreRefusal(Exception):
    """A whole message is refused, with this code."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code


class FakeStore:
    """`revision` is the newest one. `executed` has the operations that changed something, in
    order."""

    def __init__(self, revision: int = 0, session_ttl_ms: int = 600_000) -> None:
        self.revision, self.session_ttl_ms = revision, session_ttl_ms
        self.keys: dict[bytes, Key] = {}
        self.sessions: dict[int, FakeSession] = {}
        self.opened = 0
        self.executed: list[Op] = []

    def carry_out(self, message: Message, ops: tuple[Op, ...], now_s: float) -> list[Any]:
        """Return the results of these operations of a message; a `RefusedOperation` stands for each
        that is refused. Raises `StoreRefusal`."""
        if not message.session:
            return [self._execute(op, now_s) for op in ops]
        session = self._session(message.session, now_s)
        session.lowest = max(session.lowest, message.lowest)
        known = session.answers.get(message.first)
        if known is not None and known[0] == ops:
            return known[1]
        end = message.first + len(ops)
        for first, (others, _results) in session.answers.items():
            if first < end and message.first < first + len(others):
                raise StoreRefusal("sequence_reused")
        if message.first < session.lowest:
            raise StoreRefusal("stale")
        if end - session.lowest > SEQUENCE_WINDOW:
            raise StoreRefusal("sequence_window")
        results = [self._execute(op, now_s) for op in ops]
        session.answers[message.first] = ops, results
        return results

    def _session(self, number: int, now_s: float) -> FakeSession:
        session = self.sessions.get(number)
        if session is None or (now_s - session.used_s) * 1_000 > self.session_ttl_ms:
            raise StoreRefusal("session_lost")
        session.used_s = now_s
        return session

    def _execute(self, op: Op, now_s: float) -> Any:
        given = arguments_of(op)
        match op[0]:
            case "open_session":
                self.opened += 1
                self.sessions[self.opened] = FakeSession(now_s)
                return self.opened, self.session_ttl_ms
            case "keep_alive" | "close_session":
                try:
                    self._session(given["session"], now_s)
                except StoreRefusal as refused:
                    return RefusedOperation(refused.code, {})
                if op[0] == "close_session":
                    del self.sessions[given["session"]]
                return None
            case "get":
                known = self.keys.get(given["key"])
                return known and (*known, "app", 1_700_000_000_000, 0)
            case "list":
                return self._list(given)
            case "put" | "delete":
                return self._change(op, given)
        return RefusedOperation("unsupported", {})

    # -- writes ----------------------------------------------------------------------------------
    def _change(self, op: Op, given: dict[str, Any]) -> Any:
        known = self.keys.get(given["key"])
        at = known.key_revision if known else 0
        if given["expected"] not in (None, at):
            return RefusedOperation("condition_failed", {"key_revision": at})
        self.executed.append(op)
        if op[0] == "delete" and known is None:
            return 0
        self.revision += 1
        if op[0] == "delete":
            del self.keys[given["key"]]
            return self.revision
        created = known.created if known else self.revision
        version = known.version + 1 if known else 1
        self.keys[given["key"]] = Key(given["value"], self.revision, created, version)
        return self.revision

    # -- reads -----------------------------------------------------------------------------------
    def _list(self, given: dict[str, Any]) -> Any:
        start, end, limit = given["start"], given["end"], given["limit"]
        if given["token"]:
            start = _place(given["token"])
            if start is None:
                return RefusedOperation("bad_request", {})
        names = sorted(k for k in self.keys if k >= start and (not end or k < end))
        items = [(name, *self.keys[name]) for name in names[:limit]]
        token = msgpack.packb((self.revision, names[limit])) if len(names) > limit else b""
        return items, len(items), token


def _place(token: bytes) -> bytes | None:
    try:
        _revision, name = msgpack.unpackb(token)
    except Exception:
        return None
    return name if type(name) is bytes else None
