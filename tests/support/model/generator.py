"""Generates random transactions over a few keys and leases, so that operations often conflict.

Operands are derived from the reference model's state, so that conditions are often true.
"""

from random import Random
from typing import Any

import msgpack

from dkv._protocol.ops import operation
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.schema import RawOp
from dkv._protocol.txn import RELATIONS, TARGETS
from tests.support.model.interpreter import Item
from tests.support.model.store import ModelStore

ROOT = b"app/txn/"
PREFIXES = [ROOT + name for name in (b"a/", b"b/", b"c/")]
_NAMES = (b"1", b"2", b"3", b"4")
KEYS = [prefix + name for prefix in PREFIXES for name in _NAMES]
_VALUES = (b"", b"text", b"1", b"2", b"7", b"-3", b"40", b"500", b"%d" % (2**63 - 1))
_READS = ("get", "get", "list")
# Repetition adds weight. "add" increments a number, and "copy" copies or moves a prefix.
_STANDALONE_WRITES = (
    *["put"] * 8,
    "add",
    "add",
    "delete",
    "delete",
    "copy",
    "lease_grant",
    "lease_grant",
    "lease_revoke",
)
_TXN_WRITES = (*_STANDALONE_WRITES, "delete_range", "take", "take")
_LEASES = (1, 2, 3)


class TxnGenerator:
    def __init__(self, rng: Random, model: ModelStore) -> None:
        self._rng = rng
        self._model = model

    def single(self) -> RawOp:
        """Return a standalone write operation."""
        return self._operation(self._rng.choice((*_STANDALONE_WRITES, "lease_renew")))

    def body(self, *, writes: bool = True, tag: bytes = b"", depth: int = 1) -> bytes:
        """Return a packed transaction. `tag` makes it unique without changing its effect."""
        rng = self._rng
        names = (*_TXN_WRITES, *_READS, *_READS) if writes else _READS

        def generate_op() -> RawOp:
            if depth < 4 and rng.random() < 0.15:
                return "txn", self.body(writes=writes, depth=depth + 1)
            return self._operation(rng.choice(names))

        compares = [self._compare() for _ in range(rng.choice((0, 1, 1, 2)))]
        compares += [("version", "=", 0, tag)] if tag else []
        branches = [
            [generate_op() for _ in range(rng.randint(depth == 1, 5 - depth))] for _ in range(2)
        ]
        return bytes(msgpack.packb((compares, *branches)))

    def compaction(self) -> RawOp:
        """Return a `compact` that leaves a long history, or else erases it."""
        rng = self._rng
        revision = self._model.revision
        ranges = [self._range() for _ in range(rng.choice((0, 1, 1, 3)))]
        cuts = [(*keys, max(revision - rng.randint(-1, 30), 0)) for keys in ranges]
        # With revision 0, the compacted revision stays as it is.
        target = rng.choice(({"revision": 0}, {"keep": 0}, {"keep": 3}, {"keep": 8}))
        return operation("compact", **target, cuts=self._maybe(msgpack.packb(cuts), 0.8))

    def changes_arguments(self) -> dict[str, Any]:
        """Return the arguments of `changes`, for revisions around the floors."""
        rng = self._rng
        model = self._model
        start, end = self._range()
        near = rng.choice((model.floors.at(start), model.compacted, model.revision - 10))
        after = min(max(near + rng.randint(-2, 3), 0), model.revision)
        flags = {name: rng.random() < 0.3 for name in ("all_versions", "keys_only", "skip_hidden")}
        return flags | {
            "start": start,
            "end": end,
            "after": after,
            "through": rng.choice((model.revision, rng.randint(after, model.revision))),
            "author": self._maybe(self._item().author, 0.3),
        }

    def _compare(self) -> RawOp:
        rng = self._rng
        item = self._item()
        target = rng.choice([*TARGETS])
        highest = {"count": 3, "present": 1}.get(target)
        operand = rng.randint(0, highest) if highest else getattr(item, target)
        keys = self._range() if rng.random() < 0.4 else (item.key,)
        relation = rng.choice(("=", "=", *RELATIONS))
        return target, relation, b"1" if operand is None else operand, *keys

    def _operation(self, name: str) -> RawOp:
        rng = self._rng
        item = self._item()
        # `expected` makes a write conditional on the key's revision. 0 means "absent".
        expected = self._maybe(rng.choice((item.revision, item.revision, 0)))
        match name:
            case "put":
                return operation(name, key=item.key, expected=expected, **self._put_options())
            case "add":
                return name, item.key, rng.choice((None, 5, -2, -(2**63)))
            case "delete":
                return name, item.key, expected
            case "delete_range":
                return name, *self._range()
            case "copy":
                prefix, destination = self._copy_prefixes()
                return name, prefix, self._maybe(ROOT) or destination, rng.random() < 0.5
            case "take":
                return operation(name, **self._take_arguments())
            case "lease_grant":
                return name, self._lease(exists=False), rng.choice((1, 2_500, 3_000))
            case "lease_revoke" | "lease_renew":
                return name, self._lease(exists=True)
            case "get":
                return operation(name, key=item.key, revision=self._revision())
        start, end = self._range()
        flags: dict[str, Any] = {flag: self._maybe(True) for flag in ("keys_only", "count_only")}
        # With `full`, each item includes its author, time and lease.
        flags |= {"full": rng.random() < 0.5, "limit": self._maybe(2)}
        if not flags["count_only"] and rng.random() < 0.3:
            length = rng.randint(1, 3)
            suffixes = [key[-length:] for key in rng.sample(KEYS, rng.choice((1, 1, 3)))]
            flags["suffix"] = b"".join(suffixes)
            flags["suffix_length"] = length if len(suffixes) > 1 else self._maybe(length)
        return operation("list", start=start, end=end, revision=self._revision(), **flags)

    def _put_options(self) -> dict[str, Any]:
        rng = self._rng
        options: dict[str, Any] = {
            flag: self._maybe(True, 0.05) for flag in ("ignore_lease", "ignore_value", "sequential")
        }
        options["lease"] = self._maybe(self._lease(exists=True), 0.3)
        options["suffix"] = b"-s" if options["sequential"] and options["lease"] else None
        is_empty = options["ignore_value"] and rng.random() < 0.9
        return options | {"value": b"" if is_empty else rng.choice(_VALUES)}

    def _take_arguments(self) -> dict[str, Any]:
        rng = self._rng
        prefix, markers = self._copy_prefixes()
        (third,) = set(PREFIXES) - {prefix, markers}
        ttl_ms = self._maybe(rng.choice((1, 2_500)), 0.5)
        return {
            "prefix": prefix,
            "markers": markers,
            "value": rng.choice(_VALUES),
            "lease": self._lease(exists=not ttl_ms),
            "ttl_ms": ttl_ms,
            "limit": rng.choice((None, 2, 5)),
            "start": self._maybe(rng.choice(_NAMES), 0.2),
            "end": self._maybe(rng.choice(_NAMES), 0.2),
            rng.choice(("second_prefix", "notes")): self._maybe(ROOT, 0.05)
            or self._maybe(third, 0.7),
            "not_before_ms": self._maybe(rng.choice((1, 2**62))),
        }

    def _maybe[T](self, value: T, chance: float = 0.1) -> T | None:
        """Return `value` with the given probability, and otherwise None."""
        return value if self._rng.random() < chance else None

    def _item(self) -> Item:
        """Return the current version of a random key."""
        key = self._rng.choice(KEYS)
        return self._model.keys.get(key, Item(key))

    def _copy_prefixes(self) -> list[bytes]:
        """Return the source and destination of a copy."""
        return self._rng.sample(PREFIXES, 2)

    def _range(self) -> tuple[bytes, ...]:
        if self._rng.random() < 0.3:
            return tuple(sorted(self._rng.sample(KEYS, 2)))
        prefix = self._maybe(ROOT) or self._rng.choice(PREFIXES)
        return prefix, end_of_prefix(prefix)

    def _lease(self, *, exists: bool) -> int:
        """Return a lease id that usually does or does not exist, as requested."""
        candidates = [lease for lease in _LEASES if (lease in self._model.ttls) == exists]
        return self._rng.choice(self._maybe(_LEASES) or candidates or _LEASES)

    def _revision(self) -> int | None:
        return self._maybe(max(self._model.revision - self._rng.randint(-1, 8), 0), 0.15)
