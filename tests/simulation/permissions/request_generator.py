"""Draws what a client asks. Most parts are within its rights, so that a single part decides.

Page tokens and cursors are common property: a client uses those of others, and changes them.
"""

from collections.abc import Callable
from random import Random
from typing import Any, TypeVar

import msgpack

from dkv.limits import MAX_SUB_REVISIONS
from dkv.protocol.cursor import read_cursor
from dkv.protocol.ops import named_arguments, operation
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import RawOp
from tests.support.model.generator import KEYS, PREFIXES, ROOT, TxnGenerator
from tests.support.model.interpreter import Item
from tests.support.model.permissions import AccessControlledStore, Identity
from tests.support.outcome import Outcome

T = TypeVar("T")
FAR_FUTURE_S = 2**33  # no certificate of a seed ends
_STEMS = [prefix[:-1] for prefix in PREFIXES]  # neighbours: their ranges have no gap between them
_GRANTED = [b"", ROOT, *_STEMS * 2, *PREFIXES * 3, *KEYS[::3], KEYS[0] + b"/", b"\xff"]
_BOUNDS = [b"", ROOT, *_STEMS, *PREFIXES, *map(end_of_prefix, PREFIXES), *KEYS[::3], b"\xff"]
_READS = (*["get", "list", "read", "watch"] * 3, *["history", "leases"] * 2, "space", "access")
_SIMPLE = ("add", "add", "delete", "delete_range", "grant", "revoke")
_ALONE = (*["put"] * 6, "copy", "copy", "copy", "renew")
_RARE = (("hash",), ("snapshot",), ("compact", None, 0), ("access_require", False))


class RequestGenerator(TxnGenerator):
    def __init__(self, dice: Random, model: AccessControlledStore) -> None:
        super().__init__(dice, model)
        self._store = model
        self._who = Identity("")
        self._pages: dict[str, list[tuple[dict[str, Any], bytes]]] = {}  # by operation

    def writes(self, who: Identity, *, several: bool) -> tuple[RawOp, ...]:
        """Return the writes of one message. `several`: the message has a session."""
        self._who = who
        if self._rng.random() < 0.45:
            return (("txn", self.body(depth=self._rng.choice((1, 2, 3)))),)
        if several and self._rng.random() < 0.4:
            return tuple(map(self._operation, self._rng.choices(_SIMPLE, k=3)))
        return (self._operation(self._rng.choice((*_SIMPLE, *_ALONE))),)

    def reads(self, who: Identity) -> tuple[RawOp, ...]:
        """Return the reads of one message, and rarely what only admins may do."""
        self._who, dice = who, self._rng
        if dice.random() < 0.05 and who.role != "admin":
            return (dice.choice(_RARE),)
        name = dice.choice(_READS)
        level = {} if name == "watch" else {"serializable": self._maybe(True, 0.3)}
        count = dice.randint(1, 4) if name == "get" else 1
        return tuple(operation(name, **self._fields(name) | level) for _ in range(count))

    def change(self, whom: Identity) -> RawOp:
        """Return an admin's operation that changes somebody's rights, or what they apply to."""
        dice = self._rng
        name = whom.name
        had = sorted(self._store.rules.grants.get(name, ()))
        fresh = dice.choice(_GRANTED), dice.random() < 0.7
        serial, key = dice.choice(((0, None), (0, whom.key), (-1, None), (-1, whom.key)))
        weights = {
            ("access_grant", name, *fresh): 10,
            ("access_remove", name, *dice.choice([*had, *had, fresh])): 5,
            ("access_remove", name): 1,
            ("access_forget", name): 1,
            ("access_require", dice.random() < 0.5): 1,
            ("access_revoke", name, whom.serial + serial, FAR_FUTURE_S, key): 2,
            ("compact", None, 4): 1,
            ("put", dice.choice(KEYS), b"1", None, dice.choice([0, *self._store.ttls])): 3,
        }
        return dice.choices([*weights], [*weights.values()])[0]

    def heard(self, op: RawOp, told: Outcome) -> None:
        """Keep the token or cursor of an answer."""
        place = {"list": 2, "history": 1, "watch": 1}.get(op[0])
        if place and told.ok and told.result[place]:
            self._pages.setdefault(op[0], []).append((named_arguments(op), told.result[place]))

    def _fields(self, name: str) -> dict[str, Any]:
        dice, (start, end) = self._rng, self._range()
        limit = dice.choice((1, 2, 100))
        revision = self._revision()
        fields: dict[str, Any]
        match name:
            case "get":
                return {"key": self._item().key, "revision": revision}
            case "read":
                return {"body": self.body(writes=False, depth=dice.choice((1, 2, 3)))}
            case "leases":
                return {"lease": self._maybe(self._lease(exists=True), 0.5)}
            case "space":
                return {"prefix": self._within(lambda: dice.choice(_GRANTED), "can_access_prefix")}
            case "access":
                return {}
            case "history":
                fields = {"key": self._item().key, "limit": limit}
            case "list":
                fields = named_arguments(self._operation("list")) | {"limit": limit}
            case _:
                fields = {"start": start, "end": end, "limit": limit, "wait_ms": 900}
                fields |= {"revision": max(self._store.revision + dice.randint(-6, 8), 0)}
                fields |= {"previous": dice.random() < 0.5}
        return self._continued(name, fields) if name in self._pages else fields

    def _continued(self, name: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Often add a recent token, with the arguments that it belongs to or with others."""
        dice = self._rng
        if dice.random() < 0.5:
            return fields
        earlier, token = dice.choice(self._pages[name][-4:])
        fields = dice.choice((fields, earlier))
        if dice.random() < 0.5:
            token = self._forged(name, token)
        return fields | ({"cursor": token, "revision": 0} if name == "watch" else {"token": token})

    def _forged(self, name: str, token: bytes) -> bytes:
        dice = self._rng
        revision = max(self._store.revision - dice.randrange(6), 1)
        row = revision * MAX_SUB_REVISIONS + dice.randrange(2)
        if name == "watch":
            return read_cursor(token)._replace(version_id=row).pack()
        if name == "history":
            return row.to_bytes(8) + token[8:]
        return bytes(msgpack.packb((revision, dice.choice(KEYS), *msgpack.unpackb(token)[2:])))

    # -- the parts of `TxnGenerator`, with a liking for what is allowed ---------------------------------
    def _within(self, draw: Callable[[], T], rule: str) -> T:
        """Draw a key, prefix or range, mostly until the client may write it, or else read it."""
        drawn = [draw() for _ in range(6 if self._rng.random() < 0.9 else 1)]
        has = getattr(self._store.rules, rule)
        for write in (True, False)[self._rng.random() < 0.2 :]:
            for each in drawn:
                if has(self._who, *(each if isinstance(each, tuple) else (each,)), write):
                    return each
        return drawn[0]

    def _item(self) -> Item:
        key = self._within(lambda: self._rng.choice(KEYS), "can_access_key")
        return self._store.keys.get(key, Item(key))

    def _lease(self, *, exists: bool) -> int:
        owners = self._store.rules.owners
        fitting = [x for x in range(1, 7) if owners.get(x) == (self._who.name if exists else None)]
        return int(self._rng.choice(self._maybe([*owners], 0.25) or fitting or [1]))

    def _copy_prefixes(self) -> list[bytes]:
        target = self._within(lambda: self._rng.choice(PREFIXES), "can_access_prefix")
        others = [prefix for prefix in PREFIXES if prefix != target]
        readable = [x for x in others if self._store.rules.can_access_prefix(self._who, x)]
        return [self._rng.choice(self._maybe(others) or readable or others), target]

    def _range(self) -> tuple[bytes, ...]:
        return self._within(self._any_range, "can_access_range")

    def _any_range(self) -> tuple[bytes, ...]:
        if self._rng.random() < 0.6:
            return super()._range()
        start, end = sorted(self._rng.sample(_BOUNDS, 2))
        return start, b"" if self._rng.random() < 0.2 else end
