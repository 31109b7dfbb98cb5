"""Draws operations from their table, sound and damaged. They have few keys and leases, so that they
meet what earlier ones did."""

from collections import defaultdict
from collections.abc import Callable
from random import Random
from typing import Any

from dkv.limits import INT_MAX
from dkv.packing import pack
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.schema import Argument, RawOp
from dkv.protocol.txn import RELATIONS, TARGETS

KEYS = (b"a", b"a\0", b"a/1", b"a/2", b"b", b"b/1", b"\xff")
CHANGES = ("put", "put", "add", "delete", "delete_range", "copy", "grant", "revoke", "txn")
WRITES = (*CHANGES, "put", "txn", "txn", "renew")


class RandomOperations:
    """`revision` returns the store's. Add to `tokens`, by operation, those that it may get."""

    def __init__(self, dice: Random, revision: Callable[[], int]) -> None:
        self.rng = dice
        self._revision = revision
        self.tokens: dict[str, list[bytes]] = defaultdict(lambda: [b""])

    def op(self, names: tuple[str, ...], depth: int = 0) -> RawOp:
        name = self.rng.choice(names)
        return name, *(self._argument(name, each, depth) for each in OPERATIONS[name].arguments)

    def _argument(self, name: str, argument: Argument, depth: int) -> Any:
        dice = self.rng
        if not argument.required and dice.random() < (0.85 if depth or name == "put" else 0.5):
            return None
        if argument.name == "body":
            return self.maybe_corrupt(self._body(() if name == "read" else CHANGES, depth + 1), 0.1)
        if argument.name in ("token", "cursor"):
            return self.maybe_corrupt(dice.choice(self.tokens[name][-5:]), 0.4)
        if argument.name == "revision" and dice.random() < 0.9:
            return max(self._revision() + dice.randint(-20, 1), 0)
        if argument.type is int:
            return dice.choice((1, 1, 1, 2, 2, 3, argument.minimum, argument.maximum))
        keys = (b"", b"7", b"x", b"%d" % INT_MAX) if argument.name == "value" else KEYS
        values: dict[Any, Any] = {bytes: keys, str: ("puts", "deletes", "x"), bool: (True, False)}
        return dice.choice(values[argument.type])

    def _body(self, changes: tuple[str, ...], depth: int) -> bytes:
        count = self.rng.randrange
        names = (*changes, "get", "list")
        branches = [[self.op(names, depth) for _ in range(count(4))] for _ in range(2)]
        return pack(([self._compare() for _ in range(count(3))], *branches))

    def _compare(self) -> RawOp:
        dice = self.rng
        target = dice.choice([*TARGETS])
        keys = sorted(dice.sample(KEYS, dice.randint(1, 2)))
        return (
            target,
            dice.choice(RELATIONS),
            b"7" if target == "value" else dice.randrange(3),
            *keys,
        )

    def maybe_corrupt(self, sound: bytes, chance: float) -> bytes:
        dice = self.rng
        if dice.random() >= chance:
            return sound
        place = dice.randint(0, len(sound))
        return sound[:place] + dice.randbytes(dice.choice((0, 1, 1, 1, 2))) + sound[place + 1 :]
