"""The rules of access, as docs/security.md says them, and a store that obeys them.

Nothing here reads what the table of operations declares: each operation is written out by hand.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgpack

from dkv.messages.entries import Entry
from dkv.protocol.ops import named_arguments
from dkv.protocol.ranges import end_of_prefix
from tests.support.model.interpreter import RejectedError, is_within
from tests.support.model.store import ModelStore
from tests.support.simulator.admin import fake_key

_ROLES = ("reader", "writer", "admin")
_OF_READERS = ("get", "list", "read", "watch", "history", "leases", "space", "hash", "access")
_OF_WRITERS = (
    *("put", "add", "delete", "delete_range", "copy", "txn"),
    *("grant", "renew", "revoke", "open_session"),
)


class Identity(NamedTuple):
    """The holder of a certificate. Persons with the same `key_name` have the same key; without one,
    the key is the name's first."""

    name: str
    role: str = "writer"
    serial: int = 1
    key_name: str = ""

    @property
    def key(self) -> bytes:
        return fake_key(self.key_name or self.name)

    @property
    def certificate(self) -> bytes:
        """The text that `tests.support.simulator.intruder.verify` reads."""
        return ":".join(map(str, self)).encode()

    def has_role_for(self, op: tuple[Any, ...]) -> bool:
        needed = 0 if op[0] in _OF_READERS else 1 if op[0] in _OF_WRITERS else 2
        return _ROLES.index(self.role) >= needed


class Rules(NamedTuple):
    """Who may do what, at one moment. Nobody changes the dictionaries."""

    required: bool
    grants: dict[str, frozenset[tuple[bytes, bool]]]  # name → prefix, and whether it may write
    revoked: frozenset[tuple[str, int, bytes]]  # name, serial, key or nothing
    owners: dict[int, str]  # by lease

    def is_revoked(self, who: Identity) -> bool:
        return any(
            (name == who.name and who.serial <= serial) or key == who.key
            for name, serial, key in self.revoked
        )

    def is_restricted(self, who: Identity) -> bool:
        return who.role != "admin" and (self.required or who.name in self.grants)

    def owns(self, who: Identity, lease: int) -> bool:
        """A lease that does not exist is anybody's."""
        return who.role == "admin" or self.owners.get(lease, who.name) == who.name

    def can_access_key(self, who: Identity, key: bytes, write: bool = False) -> bool:
        grants = self.grants.get(who.name, ())
        fits = any(key.startswith(prefix) and (may or not write) for prefix, may in grants)
        return fits or not self.is_restricted(who)

    def can_access_range(
        self, who: Identity, start: bytes, end: bytes, write: bool = False
    ) -> bool:
        """If a range has a key without a grant, the first one is its start or a prefix's end."""
        ends = [end_of_prefix(prefix) for prefix, _write in self.grants.get(who.name, ())]
        keys = [start, *(key for key in ends if key and is_within(key, start, end))]
        return all(self.can_access_key(who, key, write) for key in keys)

    def can_access_prefix(self, who: Identity, prefix: bytes, write: bool = False) -> bool:
        return self.can_access_range(who, prefix, end_of_prefix(prefix), write)

    def allows(self, who: Identity, op: tuple[Any, ...]) -> bool:
        return who.has_role_for(op) and not self.is_revoked(who) and all(self._needs(who, op))

    def _needs(self, who: Identity, op: tuple[Any, ...]) -> Iterator[bool]:
        fields = named_arguments(op)
        match op[0]:
            case "get" | "history":
                yield self.can_access_key(who, fields["key"])
            case "list" | "watch":
                yield self.can_access_range(who, fields["start"], fields["end"])
            case "space":
                yield self.can_access_prefix(who, fields["prefix"])
            case "hash":
                yield self.can_access_prefix(who, b"")
            case "put":
                has = self.can_access_prefix if fields["stamp"] else self.can_access_key
                yield has(who, fields["key"], True)
                yield self.owns(who, fields["lease"])
            case "add" | "delete":
                yield self.can_access_key(who, fields["key"], True)
            case "delete_range":
                yield self.can_access_range(who, fields["start"], fields["end"], True)
            case "copy":
                yield self.can_access_prefix(who, fields["prefix"], fields["move"])
                yield self.can_access_prefix(who, fields["to"], True)
            case "grant" | "renew" | "revoke":
                writes = any(write for _prefix, write in self.grants.get(who.name, ()))
                yield writes or not self.is_restricted(who)
                yield self.owns(who, fields["lease"])
            case "txn" | "read":
                compares, then, otherwise = msgpack.unpackb(fields["body"], use_list=False)
                for _target, _relation, _operand, *keys in compares:
                    yield (
                        self.can_access_range(who, *keys)
                        if keys[1:]
                        else self.can_access_key(who, *keys)
                    )
                for inner in then + otherwise:
                    yield from self._needs(who, inner)

    def after(self, op: tuple[Any, ...]) -> "Rules":
        """Return the rules after an admin's operation."""
        fields = named_arguments(op)
        grants = dict(self.grants)
        if op[0] == "access_require":
            return self._replace(required=fields["on"])
        name = fields["name"]
        if op[0] == "access_revoke":
            return self._replace(revoked=self.revoked | {(name, fields["serial"], fields["key"])})
        had = grants.pop(name, None)
        if op[0] == "access_grant":
            grants[name] = (had or frozenset()) | {(fields["prefix"], fields["write"])}
        elif op[0] == "access_remove" and fields["prefix"] is None:
            grants[name] = frozenset()
        elif op[0] == "access_remove" and had is not None:
            grants[name] = had - {(fields["prefix"], fields["write"])}
        return self._replace(grants=grants)


class AccessControlledStore(ModelStore):
    def __init__(self) -> None:
        super().__init__()
        self.rules = Rules(False, {}, frozenset(), {})

    def write_as(self, who: Identity, op: tuple[Any, ...], entry: Entry) -> Any:
        """Execute a write if the rules allow it. Returns its result, or a `RejectedError`."""
        before = self.rules
        if not before.allows(who, op):
            return RejectedError("denied")
        if op[0].startswith("access_"):
            self.rules = before.after(op)
            return self.rules != before
        self.foreign_leases = frozenset(lease for lease in self.ttls if not before.owns(who, lease))
        return self.write(op, who.name, entry)

    def _transact(self, op: tuple[Any, ...], author: str, entry: Entry) -> Any:
        result = super()._transact(op, author, entry)
        owners = {lease: self.rules.owners.get(lease, author) for lease in self.ttls}
        self.rules = self.rules._replace(owners=owners)
        return result
