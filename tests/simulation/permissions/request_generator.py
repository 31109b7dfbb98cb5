"""Generates random requests near the boundary of a client's permissions.

Most parts of a request are permitted, so that a single part determines whether it is denied.
Clients also reuse and tamper with each other's page tokens and watch cursors.

`ROOT` is the common prefix of all test keys. `_maybe(value, p)` returns the value with probability
p, and otherwise None.
"""

from collections.abc import Callable
from random import Random
from typing import Any

import msgpack

from dkv._limits import MAX_SUB_REVISIONS
from dkv._protocol.cursor import read_cursor
from dkv._protocol.ops import named_arguments, operation
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.schema import RawOp
from tests.support.model.generator import KEYS, PREFIXES, ROOT, TxnGenerator
from tests.support.model.interpreter import Item
from tests.support.model.permissions import AccessControlledStore, Identity
from tests.support.protocol.access import grant_op
from tests.support.protocol.outcome import Outcome

FAR_FUTURE_S = 2**33  # A certificate expiry time that no simulation reaches.
# Without their trailing slash, the prefixes cover adjacent key ranges.
_STEMS = [prefix[:-1] for prefix in PREFIXES]
_GRANT_PREFIXES = [b"", ROOT, *_STEMS * 2, *PREFIXES * 3, *KEYS[::3], KEYS[0] + b"/", b"\xff"]
_RANGE_BOUNDS = [b"", ROOT, *_STEMS, *PREFIXES, *map(end_of_prefix, PREFIXES), *KEYS[::3], b"\xff"]
_READS = (
    *["get", "list", "read_txn", "watch", "changes"] * 3,
    *["history", "leases"] * 2,
    *("space", "access", "history_start"),
)
_BATCHABLE_WRITES = ("add", "add", "delete", "delete_range", "lease_grant", "lease_revoke")
_SINGLE_WRITES = (*["put"] * 6, "copy", "copy", "copy", "lease_renew")
_PRIVILEGED_OPS = (("hash",), ("snapshot",), ("compact", None, 0), ("access_role_add", "x"))
SHARED_ROLES = ("team", "app")


class RequestGenerator(TxnGenerator):
    """Generates requests based on the current state of the model."""

    def __init__(self, rng: Random, model: AccessControlledStore) -> None:
        super().__init__(rng, model)
        self._store = model
        self._identity = Identity("")
        # For each operation name, the arguments and the returned token of earlier requests.
        self._tokens: dict[str, list[tuple[dict[str, Any], bytes]]] = {}

    def generate_writes(self, identity: Identity, *, in_session: bool) -> tuple[RawOp, ...]:
        """Return the writes of one message. Only a message in a session gets more than one."""
        self._identity = identity
        if self._rng.random() < 0.45:
            return (("txn", self.body(depth=self._rng.choice((1, 2, 3)))),)
        if in_session and self._rng.random() < 0.4:
            return tuple(map(self._operation, self._rng.choices(_BATCHABLE_WRITES, k=3)))
        return (self._operation(self._rng.choice((*_BATCHABLE_WRITES, *_SINGLE_WRITES))),)

    def generate_reads(self, identity: Identity) -> tuple[RawOp, ...]:
        """Return the reads of one message or, rarely, a privileged operation."""
        self._identity = identity
        rng = self._rng
        if rng.random() < 0.05 and not self._store.rules.is_admin(identity):
            return (rng.choice(_PRIVILEGED_OPS),)
        name = rng.choice(_READS)
        consistency = {} if name == "watch" else {"serializable": self._maybe(True, 0.3)}
        count = rng.randint(1, 4) if name == "get" else 1
        return tuple(
            operation(name, **self._generate_fields(name) | consistency) for _ in range(count)
        )

    def generate_admin_op(self, identity: Identity) -> RawOp:
        """Return an admin operation that changes a client's permissions or the data they cover."""
        rng = self._rng
        name = identity.name
        rules = self._store.rules
        own_role = rng.choice(sorted(rules.users.get(name, ())) or SHARED_ROLES)
        start, end, _write = rng.choice(
            sorted(rules.roles.get(own_role, ())) or [(b"", b"", False)]
        )
        shared_role = rng.choice(SHARED_ROLES)
        key = rng.choice(KEYS)
        key_range = rng.choice((self._any_range(), (key, key + b"\0")))
        write = rng.random() < 0.7
        # A revocation covers certificates up to a serial number, and optionally a public key.
        serial_offset, public_key = rng.choice(
            ((0, None), (0, identity.key), (-1, None), (-1, identity.key))
        )
        weights = {
            grant_op(name, rng.choice(_GRANT_PREFIXES), write): 8,
            ("access_role_grant", shared_role, *key_range, write): 3,
            ("access_role_grant", own_role, start, end, False, rng.random() < 0.5): 2,
            ("access_role_remove", own_role, start, end): 4,
            ("access_role_add", shared_role): 1,
            ("access_role_delete", own_role): 1,
            ("access_assign", name, shared_role): 2,
            ("access_assign", name, rng.choice(("reader", "writer", "backup", "admin", "@web"))): 2,
            ("access_unassign", name, own_role): 2,
            (rng.choice(("access_user_add", "access_user_delete")), name): 1,
            ("access_reset",): 0.2,
            ("access_revoke", name, identity.serial + serial_offset, FAR_FUTURE_S, public_key): 2,
            self.compaction(): 3,
            ("put", rng.choice(KEYS), b"1", None, rng.choice([0, *self._store.ttls])): 3,
        }
        return rng.choices([*weights], [*weights.values()])[0]

    def record_response(self, op: RawOp, outcome: Outcome) -> None:
        """Save the page token or cursor of a response for later requests."""
        token_index = {"list": 2, "history": 1, "watch": 1}.get(op[0])
        if token_index and outcome.ok and outcome.result[token_index]:
            self._tokens.setdefault(op[0], []).append(
                (named_arguments(op), outcome.result[token_index])
            )

    def _generate_fields(self, name: str) -> dict[str, Any]:
        """Return random arguments for the read operation `name`."""
        rng = self._rng
        start, end = self._range()
        limit = rng.choice((1, 2, 100))
        revision = self._revision()
        fields: dict[str, Any]
        match name:
            case "get":
                return {"key": self._item().key, "revision": revision}
            case "read_txn":
                return {"body": self.body(writes=False, depth=rng.choice((1, 2, 3)))}
            case "leases":
                return {"lease": self._maybe(self._lease(exists=True), 0.5)}
            case "space":
                return {
                    "prefix": self._prefer_permitted(
                        lambda: rng.choice(_GRANT_PREFIXES), "can_access_prefix"
                    )
                }
            case "access":
                return {}
            case "changes":
                fields = self.changes_arguments()
                return fields | {"token": self._maybe(self._forge_changes_token(), 0.3)}
            case "history_start":
                timestamp_ms = self._maybe(self._item().timestamp_ms, 0.7)
                return {"start": start, "end": end, "timestamp_ms": timestamp_ms}
            case "history":
                fields = {"key": self._item().key, "limit": limit}
            case "list":
                fields = named_arguments(self._operation("list")) | {"limit": limit}
            case _:
                fields = {"start": start, "end": end, "limit": limit, "wait_ms": 900}
                fields |= {"revision": max(self._store.revision + rng.randint(-6, 8), 0)}
                fields |= {"prev_kv": rng.random() < 0.5}
        return self._maybe_add_token(name, fields) if name in self._tokens else fields

    def _maybe_add_token(self, name: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Add a recent token half of the time, with either its original arguments or `fields`."""
        rng = self._rng
        if rng.random() < 0.5:
            return fields
        original_fields, token = rng.choice(self._tokens[name][-4:])
        fields = rng.choice((fields, original_fields))
        if rng.random() < 0.5:
            token = self._forge_token(name, token)
        return fields | ({"cursor": token, "revision": 0} if name == "watch" else {"token": token})

    def _forge_token(self, name: str, token: bytes) -> bytes:
        """Return the token with its position changed to a random recent version or key."""
        rng = self._rng
        revision = max(self._store.revision - rng.randrange(6), 1)
        version_id = revision * MAX_SUB_REVISIONS + rng.randrange(2)
        if name == "watch":
            return read_cursor(token)._replace(version_id=version_id).pack()
        if name == "history":
            return version_id.to_bytes(8) + token[8:]
        return bytes(msgpack.packb((revision, rng.choice(KEYS), *msgpack.unpackb(token)[2:])))

    def _forge_changes_token(self) -> bytes | None:
        """Return a token for any key and recent version, with the nonce of a token of `history`."""
        if "history" not in self._tokens:
            return None
        rng = self._rng
        _fields, token = self._tokens["history"][0]
        version_id = max(self._store.revision - rng.randrange(12), 1) * MAX_SUB_REVISIONS
        return bytes(msgpack.packb((self._item().key, token[8:], version_id, rng.random() < 0.5)))

    # -- Overrides of `TxnGenerator` that prefer permitted keys ------------------------------------
    def _prefer_permitted[T](self, generate: Callable[[], T], rule: str) -> T:
        """Generate a key, prefix or range, preferring a writable one, then a readable one.

        `rule` names the method of `Rules` that checks the generated value.
        """
        candidates = [generate() for _ in range(6 if self._rng.random() < 0.9 else 1)]
        is_permitted = getattr(self._store.rules, rule)
        write_modes = (False,) if self._rng.random() < 0.2 else (True, False)
        for write in write_modes:
            for candidate in candidates:
                if is_permitted(
                    self._identity,
                    *(candidate if isinstance(candidate, tuple) else (candidate,)),
                    write,
                ):
                    return candidate
        return candidates[0]

    def _item(self) -> Item:
        key = self._prefer_permitted(lambda: self._rng.choice(KEYS), "can_access_key")
        return self._store.keys.get(key, Item(key))

    def _lease(self, *, exists: bool) -> int:
        owners = self._store.rules.owners
        candidates = [
            lease
            for lease in range(1, 7)
            if owners.get(lease) == (self._identity.name if exists else None)
        ]
        return int(self._rng.choice(self._maybe([*owners], 0.25) or candidates or [1]))

    def _copy_prefixes(self) -> list[bytes]:
        target = self._prefer_permitted(lambda: self._rng.choice(PREFIXES), "can_access_prefix")
        others = [prefix for prefix in PREFIXES if prefix != target]
        readable = [
            prefix
            for prefix in others
            if self._store.rules.can_access_prefix(self._identity, prefix)
        ]
        return [self._rng.choice(self._maybe(others) or readable or others), target]

    def _range(self) -> tuple[bytes, ...]:
        return self._prefer_permitted(self._any_range, "can_access_range")

    def _any_range(self) -> tuple[bytes, ...]:
        if self._rng.random() < 0.6:
            return super()._range()
        start, end = sorted(self._rng.sample(_RANGE_BOUNDS, 2))
        return start, b"" if self._rng.random() < 0.2 else end
