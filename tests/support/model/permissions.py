"""A reference model of access control, as docs/access-control.md specifies it.

The permissions of each operation are spelled out here, independently of dkv's declarations.

A grant gives a principal access to a key prefix. "space" reports the disk usage under a prefix.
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
_READER_OPS = (
    *("get", "list", "read_txn", "watch", "history", "lock_queue"),
    *("leases", "space", "hash", "access"),
)
_WRITER_OPS = (
    *("put", "add", "delete", "delete_range", "copy", "txn"),
    *("lease_grant", "lease_renew", "lease_revoke", "open_session"),
)


class Identity(NamedTuple):
    """The holder of a client certificate.

    Identities with the same `key_name` share a key pair. `key_name` defaults to `name`.
    """

    name: str
    role: str = "writer"
    serial: int = 1
    key_name: str = ""

    @property
    def key(self) -> bytes:
        return fake_key(self.key_name or self.name)

    @property
    def certificate(self) -> bytes:
        """The simulated certificate that `tests.support.simulator.intruder.verify` parses."""
        return ":".join(map(str, self)).encode()

    def has_role_for(self, op: tuple[Any, ...]) -> bool:
        if op[0] in _READER_OPS:
            required_role = "reader"
        elif op[0] in _WRITER_OPS:
            required_role = "writer"
        else:
            required_role = "admin"
        return _ROLES.index(self.role) >= _ROLES.index(required_role)


class Rules(NamedTuple):
    """An immutable snapshot of the access rules.

    Attributes:
        required: Whether principals without any grant are denied, instead of unrestricted.
        grants: The (prefix, writable) pairs of each principal.
        revoked: The (principal, highest serial, key) of each revocation. The key may be empty.
        owners: The principal that owns each lease.
    """

    required: bool
    grants: dict[str, frozenset[tuple[bytes, bool]]]
    revoked: frozenset[tuple[str, int, bytes]]
    owners: dict[int, str]

    def is_revoked(self, caller: Identity) -> bool:
        return any(
            (name == caller.name and caller.serial <= serial) or key == caller.key
            for name, serial, key in self.revoked
        )

    def is_restricted(self, caller: Identity) -> bool:
        return caller.role != "admin" and (self.required or caller.name in self.grants)

    def owns(self, caller: Identity, lease: int) -> bool:
        """Return whether the caller may use a lease. Anyone may use an unallocated lease id."""
        return caller.role == "admin" or self.owners.get(lease, caller.name) == caller.name

    def can_access_key(self, caller: Identity, key: bytes, write: bool = False) -> bool:
        grants = self.grants.get(caller.name, ())
        is_granted = any(
            key.startswith(prefix) and (writable or not write) for prefix, writable in grants
        )
        return is_granted or not self.is_restricted(caller)

    def can_access_range(
        self, caller: Identity, start: bytes, end: bytes, write: bool = False
    ) -> bool:
        """Return whether the caller may access every key in a range."""
        # The first key without a grant is either the start of the range or the end of a granted
        # prefix, so only those keys need checking.
        ends = [end_of_prefix(prefix) for prefix, _write in self.grants.get(caller.name, ())]
        keys = [start, *(key for key in ends if key and is_within(key, start, end))]
        return all(self.can_access_key(caller, key, write) for key in keys)

    def can_access_prefix(self, caller: Identity, prefix: bytes, write: bool = False) -> bool:
        return self.can_access_range(caller, prefix, end_of_prefix(prefix), write)

    def allows(self, caller: Identity, op: tuple[Any, ...]) -> bool:
        return (
            caller.has_role_for(op)
            and not self.is_revoked(caller)
            and all(self._check_permissions(caller, op))
        )

    def _check_permissions(self, caller: Identity, op: tuple[Any, ...]) -> Iterator[bool]:
        """Yield the result of each permission check that an operation requires."""
        fields = named_arguments(op)
        match op[0]:
            case "get" | "history":
                yield self.can_access_key(caller, fields["key"])
            case "list" | "watch":
                yield self.can_access_range(caller, fields["start"], fields["end"])
            case "space":
                yield self.can_access_prefix(caller, fields["prefix"])
            case "lock_queue":
                yield self.can_access_prefix(caller, fields["name"] + b"/")
            case "hash":
                yield self.can_access_prefix(caller, b"")
            case "put":
                # A sequential key gets a suffix, so it acts as a prefix.
                can_access = self.can_access_prefix if fields["sequential"] else self.can_access_key
                yield can_access(caller, fields["key"], True)
                yield self.owns(caller, fields["lease"])
            case "add" | "delete":
                yield self.can_access_key(caller, fields["key"], True)
            case "delete_range":
                yield self.can_access_range(caller, fields["start"], fields["end"], True)
            case "copy":
                yield self.can_access_prefix(caller, fields["prefix"], fields["move"])
                yield self.can_access_prefix(caller, fields["to"], True)
            case "lease_grant" | "lease_renew" | "lease_revoke":
                has_write_grant = any(write for _prefix, write in self.grants.get(caller.name, ()))
                yield has_write_grant or not self.is_restricted(caller)
                yield self.owns(caller, fields["lease"])
            case "txn" | "read_txn":
                compares, then, otherwise = msgpack.unpackb(fields["body"], use_list=False)
                for _target, _relation, _operand, *keys in compares:
                    yield (
                        self.can_access_range(caller, *keys)
                        if keys[1:]
                        else self.can_access_key(caller, *keys)
                    )
                for inner in then + otherwise:
                    yield from self._check_permissions(caller, inner)

    def after(self, op: tuple[Any, ...]) -> "Rules":
        """Return the rules that result from an access control operation."""
        fields = named_arguments(op)
        grants = dict(self.grants)
        if op[0] == "access_require":
            return self._replace(required=fields["on"])
        name = fields["name"]
        if op[0] == "access_revoke":
            return self._replace(revoked=self.revoked | {(name, fields["serial"], fields["key"])})
        old_grants = grants.pop(name, None)
        if op[0] == "access_grant":
            grants[name] = (old_grants or frozenset()) | {(fields["prefix"], fields["write"])}
        elif op[0] == "access_remove" and fields["prefix"] is None:
            grants[name] = frozenset()
        elif op[0] == "access_remove" and old_grants is not None:
            grants[name] = old_grants - {(fields["prefix"], fields["write"])}
        return self._replace(grants=grants)


class AccessControlledStore(ModelStore):
    def __init__(self) -> None:
        super().__init__()
        self.rules = Rules(False, {}, frozenset(), {})

    def write_as(self, caller: Identity, op: tuple[Any, ...], entry: Entry) -> Any:
        """Execute a write if the rules allow it. Returns its result, or a `RejectedError`."""
        old_rules = self.rules
        if not old_rules.allows(caller, op):
            return RejectedError("denied")
        if op[0].startswith("access_"):
            self.rules = old_rules.after(op)
            return self.rules != old_rules
        # `ttls` has all existing leases. The write must not move keys of other principals' leases.
        self.foreign_leases = frozenset(
            lease for lease in self.ttls if not old_rules.owns(caller, lease)
        )
        return self.write(op, caller.name, entry)

    def _transact(self, op: tuple[Any, ...], author: str, entry: Entry) -> Any:
        result = super()._transact(op, author, entry)
        owners = {lease: self.rules.owners.get(lease, author) for lease in self.ttls}
        self.rules = self.rules._replace(owners=owners)
        return result
