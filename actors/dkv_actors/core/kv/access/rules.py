"""The access rules: checking requests against them, and serializing them."""

from collections.abc import Iterable
from functools import cached_property
from hashlib import sha256
from itertools import starmap
from typing import Any
from zlib import crc32

from msgspec.structs import astuple, replace

from dkv._packing import pack, unpack
from dkv._protocol.access import AccessList, RangePermission, Revocation, User
from dkv._protocol.schema import Operation, OperationKind
from dkv._protocol.txn import TxnBody
from dkv_actors.core.kv.access.denials import Denial, MissingPermission, Revoked
from dkv_actors.core.kv.access.permissions import LeaseCheck, Permissions
from dkv_actors.core.kv.access.revocations import REVOCATIONS_ID_BYTES
from dkv_actors.core.kv.access.roles import (
    ADMIN,
    BUILT_IN_PERMISSIONS,
    Roles,
    is_reserved_role,
)
from dkv_actors.core.kv.access.users import password_id
from dkv_actors.core.limits import MAX_ACCESS_BYTES, MAX_ASSIGNED_PERMISSIONS, MAX_USERS
from dkv_actors.core.messages.payloads import ANONYMOUS_CREDENTIALS, Caller, Credential

# What each row counts toward `MAX_ACCESS_BYTES`, in addition to its strings.
_ROW_OVERHEAD_BYTES = 20
_TOKEN_KEY_BYTES = 32
_PASSWORD = Credential.PASSWORD  # Looking up an enum member is slow, and every request needs this.
_SHARED = Credential.SHARED
_CHECKED_BY_ID = (_PASSWORD, _SHARED)
_NO_ROLES: Roles = frozendict()
_NO_PERMISSIONS = Permissions({})
_CARRIED_PERMISSIONS = {
    name: Permissions({name: rows}) for name, rows in BUILT_IN_PERMISSIONS.items()
}


class Access:
    """An immutable set of access rules.

    Attributes:
        users: The users by name. Each of their roles is built in, or is in `roles`.
        roles: The permissions of each role that is not built in, sorted by their start.
        revoked: The revocations, oldest first.
        auth_enabled: Whether even open and shared etcd ports require a user's own credentials.
    """

    def __init__(
        self,
        users: Iterable[User] = (),
        roles: Roles = _NO_ROLES,
        revoked: tuple[Revocation, ...] = (),
        auth_enabled: bool = False,
    ) -> None:
        self.users = frozendict({user.name: user for user in users})
        self.roles = frozendict(roles)
        self.revoked = revoked
        self.auth_enabled = auth_enabled
        self._cached_permissions: dict[tuple[str, str], Permissions] = {}
        self._cached_version = 0
        # Because of the sorting, each principal ends up with its highest revoked serial.
        self._revoked_serials = {
            revocation.name: revocation.serial for revocation in sorted(revoked)
        }
        self._revoked_keys = {row.public_key for row in revoked if row.public_key}

    def replace(
        self,
        *,
        users: Iterable[User] | None = None,
        roles: Roles | None = None,
        revoked: tuple[Revocation, ...] | None = None,
        auth_enabled: bool | None = None,
    ) -> Access:
        """Return a copy with the given attributes, which are not validated."""
        return Access(
            self.users.values() if users is None else users,
            self.roles if roles is None else roles,
            self.revoked if revoked is None else revoked,
            self.auth_enabled if auth_enabled is None else auth_enabled,
        )

    # -- credentials -----------------------------------------------------------------------------
    def is_revoked(self, caller: Caller) -> bool:
        """Return whether the caller's credential no longer proves its name."""
        if caller.credential == _PASSWORD:
            user = self.users.get(caller.name)
            if user is None or caller.key != password_id(user):
                return True
        elif self.auth_enabled and caller.credential in ANONYMOUS_CREDENTIALS:
            return True
        elif caller.credential == _SHARED and caller.key != self.revocations_id:
            return True  # The certificate was checked against other revocations.
        revoked_serial = self._revoked_serials.get(caller.name, -1)
        return caller.key in self._revoked_keys or caller.serial <= revoked_serial

    def revocation_reason(self, caller: Caller) -> str:
        """Return the error message if `is_revoked`, otherwise ""."""
        return Revoked(caller).message() if self.is_revoked(caller) else ""

    @cached_property
    def revocations_id(self) -> bytes:
        """A fingerprint of the revoked names and serials that is equal on all nodes."""
        return sha256(pack(sorted(self._revoked_serials.items()))).digest()[:REVOCATIONS_ID_BYTES]

    def lowest_valid_serial(self, name: str) -> int:
        """Return the lowest serial number that has not been revoked for a principal."""
        return self._revoked_serials.get(name, -1) + 1

    # -- roles -----------------------------------------------------------------------------------
    def roles_of(self, caller: Caller) -> tuple[str, ...]:
        """Return the roles of the caller's user and certificate, sorted."""
        roles = set(self.users[caller.name].roles if caller.name in self.users else ())
        if caller.role in BUILT_IN_PERMISSIONS:
            roles.add(caller.role)
        return tuple(sorted(roles))

    def role_permissions(self, role: str) -> tuple[RangePermission, ...]:
        """Return the permissions of a stored or built-in role, or raise `KeyError`."""
        return BUILT_IN_PERMISSIONS[role] if role in BUILT_IN_PERMISSIONS else self.roles[role]

    def permissions_for(self, caller: Caller) -> Permissions:
        """Return the sum of the caller's roles. Thread-safe."""
        if caller.name not in self.users:
            return _CARRIED_PERMISSIONS.get(caller.role, _NO_PERMISSIONS)
        cache_key = caller.name, caller.role
        permissions = self._cached_permissions.get(cache_key)
        if permissions is None:
            permissions = self._combine(self.roles_of(caller))
            self._cached_permissions[cache_key] = permissions
        return permissions

    def _combine(self, roles: Iterable[str]) -> Permissions:
        return Permissions({role: self.role_permissions(role) for role in roles})

    # -- checks ----------------------------------------------------------------------------------
    def check_kind(self, caller: Caller, kind: OperationKind) -> Denial | None:
        """Return why the caller's roles permit no operation of this kind, or None."""
        return self.permissions_for(caller).check_kind(caller.name, kind)

    def check(
        self, caller: Caller, op: Operation | TxnBody, may_use_lease: LeaseCheck | None = None
    ) -> Denial | None:
        """Authorize an operation: the caller's credential, and its kind, keys and leases.

        Args:
            caller: The authenticated sender.
            op: A valid operation, or the parsed body of a transaction.
            may_use_lease: Judges the leases. If omitted, a writer may use any lease.

        Returns:
            The reason for denying the operation, or None if it is permitted.
        """
        is_revocable = self.revoked or self.auth_enabled or caller.credential in _CHECKED_BY_ID
        if is_revocable and self.is_revoked(caller):
            return Revoked(caller)
        if caller.role == ADMIN:
            return None
        return self.permissions_for(caller).check(caller.name, op, may_use_lease)

    def denial_reason(self, caller: Caller, op: Operation | TxnBody) -> str:
        """Return the message of `check`'s denial, or "" if the operation is permitted."""
        denial = self.check(caller, op)
        if isinstance(denial, MissingPermission):
            return denial.message(self.permissions_for(caller).missing(op))
        return denial.message() if denial else ""

    def allowing_roles(self, caller: Caller, op: Operation | TxnBody) -> tuple[str, ...]:
        """Return one role of the caller that permits an operation, or else some that do together.

        The result is empty if the operation is denied, or needs no role.
        """

        def permit(roles: Iterable[str]) -> bool:
            return not self._combine(roles).check(caller.name, op)

        if self.check(caller, op) or permit(()):
            return ()
        roles = self.roles_of(caller)
        needed = set(roles)
        for role in roles:
            if permit((role,)):
                return (role,)
            if permit(needed - {role}):
                needed.remove(role)
        return tuple(sorted(needed))

    # -- size ------------------------------------------------------------------------------------
    def count_permissions(self) -> int:
        """Return the number of permissions in all stored roles."""
        return sum(map(len, self.roles.values()))

    def count_rows(self) -> int:
        """Return the number of users, roles, assignments and permissions."""
        assignments = sum(len(user.roles) for user in self.users.values())
        return len(self.users) + len(self.roles) + assignments + self.count_permissions()

    def is_within_limits(self) -> bool:
        """Return whether `MAX_USERS`, `MAX_ACCESS_BYTES` and `MAX_ASSIGNED_PERMISSIONS` hold."""
        assigned = [role for user in self.users.values() for role in user.roles]
        size = _ROW_OVERHEAD_BYTES * self.count_rows() + sum(map(len, (*self.roles, *assigned)))
        for user in self.users.values():
            size += len(user.name) + len(user.author)
            if user.password:  # Reserve room for the token key, so that a login cannot fail.
                size += len(user.password.encode()) + _TOKEN_KEY_BYTES
        for permissions in self.roles.values():
            for row in permissions:
                size += len(row.start) + len(row.end) + len(row.author)
        return (
            len(self.users) <= MAX_USERS
            and size <= MAX_ACCESS_BYTES
            and sum(len(self.roles.get(role, ())) for role in assigned) <= MAX_ASSIGNED_PERMISSIONS
        )

    # -- serialization ---------------------------------------------------------------------------
    def to_result(self, caller: Caller) -> AccessList:
        """Return the result of the `access` operation.

        Args:
            caller: The client that reads the rules. Unless it is an admin, it sees only its own
                rows, without the password hash and token key.
        """
        visible = self if self.permissions_for(caller).is_admin else self._select_own(caller.name)
        return AccessList(
            users=tuple(sorted(visible.users.values())),
            roles=dict(sorted(visible.roles.items())),
            revoked=visible.revoked,
            auth_enabled=visible.auth_enabled,
            access_version=self.version,
            caller_roles=self.roles_of(caller),
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the rules as the map that `pack` serializes."""
        return {
            "users": sorted(map(astuple, self.users.values())),
            "roles": sorted((name, [*map(astuple, rows)]) for name, rows in self.roles.items()),
            "revoked": [*map(astuple, self.revoked)],
            "auth_enabled": self.auth_enabled,
        }

    def _select_own(self, name: str) -> Access:
        users = [self.users[name]] if name in self.users else []
        roles = [role for user in users for role in user.roles if role in self.roles]
        return self.replace(
            users=[replace(user, password="", token_key=b"") for user in users],
            roles={role: self.roles[role] for role in roles},
            revoked=tuple(revocation for revocation in self.revoked if revocation.name == name),
        )

    @property
    def version(self) -> int:
        """A fingerprint of the rules that is equal on all nodes.

        It is never 0 or 1, because a watch request that carries this fingerprint uses those values
        for "do not track the rules" and "not known yet".
        """
        if not self._cached_version:
            self._cached_version = crc32(self.pack()) + 2
        return self._cached_version

    def pack(self) -> bytes:
        """Serialize the rules."""
        return pack(self.to_dict())


# The rules of a new cluster, in which only the roles in certificates permit anything.
NO_RULES = Access()


def access_from_result(result: AccessList) -> Access:
    """Rebuild the rules that a client may see from the result of the `access` operation."""
    return Access(result.users, result.roles, result.revoked, result.auth_enabled)


def unpack_access(packed: bytes) -> Access:
    """Deserialize the output of `Access.pack`. Empty bytes stand for `NO_RULES`.

    Raises:
        ValueError: The users and roles are inconsistent.
    """
    if not packed:
        return NO_RULES
    data = unpack(packed, use_list=False)
    roles = {name: tuple(starmap(RangePermission, rows)) for name, rows in data["roles"]}
    if any(map(is_reserved_role, roles)):
        raise ValueError("a role has the name of a built-in role")
    users = list(starmap(User, data["users"]))
    if {role for user in users for role in user.roles}.difference(roles, BUILT_IN_PERMISSIONS):
        raise ValueError("a user has a role that does not exist")
    return Access(users, roles, tuple(starmap(Revocation, data["revoked"])), data["auth_enabled"])


def access_summary(packed: bytes) -> dict[str, int]:
    """Count the users, roles and revocations in serialized rules, for display."""
    access = unpack_access(packed)
    return {
        "users": len(access.users),
        "roles": len(access.roles),
        "revocations": len(access.revoked),
    }
