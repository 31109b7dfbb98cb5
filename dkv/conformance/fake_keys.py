"""The keys of the simulated nodes, with their leases and their history.

This is a small implementation of its own, on purpose: a client is judged by docs/protocol.md, not
by the code of the real node. A lease ends only when a client or a test case revokes it.
"""

import operator
from typing import Any, NamedTuple

import msgpack

from dkv.limits import MAX_SUB_REVISIONS, MIN_LEASE_TTL_MS
from dkv.protocol.cursor import Cursor, read_cursor
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ops import named_arguments
from dkv.protocol.schema import RawOp

_AUTHOR = "app"
_WALL_MS = 1_700_000_000_000
_CLUSTER = b"simulated"
_RELATIONS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}


class Key(NamedTuple):
    value: bytes | None  # None: deleted or absent
    key_revision: int
    created: int
    version: int
    lease: int = 0

    @property
    def fields(self) -> tuple[Any, ...]:
        """As `get` returns it."""
        return (*self[:4], _AUTHOR, _WALL_MS, self.lease)


_ABSENT = Key(None, 0, 0, 0)


class Change(NamedTuple):
    """A put or a deletion. `sub` is its place in its revision."""

    key: bytes
    after: Key
    sub: int

    @property
    def version_id(self) -> int:
        return self.after.key_revision * MAX_SUB_REVISIONS + self.sub


class RefusedOperation(Exception):
    """An operation is refused with this code. `more` are further fields of the error."""

    def __init__(self, code: str, **more: Any) -> None:
        super().__init__(code)
        self.code = code
        self.more = more


class FakeKeys:
    """`revision` is the newest one, and `compacted` the first that can be watched. `leases` has
    the TTL of each in ms. `executed` has the puts and deletes that were not refused, in order.
    Pages and polls end after `page_max` items, as real ones do that are too large."""

    def __init__(self) -> None:
        self.revision = 0
        self.compacted = 0
        self.page_max = 10_000
        self.keys: dict[bytes, Key] = {}
        self.leases: dict[int, int] = {}
        self.history: list[Change] = []
        self.executed: list[RawOp] = []
        self._changes: list[Change] = []  # of the operation that is being executed

    def execute(self, *op: Any) -> Any:
        """Return the result of an operation, whose changes share one revision. Raises
        `RefusedOperation`, and then has changed nothing."""
        self._changes = []
        if op[0] not in ("txn", "read"):
            result = self._result(op)
            self._commit()
            is_revision = op[0] in ("put", "delete") and result
            return self.revision if is_revision else result
        before = dict(self.keys), dict(self.leases)
        try:
            outcome = self._txn(op[1], before[0])
        except RefusedOperation:
            self.keys, self.leases = before
            raise
        self._commit()
        return *outcome, self.revision, len(self._changes)

    def _commit(self) -> None:
        self.revision += bool(self._changes)
        self.history += self._changes

    def _result(self, op: RawOp) -> Any:
        """Return the result that an operation has in a transaction."""
        given = named_arguments(op)
        match op[0]:
            case "get":
                known = self._as_of(given["revision"]).get(given["key"])
                return known and known.fields
            case "list":
                return self._list(given)
            case "watch":
                return self._watch(given)
            case "put" | "delete":
                return self._write(op, given)
            case "grant":
                if given["lease"] in self.leases:
                    raise RefusedOperation("lease_exists")
                self.leases[given["lease"]] = max(given["ttl_ms"], MIN_LEASE_TTL_MS)
                return self.leases[given["lease"]]
            case "renew":
                return self.leases.get(given["lease"], 0)
            case "revoke":
                return self._revoke(given["lease"])
        raise RefusedOperation("unsupported")

    # -- writes ----------------------------------------------------------------------------------
    def _write(self, op: RawOp, given: dict[str, Any]) -> int:
        key = given["key"]
        lease = given.get("lease") or 0
        known = self.keys.get(key, _ABSENT)
        if given["expected"] not in (None, known.key_revision):
            raise RefusedOperation("condition_failed", key_revision=known.key_revision)
        if lease and lease not in self.leases:
            raise RefusedOperation("no_such_lease")
        self.executed.append(op)
        if op[0] == "delete" and known is _ABSENT:
            return 0
        self._change(key, given.get("value"), lease)
        return 1

    def _revoke(self, lease: int) -> int:
        if self.leases.pop(lease, None) is None:
            raise RefusedOperation("no_such_lease")
        keys = sorted(key for key, known in self.keys.items() if known.lease == lease)
        for key in keys:
            self._change(key, None, lease)
        return len(keys)

    def _change(self, key: bytes, value: bytes | None, lease: int) -> None:
        known = self.keys.pop(key, _ABSENT)
        revision = self.revision + 1
        after = Key(None, revision, 0, 0, lease)
        if value is not None:
            after = Key(value, revision, known.created or revision, known.version + 1, lease)
            self.keys[key] = after
        self._changes.append(Change(key, after, len(self._changes)))

    def _txn(self, body: bytes, before: dict[bytes, Key]) -> tuple[bool, list[Any]]:
        compares, then, otherwise = msgpack.unpackb(body, use_list=False)
        succeeded = all(_holds(before, *compare) for compare in compares)
        return succeeded, [
            self._txn(op[1], before) if op[0] == "txn" else self._result(op)
            for op in (then if succeeded else otherwise)
        ]

    # -- reads -----------------------------------------------------------------------------------
    def _as_of(self, revision: int | None) -> dict[bytes, Key]:
        if not revision or revision >= self.revision:
            return self.keys
        last = {c.key: c.after for c in self.history if c.after.key_revision <= revision}
        return {key: known for key, known in last.items() if known.value is not None}

    def _list(self, given: dict[str, Any]) -> Any:
        revision = given["revision"] or self.revision + bool(self._changes)
        start = given["start"]
        if given["token"]:
            revision, start = _read_token(given["token"])
        keys = self._as_of(revision)
        limit = min(given["limit"], self.page_max)
        names = sorted(name for name in keys if _is_within(name, start, given["end"]))
        items = [
            (name, *keys[name].fields[: None if given["full"] or keys[name].lease else 4])
            for name in names[:limit]
        ]
        token = msgpack.packb((revision, names[limit])) if len(names) > limit else b""
        return items, len(items), token, *((len(names), self.revision) if given["total"] else ())

    def _watch(self, given: dict[str, Any]) -> Any:
        """Return the changes that there are now; the node does the waiting."""
        newest = (self.revision + 1) * MAX_SUB_REVISIONS - 1
        passed = given["revision"] * MAX_SUB_REVISIONS - 1 if given["revision"] else newest
        if given["cursor"]:
            try:
                passed = read_cursor(given["cursor"]).version_id
            except InvalidRequestError as error:
                raise RefusedOperation("bad_request") from error
        if passed + 1 < self.compacted * MAX_SUB_REVISIONS:
            raise RefusedOperation("compacted", first=self.compacted)
        found = [
            change
            for change in self.history
            if change.version_id > passed
            and _is_within(change.key, given["start"], given["end"])
            and given["only"] != ("puts" if change.after.value is None else "deletes")
        ]
        limit = min(given["limit"], self.page_max)
        last = found[limit].version_id - 1 if len(found) > limit else max(passed, newest)
        cursor = Cursor(_CLUSTER, last)
        events = [(c.key, *c.after.fields, c.sub, None) for c in found[:limit]]
        return events, cursor.pack(), cursor.through, cursor.is_at_revision_end


def _holds(keys: dict[bytes, Key], target: str, relation: str, operand: Any, *where: bytes) -> bool:
    start, end = where if len(where) == 2 else (where[0], where[0] + b"\0")
    found = [known for name, known in keys.items() if _is_within(name, start, end)]
    field = "key_revision" if target == "revision" else target
    values = [len(found)] if target == "count" else [getattr(k, field) for k in found or [_ABSENT]]
    return all(value is not None and _RELATIONS[relation](value, operand) for value in values)


def _is_within(key: bytes, start: bytes, end: bytes) -> bool:
    return key >= start and (not end or key < end)


def _read_token(token: bytes) -> tuple[int, bytes]:
    try:
        revision, name = msgpack.unpackb(token)
    except Exception as error:
        raise RefusedOperation("bad_request") from error
    if type(revision) is not int or type(name) is not bytes:
        raise RefusedOperation("bad_request")
    return revision, name
