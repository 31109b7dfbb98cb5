"""Executes a transaction as the protocol specifies, one operation at a time, on a copy of the keys.

Each operation sees the effects of the earlier ones. Compares see the store as it was before the
transaction. So does a write's `expected` argument, the mod revision that its key must have.
Only the target `present` sees the earlier operations.
Size limits are not modelled.

Each operation's method names all of its arguments, so that a new one is never silently ignored.
"""

import re
from itertools import permutations
from typing import Any, NamedTuple

import msgpack

from dkv._protocol.ops import named_arguments

# Two operations of a transaction conflict. This matches any error code, because dkv may detect a
# different error first.
CONFLICT = "conflict"
# The arguments that the model ignores. They select a node, or concern further pages.
UNMODELLED_ARGUMENTS = {
    "delete_range": {"limit"},
    "get": {"serializable"},
    "list": {"serializable", "token", "total"},
    "lock_queue": {"serializable"},
}


class Item(NamedTuple):
    """A version of a key, with its fields in the order of the protocol."""

    key: bytes
    value: bytes | None = None
    revision: int = 0
    create_revision: int = 0
    version: int = 0
    author: str = ""
    timestamp_ms: int = 0
    lease: int = 0

    @property
    def mod_revision(self) -> int:
        """The compare target, which is the revision of this version."""
        return self.revision


class RejectedError(Exception):
    """The model rejects an operation.

    Attributes:
        code: The name of the error code.
        txn_index: The index of the rejected operation in the outermost branch.
    """

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code
        self.txn_index: int | None = None

    def matches(self, code: str, txn_index: int | None) -> bool:
        """Return whether dkv's error is consistent with this rejection."""
        return self.code == CONFLICT or (code == self.code and txn_index in (None, self.txn_index))


def reject_if(condition: object, code: str) -> None:
    if condition:
        raise RejectedError(code)


def is_within(key: bytes, start: bytes, end: bytes) -> bool:
    return start <= key and (not end or key < end)


def items_within(keys: dict[bytes, Item], start: bytes, end: bytes) -> list[Item]:
    return sorted(item for key, item in keys.items() if is_within(key, start, end))


class Interpreter:
    """Executes one transaction, and leaves its effects in `keys`, `ttls` and `changes`.

    Args:
        snapshots: The keys at each revision, ending with the current revision.
        compacted: The oldest revision that can be read.
        ttls: The TTL of each lease, in milliseconds.
        author: The principal that sends the transaction.
        timestamp_ms: The Unix time of the transaction, in milliseconds.
        foreign_leases: The leases that other principals own.
        keeping_leases: The leases whose end detaches their keys.
    """

    def __init__(
        self,
        snapshots: list[dict[bytes, Item]],
        compacted: int,
        ttls: dict[int, int],
        author: str = "",
        timestamp_ms: int = 0,
        foreign_leases: frozenset[int] = frozenset(),
        keeping_leases: frozenset[int] = frozenset(),
    ) -> None:
        self.keeping_leases = set(keeping_leases)
        self._foreign_leases = foreign_leases
        self._snapshots = snapshots
        self._compacted = compacted
        self._author = author
        self._timestamp_ms = timestamp_ms
        self._before = snapshots[-1]
        self._revision = len(snapshots)
        self.keys = dict(self._before)
        self.ttls = dict(ttls)
        self.changes: list[Item] = []
        self._claimed: list[tuple[bytes, bytes]] = []  # Ranges that were deleted or copied.
        self._revoked: list[int] = []
        self._taken_count = 0
        self._granted_by_takes: set[int] = set()

    def execute(self, op: tuple[Any, ...]) -> Any:
        """Return the result of an operation, or raise `RejectedError`."""
        arguments = named_arguments(op)
        for name in UNMODELLED_ARGUMENTS.get(op[0], ()):
            del arguments[name]
        return getattr(self, f"_{op[0]}")(**arguments)

    def _txn(self, body: bytes) -> tuple[bool, tuple[Any, ...]]:
        compares, then, otherwise = msgpack.unpackb(body, use_list=False)
        succeeded = all(self._evaluate_compare(*compare) for compare in compares)
        results = []
        for index, op in enumerate(then if succeeded else otherwise):
            try:
                results.append(self.execute(op))
            except RejectedError as error:
                error.txn_index = index
                raise
        return succeeded, tuple(results)

    def _evaluate_compare(
        self, target: str, relation: str, operand: Any, start: bytes, end: bytes | None = None
    ) -> bool:
        end = start + b"\0" if end is None else end
        items = items_within(self._before, start, end)
        if target == "present":
            values = [int(bool(items_within(self.keys, start, end)))]
        elif target == "count":
            values = [len(items)]
        else:
            values = [getattr(item, target) for item in items or [Item(start)]]
        return None not in values and all(
            {
                "=": value == operand,
                "!=": value != operand,
                "<": value < operand,
                ">": value > operand,
            }[relation]
            for value in values
        )

    # -- writes ----------------------------------------------------------------------------------
    def _put(
        self,
        key: bytes,
        value: bytes,
        expected: int | None,
        lease: int,
        ignore_lease: bool,
        ignore_value: bool,
        sequential: bool,
        suffix: bytes,
    ) -> int:
        reject_if((ignore_lease and lease) or (ignore_value and value), "invalid")
        reject_if(suffix and not sequential, "invalid")
        if sequential:
            key += f"{self._revision:016x}-{len(self.changes):03x}".encode() + suffix
            self._check_revision(key, 0)
        old = self._get_for_write(key)
        reject_if(lease in self._revoked, CONFLICT)
        self._check_revision(key, expected)
        reject_if((ignore_lease or ignore_value) and not old.version, "condition_failed")
        reject_if(lease and lease not in self.ttls, "lease_not_found")
        self._set(old, old.value if ignore_value else value, old.lease if ignore_lease else lease)
        return 1

    def _add(self, key: bytes, by: int) -> int:
        """Increment a key's decimal value, and return the new value."""
        old = self._get_for_write(key)
        text = b"0" if old.value is None else old.value
        reject_if(not re.fullmatch(rb"-?\d+", text), "condition_failed")
        total = int(text) + by
        reject_if(total not in range(-(2**63), 2**63), "condition_failed")
        self._set(old, str(total).encode(), old.lease)
        return total

    def _delete(self, key: bytes, expected: int | None) -> int:
        self._check_revision(key, expected)
        return self._delete_range(key, key + b"\0")

    def _delete_range(self, start: bytes, end: bytes) -> int:
        return self._remove(self._claim(start, end))

    def _copy(self, prefix: bytes, to: bytes, move: bool) -> int:
        reject_if(prefix.startswith(to) or to.startswith(prefix), "invalid")
        items = self._claim(prefix, prefix + b"\xff")  # No test key contains the byte 0xff.
        for item in items:
            reject_if(move and item.lease in self._foreign_leases, "denied")
            target = self._get_for_write(to + item.key.removeprefix(prefix))
            self._set(target, item.value, item.lease if move else 0)
            self._remove([item] if move else [])
        return len(items)

    def _take(
        self,
        prefix: bytes,
        markers: bytes,
        value: bytes,
        lease: int,
        ttl_ms: int,
        limit: int,
        start: bytes,
        end: bytes,
        second_prefix: bytes,
        notes: bytes,
        not_before_ms: int,
    ) -> Read:
        named = [part for part in (prefix, second_prefix, markers, notes) if part]
        reject_if(any(one.startswith(other) for one, other in permutations(named, 2)), "invalid")
        free = self._find_free([part for part in (prefix, second_prefix) if part], markers, start)
        is_due = self._timestamp_ms >= not_before_ms
        room = max(limit - self._taken_count, 0) if is_due else 0
        names = [name for name in sorted(free) if is_within(name, start, end)][:room]
        self._taken_count += len(names)
        granted_ms = 0
        if names and ttl_ms and lease not in self._granted_by_takes:
            granted_ms = self._lease_grant(lease, ttl_ms)
            self._granted_by_takes.add(lease)
            self.keeping_leases.add(lease)
        reject_if(names and lease in self._revoked, CONFLICT)
        reject_if(names and lease not in self.ttls, "lease_not_found")
        first_change = len(self.changes)
        rows = []
        for name in names:
            marker = self._get_for_write(markers + name)
            self._set(marker, value, lease)
            note = self._before.get(notes + name) if notes else None
            rows.append((free[name].key, free[name].value, note and note.value, marker.version > 0))
        rest = min(free.keys() - names, default=None), granted_ms, self._timestamp_ms
        return Read((tuple(rows), *rest), (first_change, len(rows), *rest))

    def _find_free(self, prefixes: list[bytes], markers: bytes, start: bytes) -> dict[bytes, Item]:
        """Return the keys that `take` may mark, by name. Of two with one name, the lower counts."""
        changed = {change.key for change in self.changes}
        free: dict[bytes, Item] = {}
        for prefix in sorted(prefixes):
            for item in self._before.values():
                name = item.key.removeprefix(prefix)
                is_held = self._before.get(markers + name, Item(b"")).lease
                is_changed = any(part + name in changed for part in (*prefixes, markers))
                if name != item.key and name >= start and not (is_held or is_changed):
                    free.setdefault(name, item)
        return free

    def _lease_grant(self, lease: int, ttl_ms: int) -> int:
        reject_if(lease in self.ttls or lease in self._revoked, "lease_exists")
        self.ttls[lease] = max(ttl_ms, 2_000)
        return self.ttls[lease]

    def _lease_revoke(self, lease: int) -> int:
        reject_if(lease not in self.ttls, "lease_not_found")
        del self.ttls[lease]
        self._revoked.append(lease)
        if lease in self.keeping_leases:
            self.keeping_leases.remove(lease)
            return self._detach(lease)
        for item in (*self._before.values(), *self.keys.values()):
            if item.lease == lease:
                self._claim(item.key, item.key + b"\0")
        return self._remove(
            sorted(item for item in self.keys.values() if item.lease == lease), lease
        )

    def _detach(self, lease: int) -> int:
        """Empty and detach a lease's keys, except for those that the transaction has deleted."""
        written = [item for item in self.keys.values() if item.revision == self._revision]
        for item in written:
            reject_if(lease in (item.lease, self._before.get(item.key, item).lease), CONFLICT)
        items = sorted(item for item in self.keys.values() if item.lease == lease)
        for item in items:
            self._set(self._get_for_write(item.key), b"", 0)
        return len(items)

    def _check_revision(self, key: bytes, expected: int | None) -> None:
        revision = self._before.get(key, Item(key)).revision
        reject_if(expected not in (None, revision), "condition_failed")

    def _get_for_write(self, key: bytes) -> Item:
        """Return a key's item. Reject if an earlier operation changed, deleted or copied it."""
        reject_if(any(change.key == key for change in self.changes), CONFLICT)
        reject_if(any(is_within(key, *claimed) for claimed in self._claimed), CONFLICT)
        return self.keys.get(key, Item(key))

    def _claim(self, start: bytes, end: bytes) -> list[Item]:
        """Reserve a range and return its items. Reject if an earlier operation wrote to it."""
        items = items_within(self.keys, start, end)
        reject_if(any(item.revision == self._revision for item in items), CONFLICT)
        self._claimed.append((start, end))
        return items

    def _set(self, old: Item, value: bytes | None, lease: int) -> None:
        self.keys[old.key] = Item(
            key=old.key,
            value=value,
            revision=self._revision,
            create_revision=old.create_revision or self._revision,
            version=old.version + 1,
            author=self._author,
            timestamp_ms=self._timestamp_ms,
            lease=lease,
        )
        self.changes.append(self.keys[old.key])

    def _remove(self, items: list[Item], lease: int = 0) -> int:
        for item in items:
            del self.keys[item.key]
            tombstone = Item(
                item.key,
                revision=self._revision,
                author=self._author,
                timestamp_ms=self._timestamp_ms,
                lease=lease,
            )
            self.changes.append(tombstone)
        return len(items)

    # -- reads -----------------------------------------------------------------------------------
    def _as_of(self, revision: int) -> dict[bytes, Item]:
        reject_if(revision >= self._revision, "future_revision")
        reject_if(0 < revision < self._compacted, "compacted")
        return self._snapshots[revision] if revision else self.keys

    def _get(self, key: bytes, revision: int) -> Read:
        item = self._as_of(revision).get(key)
        return Read(item and item[1:], len(self.changes))  # A get omits the key.

    def _lock_queue(self, name: bytes, before: int) -> tuple[int, int, int]:
        """Like a compare, this read sees the store as it was before the transaction."""
        items = sorted(self._before.values(), key=lambda item: (item.create_revision, item.key))
        queue = [item for item in items if item.lease and item.key == b"%b/%x" % (name, item.lease)]
        ahead = [item for item in queue if not before or item.create_revision < before]
        return len(queue), queue[0].lease if queue else 0, ahead[-1].lease if ahead else 0

    def _list(
        self,
        start: bytes,
        end: bytes,
        limit: int,
        revision: int,
        keys_only: bool,
        count_only: bool,
        full: bool,
        suffix: bytes,
        suffix_length: int,
    ) -> Read:
        items = items_within(self._as_of(revision), start, end)
        suffixes = (
            re.findall(b"." * suffix_length, suffix, re.DOTALL) if suffix_length else [suffix]
        )
        items = [item for item in items if item.key.endswith(tuple(suffixes))]
        if count_only:
            return ReadPage(((), len(items), False), len(self.changes))
        page = [item._replace(value=None) if keys_only else item for item in items[:limit]]
        # The short form of an item omits author, time and lease.
        rows = tuple(item if full or item.lease else item[:5] for item in page)
        return ReadPage((rows, len(rows), len(items) > limit), len(self.changes))


class Read(NamedTuple):
    """The expected outcome of a read or a `take` inside a transaction.

    Attributes:
        result: What the client receives.
        placeholder: What replicas record instead, because they compute the result only for the
            reply. For a read, it is the number of earlier changes in the transaction.
    """

    result: Any
    placeholder: Any

    def matches(self, actual: Any) -> bool:
        return bool(actual == self.result)


class ReadPage(Read):
    def matches(self, actual: Any) -> bool:
        """Compare a page. A page token is required if more keys exist, and optional otherwise."""
        rows, count, has_more = self.result
        actual_rows, actual_count, token = actual
        return (actual_rows, actual_count) == (rows, count) and (bool(token) or not has_more)


def results_match(result: Any, actual: Any, *, with_reads: bool = True) -> bool:
    """Return whether dkv's result equals the model's.

    Pass `with_reads=False` for a result as replicas record it (see `Read`).
    """
    if isinstance(result, Read):
        return result.matches(actual) if with_reads else actual == result.placeholder
    if isinstance(result, tuple) and isinstance(actual, tuple) and len(result) == len(actual):
        return all(
            results_match(*pair, with_reads=with_reads) for pair in zip(result, actual, strict=True)
        )
    return bool(result == actual)
