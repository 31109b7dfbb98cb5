"""The in-memory key-value store behind the fake nodes, with leases and history.

It deliberately does not reuse the real state machine, so that clients are tested against
docs/protocol.md and not against one implementation. Leases never expire, but can be revoked.
"""

import operator
from typing import Any, NamedTuple

import msgpack
from msgspec import to_builtins

from dkv._limits import MAX_SUB_REVISIONS, MIN_LEASE_TTL_MS
from dkv._protocol.cursor import Cursor, read_cursor
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.ops import named_arguments
from dkv._protocol.results import WatchResult
from dkv._protocol.schema import RawOp
from dkv_actors.core.limits import INITIAL_REVISION

# Every write is attributed to this principal and this wall-clock time.
_AUTHOR = "app"
_WALL_MS = 1_700_000_000_000
_CLUSTER = b"simulated"
_RELATIONS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}


class KeyVersion(NamedTuple):
    """A version of a key, like etcd's KeyValue. `value` is None if the key does not exist."""

    value: bytes | None
    mod_revision: int
    create_revision: int
    version: int
    lease: int = 0

    @property
    def fields(self) -> tuple[Any, ...]:
        """The wire form of this version, as `get` returns it."""
        return (
            self.value,
            self.mod_revision,
            self.create_revision,
            self.version,
            _AUTHOR,
            _WALL_MS,
            self.lease,
        )


_ABSENT = KeyVersion(None, 0, 0, 0)
_SHORT_ITEM_FIELDS = 4  # By default, `list` omits the fields after `version`.


class Change(NamedTuple):
    """A put or a delete. `sub` is the sub-revision: the change's index within its revision."""

    key: bytes
    after: KeyVersion
    sub: int

    @property
    def version_id(self) -> int:
        """The revision and sub-revision, combined into one integer that orders all changes."""
        return self.after.mod_revision * MAX_SUB_REVISIONS + self.sub


class OperationRejectedError(Exception):
    """A single operation was rejected. `extra` holds additional fields for the error reply."""

    def __init__(self, code: str, **extra: Any) -> None:
        super().__init__(code)
        self.code = code
        self.extra = extra


class FakeKeys:
    """Executes operations in their wire form: a name followed by positional arguments.

    Attributes:
        revision: The current revision.
        compacted: The oldest revision that can still be watched.
        max_page_size: The maximum number of items per `list` or `watch` result, which simulates a
            real node's size limit.
        keys: The current version of each key.
        leases: The TTL of each lease in milliseconds, by id.
        history: All committed changes, in order.
        executed: The accepted `put` and `delete` operations, in order.
    """

    def __init__(self) -> None:
        self.revision = INITIAL_REVISION
        self.compacted = 0
        self.max_page_size = 10_000
        self.keys: dict[bytes, KeyVersion] = {}
        self.leases: dict[int, int] = {}
        self.history: list[Change] = []
        self.executed: list[RawOp] = []
        self._changes: list[Change] = []  # The uncommitted changes of the current operation.

    def execute(self, *op: Any) -> Any:
        """Execute an operation atomically in one revision, and return its result.

        Raises:
            OperationRejectedError: The operation was rejected, and nothing was changed.
        """
        self._changes = []
        name = op[0]
        if name not in ("txn", "read_txn"):
            result = self._apply(op, self.keys)
            self._commit()
            returns_revision = name in ("put", "delete") and result
            return self.revision if returns_revision else result
        keys_before = dict(self.keys)
        leases_before = dict(self.leases)
        try:
            succeeded, results = self._txn(named_arguments(op)["body"], keys_before)
        except OperationRejectedError:
            self.keys = keys_before
            self.leases = leases_before
            raise
        self._commit()
        return succeeded, results, self.revision, len(self._changes)

    def _commit(self) -> None:
        if self._changes:
            self.revision += 1
        self.history += self._changes

    def _apply(self, op: RawOp, before: dict[bytes, KeyVersion]) -> Any:
        """Apply an operation without committing, and return its result as within a transaction."""
        arguments = named_arguments(op)
        match op[0]:
            case "get":
                stored = self._keys_at(arguments["revision"]).get(arguments["key"])
                return stored and stored.fields
            case "list":
                return self._list(arguments)
            case "lock_queue":
                # This read sees the keys from before its transaction.
                return _lock_queue(before, arguments["name"], arguments["before"])
            case "watch":
                return self._watch(arguments)
            case "put" | "delete":
                return self._write(op, arguments)
            case "lease_grant":
                if arguments["lease"] in self.leases:
                    raise OperationRejectedError("lease_exists")
                self.leases[arguments["lease"]] = max(arguments["ttl_ms"], MIN_LEASE_TTL_MS)
                return self.leases[arguments["lease"]]
            case "lease_renew":
                return self.leases.get(arguments["lease"], 0)
            case "lease_revoke":
                return self._revoke(arguments["lease"])
        raise OperationRejectedError("unsupported")

    # -- writes ----------------------------------------------------------------------------------
    def _write(self, op: RawOp, arguments: dict[str, Any]) -> int:
        key = arguments["key"]
        lease = arguments.get("lease") or 0
        stored = self.keys.get(key, _ABSENT)
        # `expected` makes the write conditional on the key's modification revision.
        if arguments["expected"] not in (None, stored.mod_revision):
            raise OperationRejectedError("condition_failed", mod_revision=stored.mod_revision)
        if lease and lease not in self.leases:
            raise OperationRejectedError("lease_not_found")
        self.executed.append(op)
        if op[0] == "delete" and stored is _ABSENT:
            return 0
        self._record_change(key, arguments.get("value"), lease)
        return 1

    def _revoke(self, lease: int) -> int:
        if self.leases.pop(lease, None) is None:
            raise OperationRejectedError("lease_not_found")
        keys = sorted(key for key, stored in self.keys.items() if stored.lease == lease)
        for key in keys:
            self._record_change(key, None, lease)
        return len(keys)

    def _record_change(self, key: bytes, value: bytes | None, lease: int) -> None:
        stored = self.keys.pop(key, _ABSENT)
        revision = self.revision + 1
        after = KeyVersion(None, revision, 0, 0, lease)
        if value is not None:
            after = KeyVersion(
                value, revision, stored.create_revision or revision, stored.version + 1, lease
            )
            self.keys[key] = after
        self._changes.append(Change(key, after, len(self._changes)))

    def _txn(self, body: bytes, before: dict[bytes, KeyVersion]) -> tuple[bool, list[Any]]:
        compares, then, otherwise = msgpack.unpackb(body, use_list=False)
        succeeded = all(_evaluate_compare(before, *compare) for compare in compares)
        return succeeded, [
            self._txn(op[1], before) if op[0] == "txn" else self._apply(op, before)
            for op in (then if succeeded else otherwise)
        ]

    # -- reads -----------------------------------------------------------------------------------
    def _keys_at(self, revision: int | None) -> dict[bytes, KeyVersion]:
        if not revision or revision >= self.revision:
            return self.keys
        last = {c.key: c.after for c in self.history if c.after.mod_revision <= revision}
        return {key: stored for key, stored in last.items() if stored.value is not None}

    def _list(self, arguments: dict[str, Any]) -> Any:
        # A `list` operation in a transaction sees the transaction's earlier writes, which belong to
        # the next revision.
        revision = arguments["revision"] or self.revision + bool(self._changes)
        start = arguments["start"]
        if arguments["token"]:
            revision, start = _read_token(arguments["token"])
        keys = self._keys_at(revision)
        limit = min(arguments["limit"], self.max_page_size)
        names = sorted(name for name in keys if _is_within(name, start, arguments["end"]))
        items = []
        for name in names[:limit]:
            fields = keys[name].fields
            if not arguments["full"] and not keys[name].lease:
                fields = fields[:_SHORT_ITEM_FIELDS]
            items.append((name, *fields))
        token = msgpack.packb((revision, names[limit])) if len(names) > limit else b""
        if arguments["total"]:
            return items, len(items), token, len(names), self.revision
        return items, len(items), token

    def _watch(self, arguments: dict[str, Any]) -> Any:
        """Return the events available now. `FakeNode` implements the long polling."""
        newest = (self.revision + 1) * MAX_SUB_REVISIONS - 1
        position = (
            arguments["revision"] * MAX_SUB_REVISIONS - 1 if arguments["revision"] else newest
        )
        if arguments["cursor"]:
            try:
                position = read_cursor(arguments["cursor"]).version_id
            except InvalidRequestError as error:
                raise OperationRejectedError("bad_request") from error
        if position + 1 < self.compacted * MAX_SUB_REVISIONS:
            raise OperationRejectedError("compacted", oldest_revision=self.compacted)
        matches = [
            change
            for change in self.history
            if change.version_id > position
            and _is_within(change.key, arguments["start"], arguments["end"])
            and arguments["only"] != ("puts" if change.after.value is None else "deletes")
        ]
        limit = min(arguments["limit"], self.max_page_size)
        last = matches[limit].version_id - 1 if len(matches) > limit else max(position, newest)
        cursor = Cursor(_CLUSTER, last)
        # An event ends with the key's previous version, which this store never reports.
        events = [(c.key, *c.after.fields, c.sub, None) for c in matches[:limit]]
        # This store never pushes: its first reply to a poll with a credit is also the last.
        result = WatchResult(
            events,
            cursor.pack(),
            cursor.complete_revision,
            cursor.is_at_revision_end,
            access_version=0,
            start_cursor=Cursor(_CLUSTER, position).pack(),
            more=False,
        )
        return tuple(to_builtins(result, builtin_types=[bytes]))


def _lock_queue(keys: dict[bytes, KeyVersion], name: bytes, before: int) -> tuple[int, int, int]:
    contenders = [
        stored
        for key, stored in sorted(keys.items())
        if stored.lease and key == b"%b/%x" % (name, stored.lease)
    ]
    contenders.sort(key=lambda stored: stored.create_revision)
    ahead = [stored for stored in contenders if not before or stored.create_revision < before]
    return (
        len(contenders),
        contenders[0].lease if contenders else 0,
        ahead[-1].lease if ahead else 0,
    )


def _evaluate_compare(
    keys: dict[bytes, KeyVersion], target: str, relation: str, operand: Any, *bounds: bytes
) -> bool:
    start, end = bounds if len(bounds) == 2 else (bounds[0], bounds[0] + b"\0")
    matches = [stored for name, stored in keys.items() if _is_within(name, start, end)]
    values = (
        [len(matches)] if target == "count" else [getattr(k, target) for k in matches or [_ABSENT]]
    )
    return all(value is not None and _RELATIONS[relation](value, operand) for value in values)


def _is_within(key: bytes, start: bytes, end: bytes) -> bool:
    return key >= start and (not end or key < end)


def _read_token(token: bytes) -> tuple[int, bytes]:
    try:
        revision, name = msgpack.unpackb(token)
    except Exception as error:
        raise OperationRejectedError("bad_request") from error
    if type(revision) is not int or type(name) is not bytes:
        raise OperationRejectedError("bad_request")
    return revision, name
