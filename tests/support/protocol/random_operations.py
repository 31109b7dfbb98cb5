"""Generates valid and corrupt operations from the protocol's schema, for fuzzing.

The operations use only a few keys and leases, so that they interact with each other.
"""

from collections import defaultdict
from collections.abc import Callable
from random import Random
from typing import Any

from dkv._limits import INT_MAX
from dkv._packing import pack
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import Argument, RawOp
from dkv._protocol.txn import RELATIONS, TARGETS

KEYS = (b"a", b"a\0", b"a/1", b"a/2", b"b", b"b/1", b"\xff")
# The writes that a transaction may contain. Repeated names are chosen more often. "add" increments
# a counter.
CHANGES = (
    "put",
    "put",
    "add",
    "delete",
    "delete_range",
    "copy",
    "take",
    "lease_grant",
    "lease_revoke",
    "txn",
)
WRITES = (*CHANGES, "put", "txn", "txn", "lease_renew")


class RandomOperations:
    """A generator of random operations.

    `revision` must return the store's current revision. Callers add the page tokens and watch
    cursors that they receive to `tokens`, by operation name, so that later operations can use them.
    """

    def __init__(self, rng: Random, revision: Callable[[], int]) -> None:
        self.rng = rng
        self._revision = revision
        self.tokens: dict[str, list[bytes]] = defaultdict(lambda: [b""])

    def op(self, names: tuple[str, ...], depth: int = 0) -> RawOp:
        """Return one of the named operations with random arguments."""
        name = self.rng.choice(names)
        return name, *(
            self._argument(name, argument, depth) for argument in OPERATIONS[name].arguments
        )

    def _argument(self, name: str, argument: Argument, depth: int) -> Any:
        rng = self.rng
        if name == "take" and argument.name == "ttl_ms":
            return rng.choice((None, 1, 1, argument.maximum))
        if not argument.required and rng.random() < (0.85 if depth or name == "put" else 0.5):
            return None
        # "txn" and "read_txn" have a body.
        if argument.name == "body":
            return self.maybe_corrupt(
                self._body(() if name == "read_txn" else CHANGES, depth + 1), 0.1
            )
        if argument.name in ("token", "cursor"):
            return self.maybe_corrupt(rng.choice(self.tokens[name][-5:]), 0.4)
        if argument.name == "revision" and rng.random() < 0.9:
            return max(self._revision() + rng.randint(-20, 1), 0)
        if name == "take" and argument.name in ("prefix", "markers") and rng.random() < 0.8:
            return b"a" if argument.name == "prefix" else b"b"
        if argument.type is int:
            return rng.choice((1, 1, 1, 2, 2, 3, argument.minimum, argument.maximum))
        keys = (b"", b"7", b"x", b"%d" % INT_MAX) if argument.name == "value" else KEYS
        values: dict[Any, Any] = {bytes: keys, str: ("puts", "deletes", "x"), bool: (True, False)}
        return rng.choice(values[argument.type])

    def _body(self, changes: tuple[str, ...], depth: int) -> bytes:
        """Return a packed transaction whose branches have reads and the writes in `changes`."""
        names = (*changes, "get", "list", "lock_queue")
        branches = [[self.op(names, depth) for _ in range(self.rng.randrange(4))] for _ in range(2)]
        return pack(([self._compare() for _ in range(self.rng.randrange(3))], *branches))

    def _compare(self) -> RawOp:
        rng = self.rng
        # As in etcd's Compare, the target is the field to compare. The relation is the operator.
        target = rng.choice([*TARGETS])
        keys = sorted(rng.sample(KEYS, rng.randint(1, 2)))
        return (
            target,
            rng.choice([*RELATIONS]),
            b"7" if TARGETS[target].operand_type is bytes else rng.randrange(3),
            *keys,
        )

    def maybe_corrupt(self, data: bytes, chance: float) -> bytes:
        """With probability `chance`, replace one byte by up to two random bytes."""
        rng = self.rng
        if rng.random() >= chance:
            return data
        offset = rng.randint(0, len(data))
        return data[:offset] + rng.randbytes(rng.choice((0, 1, 1, 1, 2))) + data[offset + 1 :]
