"""A reference model of access control, as docs/access-control.md specifies it.

The permissions of each operation are spelled out here, independently of dkv's declarations.

"space" reports the disk usage under a prefix.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgpack

from dkv._protocol.ops import named_arguments
from dkv._protocol.ranges import end_of_prefix
from dkv_actors.core.messages.entries import Entry
from tests.support.model.interpreter import RejectedError, is_within
from tests.support.model.store import ModelStore
from tests.support.simulator.admin import fake_key

Permission = tuple[bytes, bytes, bool]  # The start, the end, and whether the range is writable.

_BUILT_IN: dict[str, frozenset[Permission]] = {
    "reader": frozenset({(b"", b"", False)}),
    "writer": frozenset({(b"", b"", True)}),
    "backup": frozenset(),
    "admin": frozenset({(b"", b"", True)}),
}
_OPEN_OPS = (
    *("get", "list", "read_txn", "watch", "watch_cancel", "history", "lock_queue"),
    *("changes", "history_start"),
    *("leases", "space", "hash", "access", "members", "member_list", "status", "authenticate"),
    "witness",
)
_WRITER_OPS = (
    *("put", "add", "delete", "delete_range", "copy", "take", "txn"),
    *("lease_grant", "lease_renew", "lease_revoke", "open_session", "keep_alive", "close_session"),
)


class Identity(NamedTuple):
    """The holder of a client certificate, which may carry a built-in role.

    Identities with the same `key_name` share a key pair. `key_name` defaults to `name`.
    """

    name: str
    role: str = ""
    serial: int = 1
    key_name: str = ""

    @property
    def key(self) -> bytes:
        return fake_key(self.key_name or self.name)

    @property
    def certificate(self) -> bytes:
        """The simulated certificate that `tests.support.simulator.intruder.verify` parses."""
        return ":".join(map(str, self)).encode()


class Rules(NamedTuple):
    """An immutable snapshot of the access rules, and of the leases on which they depend.

    Attributes:
        users: The roles of each user.
        roles: The permissions of each role that is not built in.
        revoked: The (user, highest serial, key) of each revocation. The key may be empty.
        auth_enabled: Whether the user root is protected.
        owners: The creator of each lease, or "" if that was anonymous.
        lease_keys: The keys of each lease.
    """

    users: Mapping[str, frozenset[str]] = {}
    roles: Mapping[str, frozenset[Permission]] = {}
    revoked: frozenset[tuple[str, int, bytes]] = frozenset()
    auth_enabled: bool = False
    owners: Mapping[int, str] = {}
    lease_keys: Mapping[int, frozenset[bytes]] = {}

    def is_revoked(self, caller: Identity) -> bool:
        return any(
            (name == caller.name and caller.serial <= serial) or key == caller.key
            for name, serial, key in self.revoked
        )

    def roles_of(self, caller: Identity) -> set[str]:
        return {caller.role, *self.users.get(caller.name, ())} - {""}

    def permissions_of(self, caller: Identity) -> set[Permission]:
        roles = {**self.roles, **_BUILT_IN}
        return {permission for role in self.roles_of(caller) for permission in roles[role]}

    def is_admin(self, caller: Identity) -> bool:
        return "admin" in self.roles_of(caller)

    def may_write(self, caller: Identity) -> bool:
        return any(write for _start, _end, write in self.permissions_of(caller))

    def has_role_for(self, caller: Identity, op: tuple[Any, ...]) -> bool:
        """Return whether the caller may use this kind of operation at all."""
        if op[0] in _WRITER_OPS:
            return self.may_write(caller)
        is_backup = op[0] == "snapshot" and "backup" in self.roles_of(caller)
        return op[0] in _OPEN_OPS or is_backup or self.is_admin(caller)

    def may_use_lease(self, caller: Identity, lease: int) -> bool:
        """Return whether the caller may use a lease. Any writer may use an unallocated id."""
        if keys := self.lease_keys.get(lease):
            return all(self.can_access_key(caller, key, True) for key in keys)
        is_own = self.owners.get(lease, "") in ("", caller.name)
        return self.is_admin(caller) or (is_own and self.may_write(caller))

    def lists_lease(self, caller: Identity, lease: int) -> bool:
        """Return whether the caller sees a lease in the list of all leases."""
        owner = self.owners[lease]
        is_own = owner == caller.name if owner else self.may_use_lease(caller, lease)
        return (is_own and self.may_write(caller)) or self.can_access_prefix(caller, b"")

    def can_access_key(self, caller: Identity, key: bytes, write: bool = False) -> bool:
        # The lowest key is a zero byte.
        return any(
            is_within(key or b"\0", start, end) and (writable or not write)
            for start, end, writable in self.permissions_of(caller)
        )

    def can_access_range(
        self, caller: Identity, start: bytes, end: bytes, write: bool = False
    ) -> bool:
        """Return whether the caller may access every key in a range."""
        # The first forbidden key is either the start of the range or the end of a permission, so
        # only those keys need checking.
        ends = [bound for _start, bound, _write in self.permissions_of(caller)]
        keys = [start, *(key for key in ends if key and is_within(key, start, end))]
        return all(self.can_access_key(caller, key, write) for key in keys)

    def can_access_prefix(self, caller: Identity, prefix: bytes, write: bool = False) -> bool:
        return self.can_access_range(caller, prefix, end_of_prefix(prefix), write)

    def allows(self, caller: Identity, op: tuple[Any, ...]) -> bool:
        return (
            self.has_role_for(caller, op)
            and not self.is_revoked(caller)
            and all(self._check_permissions(caller, op))
        )

    def _check_permissions(self, caller: Identity, op: tuple[Any, ...]) -> Iterator[bool]:
        """Yield the result of each permission check that an operation requires."""
        fields = named_arguments(op)
        match op[0]:
            case "get" | "history":
                yield self.can_access_key(caller, fields["key"])
            case "list" | "watch" | "changes" | "history_start":
                yield self.can_access_range(caller, fields["start"], fields["end"])
                if name := fields.get("lock"):
                    yield self.can_access_prefix(caller, name + b"/")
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
                yield self.may_use_lease(caller, fields["lease"])
            case "add" | "delete":
                yield self.can_access_key(caller, fields["key"], True)
            case "delete_range":
                yield self.can_access_range(caller, fields["start"], fields["end"], True)
            case "copy":
                yield self.can_access_prefix(caller, fields["prefix"], fields["move"])
                yield self.can_access_prefix(caller, fields["to"], True)
            case "take":
                for name in ("prefix", "markers", "second_prefix", "notes"):
                    yield not fields[name] or self.can_access_prefix(caller, fields[name], True)
                yield self.may_use_lease(caller, fields["lease"])
            case "lease_grant" | "lease_renew" | "lease_revoke":
                yield self.may_use_lease(caller, fields["lease"])
            case "access_reset" | "access_unrevoke":
                yield caller.role == "admin"
            case "access_token_key":
                yield False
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

    def accepts(self, op: tuple[Any, ...]) -> bool:
        """Return whether the preconditions of an access control operation hold."""
        fields = named_arguments(op)
        name = fields.get("name", "")
        role = fields.get("role", "")
        is_protected = self.auth_enabled and name == "root"
        is_assignable = role in (*self.roles, *_BUILT_IN) and (role[0] != "@" or role[1:] == name)
        is_removable = not (is_protected and role == "admin")
        ranges = [(start, end) for start, end, _write in self.roles.get(name, ())]
        enables_auth = fields.get("on") and not self.auth_enabled
        return {
            "access_user_add": name not in self.users,
            "access_user_delete": name in self.users and not is_protected,
            "access_password": name in self.users,
            "access_assign": name in self.users and is_assignable,
            "access_unassign": role in self.users.get(name, ()) and is_removable,
            "access_role_add": name not in (*self.roles, *_BUILT_IN, "root") and name[:1] != "@",
            "access_role_delete": name in self.roles,
            "access_role_grant": name in self.roles or name[:1] == "@",
            "access_role_remove": (fields.get("start"), fields.get("end")) in ranges,
            "access_auth": not enables_auth or "admin" in self.users.get("root", ()),
        }.get(op[0], True)

    def after(self, op: tuple[Any, ...]) -> Rules:
        """Return the rules after an access control operation. A rejected one changes nothing."""
        if not self.accepts(op):
            return self
        fields = named_arguments(op)
        match op[0]:
            case "access_auth":
                return self._replace(auth_enabled=fields["on"])
            case "access_reset":
                return self._replace(users={}, roles={}, auth_enabled=True)
            case "access_revoke":
                revocation = fields["name"], fields["serial"], fields["key"]
                return self._replace(revoked=self.revoked | {revocation})
        change = self._change_role if op[0].startswith("access_role_") else self._change_user
        return change(op[0], **fields)._drop_dangling()

    def _change_user(self, kind: str, name: str, role: str = "", **_ignored: Any) -> Rules:
        users = dict(self.users)
        match kind:
            case "access_user_add":
                users[name] = frozenset()
            case "access_user_delete":
                del users[name]
            case "access_assign":
                users[name] |= {role}
            case "access_unassign":
                users[name] -= {role}
        return self._replace(users=users)

    def _change_role(self, kind: str, name: str, **fields: Any) -> Rules:
        users = dict(self.users)
        roles = dict(self.roles)
        old = roles.pop(name, frozenset())
        start = fields.get("start", b"")
        end = fields.get("end", b"")
        if kind != "access_role_delete":
            roles[name] = old - {(start, end, False), (start, end, True)}
        if kind == "access_role_grant":
            keeps_write = (start, end, True) in old and not fields["replace"]
            roles[name] |= {(start, end, fields["write"] or keeps_write)}
            if name[0] == "@":
                users[name[1:]] = users.get(name[1:], frozenset()) | {name}
        return self._replace(users=users, roles=roles)

    def _drop_dangling(self) -> Rules:
        """Drop personal roles that are empty or unassigned, and assignments of missing roles."""
        roles = {
            name: permissions
            for name, permissions in self.roles.items()
            if name[0] != "@" or (permissions and name in self.users.get(name[1:], ()))
        }
        users = {name: assigned & {*roles, *_BUILT_IN} for name, assigned in self.users.items()}
        return self._replace(users=users, roles=roles)


class AccessControlledStore(ModelStore):
    def __init__(self) -> None:
        super().__init__()
        self.rules = Rules()

    def write_as(self, caller: Identity, op: tuple[Any, ...], entry: Entry) -> Any:
        """Execute a write if the rules allow it. Returns its result, or a `RejectedError`."""
        old_rules = self.rules
        if not old_rules.allows(caller, op):
            return RejectedError("denied")
        if op[0].startswith("access_"):
            if not old_rules.accepts(op):
                return RejectedError("condition_failed")
            self.rules = old_rules.after(op)
            return self.rules != old_rules
        # `ttls` has all existing leases. The write must not move keys of forbidden leases.
        self.foreign_leases = frozenset(
            lease for lease in self.ttls if not old_rules.may_use_lease(caller, lease)
        )
        return self.write(op, caller.name, entry)

    def _transact(self, op: tuple[Any, ...], author: str, entry: Entry) -> Any:
        result = super()._transact(op, author, entry)
        owners = {lease: self.rules.owners.get(lease, author) for lease in self.ttls}
        lease_keys = {
            lease: frozenset(key for key, item in self.keys.items() if item.lease == lease)
            for lease in self.ttls
        }
        self.rules = self.rules._replace(owners=owners, lease_keys=lease_keys)
        return result
