"""Executes a transaction as the protocol describes it: one operation after the other, on a copy.

Each operation and each read sees what those before it did. Compares and `expected` see the store as
it was before the transaction. The limits of sizes are not modelled.
"""

import re
from typing import Any, NamedTuple

import msgpack

from dkv.protocol.ops import named_arguments

CONFLICT = "conflict"  # any refusal is right: dkv may notice another mistake first


class Item(NamedTuple):
    """A version of a key, with its fields in the order of the protocol."""

    key: bytes
    value: bytes | None = None
    revision: int = 0
    created: int = 0
    version: int = 0
    author: str = ""
    wall: int = 0
    lease: int = 0


class RejectedError(Exception):
    """`at` is the place of the refused operation in the outermost branch."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code
        self.at = None

    def matches(self, code: str, at: int | None) -> bool:
        return self.code == CONFLICT or (code == self.code and at in (None, self.at))


def reject_if(is_wrong: object, code: str) -> None:
    if is_wrong:
        raise RejectedError(code)


def is_within(key: bytes, start: bytes, end: bytes) -> bool:
    return start <= key and (not end or key < end)


def items_within(keys: dict[bytes, Item], start: bytes, end: bytes) -> list[Item]:
    return sorted(item for key, item in keys.items() if is_within(key, start, end))


class Interpreter:
    """`past` has the keys as of each revision; the last are those before the transaction. `ttls`
    has the leases, of which those in `foreign` belong to others. Afterwards `keys`, `ttls` and
    `changes` say what the transaction has done."""

    def __init__(
        self,
        past: list[dict[bytes, Item]],
        compacted: int,
        ttls: dict[int, int],
        author: str = "",
        wall: int = 0,
        foreign: frozenset[int] = frozenset(),
    ) -> None:
        self._foreign = foreign
        self._past = past
        self._compacted = compacted
        self._signature = (author, wall)
        self._before = past[-1]
        self._revision = len(past)
        self.keys = dict(self._before)
        self.ttls = dict(ttls)
        self.changes: list[Item] = []
        self._claimed: list[tuple[bytes, bytes]] = []  # ranges that were deleted or copied
        self._revoked: list[int] = []

    def execute(self, op: tuple[Any, ...]) -> Any:
        """Return the result of an operation, or raise `RejectedError`."""
        return getattr(self, f"_{op[0]}")(**named_arguments(op))

    def _txn(self, body: bytes) -> tuple[bool, tuple[Any, ...]]:
        compares, then, otherwise = msgpack.unpackb(body, use_list=False)
        succeeded = all(self._holds(*compare) for compare in compares)
        results = []
        for place, op in enumerate(then if succeeded else otherwise):
            try:
                results.append(self.execute(op))
            except RejectedError as refused:
                refused.at = place
                raise
        return succeeded, tuple(results)

    def _holds(
        self, target: str, relation: str, operand: Any, start: bytes, end: bytes | None = None
    ) -> bool:
        items = items_within(self._before, start, start + b"\0" if end is None else end)
        if target == "count":
            found = [len(items)]
        else:
            found = [getattr(item, target) for item in items or [Item(start)]]
        return None not in found and all(
            {"=": x == operand, "!=": x != operand, "<": x < operand, ">": x > operand}[relation]
            for x in found
        )

    # -- writes ----------------------------------------------------------------------------------
    def _put(
        self, key: bytes, value: bytes, expected: int | None, lease: int, **flags: bool
    ) -> int:
        keep_lease = flags["keep_lease"]
        keep_value = flags["keep_value"]
        reject_if((keep_lease and lease) or (keep_value and value), "invalid")
        if flags["stamp"]:
            key += f"{self._revision:016x}-{len(self.changes):03x}".encode()
        old = self._writable(key)
        reject_if(lease in self._revoked, CONFLICT)
        self._expect(key, expected)
        reject_if((keep_lease or keep_value) and not old.version, "condition_failed")
        reject_if(lease and lease not in self.ttls, "no_such_lease")
        self._set(old, old.value if keep_value else value, old.lease if keep_lease else lease)
        return 1

    def _add(self, key: bytes, by: int) -> int:
        old = self._writable(key)
        text = b"0" if old.value is None else old.value
        reject_if(not re.fullmatch(rb"-?\d+", text), "condition_failed")
        total = int(text) + by
        reject_if(total not in range(-(2**63), 2**63), "condition_failed")
        self._set(old, str(total).encode(), old.lease)
        return total

    def _delete(self, key: bytes, expected: int | None) -> int:
        self._expect(key, expected)
        return self._delete_range(key, key + b"\0")

    def _delete_range(self, start: bytes, end: bytes, **_limit: int) -> int:
        return self._remove(self._claim(start, end))

    def _copy(self, prefix: bytes, to: bytes, move: bool) -> int:
        reject_if(prefix.startswith(to) or to.startswith(prefix), "invalid")
        items = self._claim(prefix, prefix + b"\xff")  # no key of the tests has this byte
        for item in items:
            reject_if(move and item.lease in self._foreign, "denied")
            target = self._writable(to + item.key.removeprefix(prefix))
            self._set(target, item.value, item.lease if move else 0)
            self._remove([item] if move else [])
        return len(items)

    def _grant(self, lease: int, ttl_ms: int) -> int:
        reject_if(lease in self.ttls or lease in self._revoked, "lease_exists")
        self.ttls[lease] = max(ttl_ms, 2_000)
        return self.ttls[lease]

    def _revoke(self, lease: int) -> int:
        reject_if(lease not in self.ttls, "no_such_lease")
        del self.ttls[lease]
        self._revoked.append(lease)
        for item in (*self._before.values(), *self.keys.values()):
            if item.lease == lease:
                self._claim(item.key, item.key + b"\0")
        return self._remove(sorted(x for x in self.keys.values() if x.lease == lease), lease)

    def _expect(self, key: bytes, expected: int | None) -> None:
        at = self._before.get(key, Item(key)).revision
        reject_if(expected not in (None, at), "condition_failed")

    def _writable(self, key: bytes) -> Item:
        """Return a key as it is, unless an earlier operation has changed, deleted or copied it."""
        reject_if(any(change.key == key for change in self.changes), CONFLICT)
        reject_if(any(is_within(key, *claimed) for claimed in self._claimed), CONFLICT)
        return self.keys.get(key, Item(key))

    def _claim(self, start: bytes, end: bytes) -> list[Item]:
        """Return the keys of a range, unless an earlier operation has written one of them."""
        items = items_within(self.keys, start, end)
        reject_if(any(item.revision == self._revision for item in items), CONFLICT)
        self._claimed.append((start, end))
        return items

    def _set(self, old: Item, value: bytes | None, lease: int) -> None:
        numbers = self._revision, old.created or self._revision, old.version + 1
        self.keys[old.key] = Item(old.key, value, *numbers, *self._signature, lease)
        self.changes.append(self.keys[old.key])

    def _remove(self, items: list[Item], lease: int = 0) -> int:
        for item in items:
            del self.keys[item.key]
            self.changes.append(Item(item.key, None, self._revision, 0, 0, *self._signature, lease))
        return len(items)

    # -- reads -----------------------------------------------------------------------------------
    def _as_of(self, revision: int) -> dict[bytes, Item]:
        reject_if(revision >= self._revision, "future_revision")
        reject_if(0 < revision < self._compacted, "compacted")
        return self._past[revision] if revision else self.keys

    def _get(self, key: bytes, revision: int, **_level: bool) -> "Read":
        item = self._as_of(revision).get(key)
        return Read(item and item[1:], len(self.changes))

    def _list(self, start: bytes, end: bytes, limit: int, revision: int, **flags: Any) -> "Read":
        items = items_within(self._as_of(revision), start, end)
        if flags["count_only"]:
            return ReadPage(((), len(items), False), len(self.changes))
        shown = [x._replace(value=None) if flags["keys_only"] else x for x in items[:limit]]
        rows = tuple(item if flags["full"] or item.lease else item[:5] for item in shown)
        return ReadPage((rows, len(rows), len(items) > limit), len(self.changes))


class Read(NamedTuple):
    """What a client gets, and what replicas record instead: the number of changes before it."""

    found: Any
    changes_before: int

    def is_told_by(self, told: Any) -> bool:
        return bool(told == self.found)


class ReadPage(Read):
    def is_told_by(self, told: Any) -> bool:
        """A token is needed if there are more keys. It may also lead to an empty page."""
        return told[:2] == self.found[:2] and bool(told[2]) >= self.found[2]


def results_match(result: Any, told: Any, *, with_reads: bool = True) -> bool:
    """Return whether dkv has told the model's result."""
    if isinstance(result, Read):
        return result.is_told_by(told) if with_reads else told == result.changes_before
    if isinstance(result, tuple) and isinstance(told, tuple) and len(result) == len(told):
        return all(
            results_match(*pair, with_reads=with_reads) for pair in zip(result, told, strict=True)
        )
    return bool(result == told)
