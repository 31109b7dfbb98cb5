"""Authorization: key prefix grants, named roles, certificate revocations and etcd users.

A *principal* is the name in a client certificate, or the name of an etcd user. All rules are held
in one immutable `Access` value, which is part of the replicated state. Each operation declares a
`Scope` for its arguments, which says whether an argument names a key, a range, a prefix or a lease.
`Access.check` uses the scopes to find the permissions needed. docs/access-control.md describes the
rules.

The sender of an operation is described by a `Caller`. For a client with a dkv certificate,
`Caller.key` is the certificate's public key. For an etcd user, `Caller.user_role` is set, and `key`
is the `User.password_id` of the password that it logged in with, if any.
"""

import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from types import MappingProxyType
from typing import Any, NamedTuple
from zlib import crc32

from dkv.errors import Code
from dkv.host.text import MAX_SHOWN_KEY_BYTES, quote_key
from dkv.ids import is_valid_user_name
from dkv.kv.response import OperationRejectedError
from dkv.kv.roles import ROW_OVERHEAD_BYTES, RangePermission, Roles, UserRoles
from dkv.limits import MAX_GRANT_BYTES, MAX_RESERVED_REVOCATIONS, MAX_REVOCATIONS, MAX_USERS
from dkv.messages.entries import TRUSTED_CALLER, Caller
from dkv.packing import pack, unpack
from dkv.protocol import ops
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import Operation, OperationKind, Scope
from dkv.protocol.txn import TARGETS, Compare, TxnBody
from dkv.security.certificate import USER_ROLES

# The `Caller.key` of calls that an etcd port accepts only until authentication is enabled: those
# without credentials on an open port, and those of certificates that share a user.
ANONYMOUS_KEY = b"anonymous".ljust(32, b"\0")
# Error messages are abbreviated to these limits.
_MAX_SHOWN_GRANTS = 8
_SHELL_SAFE = re.compile(rb"[\w./:-]+")
_EMPTY: Mapping[str, Any] = MappingProxyType({})


class Grant(NamedTuple):
    """Permission to access all keys with a prefix.

    Attributes:
        prefix: The key prefix.
        write: Whether the grant allows writes in addition to reads.
        author: The admin who added the grant.
        timestamp_ms: When the grant was added, in Unix milliseconds.
    """

    prefix: bytes
    write: bool
    author: str
    timestamp_ms: int


class RevocationId(NamedTuple):
    """The fields that uniquely identify a `Revocation`."""

    name: str
    serial: int
    author: str
    key: bytes


class Revocation(NamedTuple):
    """The revocation of a principal's certificates.

    Attributes:
        name: The principal.
        serial: The highest revoked serial number. A serial is an issue time in Unix milliseconds.
        until: When all the revoked certificates will have expired, in Unix seconds.
        key: A public key whose certificates are revoked regardless of their serial, or empty.
        author: The admin who added the revocation.
        timestamp_ms: When the revocation was added, in Unix milliseconds.
    """

    name: str
    serial: int
    until: int
    key: bytes
    author: str
    timestamp_ms: int

    @property
    def identity(self) -> RevocationId:
        """The identifier of this revocation within its cluster."""
        return RevocationId(self.name, self.serial, self.author, self.key)


class User(NamedTuple):
    """A user of the etcd API.

    Attributes:
        name: The principal.
        role: One of `USER_ROLES`.
        password: The password hash, or empty if the user has no password.
        serial: When the password was set, in Unix milliseconds. Revocations treat it like a
            certificate's serial number.
        author: The admin who last changed the user.
        timestamp_ms: When the user was last changed, in Unix milliseconds.
        token_key: The public key that verifies the user's auth tokens. It is empty until the first
            login with the current password.
    """

    name: str
    role: str
    password: str
    serial: int
    author: str
    timestamp_ms: int
    token_key: bytes = b""

    @property
    def password_id(self) -> bytes:
        """An identifier of the current password, unique even if the user is recreated.

        The serial alone would not do, because two changes can happen in the same millisecond.
        """
        return sha256(pack((self.name, self.serial, self.password))).digest()


class Permissions:
    """The grants and named roles of one principal, indexed for range checks.

    Attributes:
        grants: The grants, sorted by prefix.
        has_write_grant: Whether any grant or role allows writes.
        size: What the grants count toward `MAX_GRANT_BYTES`.
    """

    def __init__(self, grants: Iterable[Grant], roles: Roles = _EMPTY) -> None:
        self.grants = tuple(sorted(grants))
        self._role_names = tuple(roles)
        ranges = [(grant.prefix, end_of_prefix(grant.prefix), grant.write) for grant in self.grants]
        # No key is empty, so a range from the zero byte, as etcdctl sends it, has no lower bound.
        ranges += [
            (b"" if row.start == b"\0" else row.start, row.end, row.write)
            for permissions in roles.values()
            for row in permissions
        ]
        ranges.sort()
        self._read_bounds = _merge_ranges((start, end) for start, end, _write in ranges)
        self._write_bounds = _merge_ranges((start, end) for start, end, write in ranges if write)
        self.has_write_grant = bool(self._write_bounds)
        self.size = sum(
            ROW_OVERHEAD_BYTES + len(grant.prefix) + len(grant.author) for grant in self.grants
        )
        self._summary = ""

    def summary(self) -> str:
        """Describe the first few grants. The text is cached, because every denial includes it."""
        if not self._summary:
            descriptions = [
                f"{'write' if grant.write else 'read'} {quote_key(grant.prefix)}"
                for grant in self.grants[:_MAX_SHOWN_GRANTS]
            ]
            descriptions += [f"role {name}" for name in self._role_names[:_MAX_SHOWN_GRANTS]]
            ellipsis = ", …" if len(self.grants) + len(self._role_names) > len(descriptions) else ""
            self._summary = (", ".join(descriptions) or "none") + ellipsis
        return self._summary

    def covers(self, start: bytes, end: bytes, write: bool) -> bool:
        """Return whether the grants jointly cover [start, end). An empty `end` means unbounded."""
        bounds = self._write_bounds if write else self._read_bounds
        # Starts and ends alternate, so an odd index lies inside a granted range.
        index = bisect_right(bounds, start)
        return index % 2 == 1 and (index == len(bounds) or b"" < end <= bounds[index])

    def next_bound(self, key: bytes, write: bool) -> bytes:
        """Return the first key above `key` at which the permission changes, or empty if none."""
        bounds = self._write_bounds if write else self._read_bounds
        index = bisect_right(bounds, key)
        return bounds[index] if index < len(bounds) else b""

    def readable_range(self, key: bytes) -> tuple[bytes, bytes]:
        """Return the start and end of the widest readable range around a readable key."""
        bounds = self._read_bounds
        index = bisect_right(bounds, key)
        return bounds[index - 1], bounds[index] if index < len(bounds) else b""


def _merge_ranges(ranges: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    """Merge sorted ranges into a list of alternating starts and ends.

    The last end is omitted if that range is unbounded.
    """
    bounds: list[bytes] = []
    for start, end in ranges:
        if not bounds or bounds[-1] < start:
            bounds += (start, end)
        elif not end or bounds[-1] < end:
            bounds[-1] = end
        if not end:
            return bounds[:-1]
    return bounds


_NO_PERMISSIONS = Permissions(())

# Takes a principal, its permissions and a lease id, and returns whether it may use that lease.
LeaseCheck = Callable[[str, Permissions | None, int], bool]


class Revoked(NamedTuple):
    """The caller's credentials are no longer valid."""

    caller: Caller

    def message(self) -> str:
        """Explain the denial to the client."""
        if self.caller.key == ANONYMOUS_KEY and not self.caller.user_role:
            return "authentication has been enabled; log in as a user"
        if self.caller.user_role:
            name = self.caller.name
            return (
                f"credentials of user {name} are no longer valid: the user was removed or "
                "revoked, or their role or password was changed"
            )
        return f"certificate for {self.caller.name} has been revoked; ask an admin for a new one"


class ForeignLease(NamedTuple):
    """The lease belongs to another user."""

    name: str
    lease: int

    def message(self) -> str:
        """Explain the denial to the client."""
        return (
            f"permission denied: {self.name} cannot use lease {self.lease:x}, which belongs to "
            "another user"
        )


class MissingGrant(NamedTuple):
    """The principal lacks a grant that the operation needs.

    Attributes:
        name: The principal.
        grant_summary: A description of the grants that the principal has.
        operation: The name of the operation, or the target of a transaction's compare.
        write: Whether write permission is needed.
        keys: The start and end of the range, or None if a grant on any key would suffice.
    """

    name: str
    grant_summary: str
    operation: str
    write: bool
    keys: tuple[bytes, bytes] | None

    def message(self) -> str:
        """Explain the denial to the client."""
        keys = "any key" if self.keys is None else format_range(*self.keys)
        prefix = "PREFIX" if self.keys is None else _suggest_prefix(*self.keys)
        access = "write" if self.write else "read"
        operation = "a transaction condition" if self.operation in TARGETS else self.operation
        return (
            f"permission denied: {self.name} has no {access} access to {keys} (required for "
            f"{operation}; current grants: {self.grant_summary}). An admin can allow it with "
            f"`dkvctl access grant {self.name} --{access} {prefix}`"
        )


# The reason why an operation is denied. Messages are built lazily, because formatting costs far
# more than the check, and a single request can cause a thousand denials.
Denial = Revoked | ForeignLease | MissingGrant


def _argument_scopes(kind: OperationKind) -> tuple[tuple[str, Scope], ...]:
    """Return the name and scope of each argument that needs a permission.

    An operation that declares no scope is treated as accessing all keys.
    """
    scopes = []
    for argument in kind.arguments:
        scope = argument.scope or (Scope.ALL if argument.type is bytes else Scope.NOTHING)
        if scope is not Scope.NOTHING:
            scopes.append((argument.name, scope))
    if kind.scope is not Scope.NOTHING and (kind.scope or not scopes):
        scopes.append(("", Scope.ALL))
    return tuple(scopes)


_SCOPES_BY_OPERATION = {name: _argument_scopes(kind) for name, kind in OPERATIONS.items()}


class Access:
    """An immutable set of access rules.

    The methods that change the rules return a new object, or `self` if nothing changes. They raise
    `OperationRejectedError` if a name is invalid or a limit would be exceeded.

    Attributes:
        required: Whether principals that are not in `principals` are denied all keys. Otherwise
            only their role limits them.
        principals: The principals that are restricted to their grants. Admins are exempt.
        revoked: The revocations, oldest first.
        users: The etcd users by name.
        roles: The permissions of each named role, sorted by their start.
        user_roles: The sorted named roles of each etcd user. A listed user is restricted to its
            roles and grants, even if it has none.
        auth_enabled: Whether anonymous etcd clients are denied even on open ports.
    """

    def __init__(
        self,
        required: bool,
        principals: dict[str, Permissions],
        revoked: tuple[Revocation, ...],
        users: Iterable[User] = (),
        *,
        roles: Roles = _EMPTY,
        user_roles: UserRoles = _EMPTY,
        auth_enabled: bool = False,
    ) -> None:
        self.required = required
        self.principals = MappingProxyType(principals)
        self.revoked = revoked
        self.users = MappingProxyType({user.name: user for user in users})
        self.roles = MappingProxyType(dict(roles))
        self.user_roles = MappingProxyType(dict(user_roles))
        self.auth_enabled = auth_enabled
        self._cached_user_permissions: dict[str, Permissions] = {}
        self._cached_version = 0
        # Because of the sorting, each principal ends up with its highest revoked serial.
        self._revoked_serials = {
            revocation.name: revocation.serial for revocation in sorted(revoked)
        }
        self._revoked_keys = {revocation.key for revocation in revoked if revocation.key}
        if auth_enabled:
            self._revoked_keys.add(ANONYMOUS_KEY)

    # -- checks ----------------------------------------------------------------------------------
    def is_revoked(self, caller: Caller) -> bool:
        """Return whether the caller is revoked, or its user's role or password has changed."""
        if caller.user_role:
            if self.user_role(caller.name) != caller.user_role:
                return True
            has_password_id = caller.key not in (b"", ANONYMOUS_KEY)
            if has_password_id and caller.key != self.users[caller.name].password_id:
                return True
        return caller.key in self._revoked_keys or caller.serial <= self._revoked_serials.get(
            caller.name, -1
        )

    def lowest_valid_serial(self, name: str) -> int:
        """Return the lowest serial number that has not been revoked for a principal."""
        return self._revoked_serials.get(name, -1) + 1

    def user_role(self, user: str) -> str:
        """Return an etcd user's role, or an empty string if there is no such user."""
        return self.users[user].role if user in self.users else ""

    def grants_of(self, name: str) -> tuple[Grant, ...]:
        """Return a principal's prefix grants."""
        return self.principals.get(name, _NO_PERMISSIONS).grants

    def permissions_for(self, caller: Caller) -> Permissions | None:
        """Return the caller's permissions, or None if only its role limits the caller."""
        if caller.is_admin:
            return None
        # Roles can be changed through the etcd port, even anonymously if it is open. So they never
        # apply to a dkv certificate that has the same name as a user.
        if caller.user_role and caller.name in self.user_roles:
            return self._user_permissions(caller.name)
        return self.principals.get(caller.name, _NO_PERMISSIONS if self.required else None)

    def _user_permissions(self, name: str) -> Permissions:
        if name not in self._cached_user_permissions:
            roles = {role: self.roles[role] for role in self.user_roles[name]}
            self._cached_user_permissions[name] = Permissions(self.grants_of(name), roles)
        return self._cached_user_permissions[name]

    def is_restricted(self, caller: Caller) -> bool:
        """Return whether the caller needs grants to access keys."""
        return self.permissions_for(caller) is not None

    def check(
        self,
        caller: Caller,
        op: Operation | TxnBody,
        may_use_lease: LeaseCheck | None = None,
    ) -> Denial | None:
        """Authorize an operation. The receiving node has already checked the caller's role.

        Args:
            caller: The authenticated sender.
            op: A valid operation, or the parsed body of a transaction.
            may_use_lease: Checks lease ownership. If omitted, any lease may be used.

        Returns:
            The reason for denying the operation, or None if it is permitted.
        """
        if (self.revoked or caller.user_role or self.auth_enabled) and self.is_revoked(caller):
            return Revoked(caller)
        if caller.is_admin:
            return None
        permissions = self.permissions_for(caller)
        if isinstance(op, Operation):
            return _check_operation(caller.name, permissions, op, may_use_lease)
        for part in op.parts():
            if isinstance(part, Compare):
                denial = _check_compare(caller.name, permissions, part)
            else:
                denial = _check_operation(caller.name, permissions, part, may_use_lease)
            if denial:
                return denial
        return None

    def denial_reason(self, caller: Caller, op: Operation | TxnBody) -> str:
        """Return the message of `check`'s denial, or "" if the operation is permitted."""
        denial = self.check(caller, op)
        return denial.message() if denial else ""

    # -- changes ---------------------------------------------------------------------------------
    def grant(self, name: str, grant: Grant) -> "Access":
        """Add a grant. From then on, the principal is restricted to its grants."""
        grants = self.grants_of(name)
        if any(old.prefix == grant.prefix and old.write == grant.write for old in grants):
            return self
        return self._with_permissions(name, Permissions((*grants, grant)))

    def remove(self, name: str, prefix: bytes | None, write: bool) -> "Access":
        """Remove one grant, or all grants if `prefix` is None. The principal stays restricted."""
        grants = self.grants_of(name)
        remaining = []
        if prefix is not None:
            remaining = [
                grant for grant in grants if grant.prefix != prefix or grant.write != write
            ]
        if len(remaining) == len(grants) and (prefix is not None or name in self.principals):
            return self
        return self._with_permissions(name, Permissions(remaining))

    def forget(self, name: str) -> "Access":
        """Remove a principal and its grants, so that `required` decides its access."""
        principals = self.principals.copy()
        return self if principals.pop(name, None) is None else self.replace(principals=principals)

    def require(self, on: bool) -> "Access":
        """Set whether all principals need grants."""
        return self if on == self.required else self.replace(required=on)

    def revoke(self, new: Revocation, caller: Caller = TRUSTED_CALLER) -> "Access":
        """Add a revocation, and drop expired revocations.

        The list has a size limit, so an attacker with a stolen admin key could fill it to avoid
        being revoked. Each author therefore has a few reserved slots beyond the limit.

        An attacker with Alice's key acts under her name, and can use up her reserved slots too. So
        a revocation that covers the caller's own certificate is always accepted. Alice can then
        still revoke the certificate that she and the attacker share.

        Revocations are never merged, so that those added by an attacker can later be deleted
        without losing the legitimate ones.
        """
        if not is_valid_user_name(new.name):
            raise OperationRejectedError(Code.INVALID)
        now_s = _earlier_clock_s(new)
        identity = new.identity
        remaining = []
        for old in self.revoked:
            if old.identity == identity:
                if old.until >= new.until:
                    return self
            elif old.until >= now_s:
                remaining.append(old)
        access = self.replace(revoked=(*remaining, new))
        used_reserve = sum(old.author == new.author for old in remaining[MAX_REVOCATIONS:])
        if used_reserve >= MAX_RESERVED_REVOCATIONS and not access.is_revoked(caller):
            raise OperationRejectedError(Code.TOO_LARGE)
        return access

    def unrevoke(self, identity: RevocationId, caller: Caller) -> "Access":
        """Delete a revocation.

        The caller's certificate must have been issued after the revocation was added. Otherwise an
        attacker with two stolen admin keys could use one to restore the other. The attacker cannot
        get a newer certificate, because issuing one takes the CA key.
        """
        revocation = next((old for old in self.revoked if old.identity == identity), None)
        if revocation is None:
            return self
        if caller.serial <= revocation.timestamp_ms:
            raise OperationRejectedError(Code.DENIED)
        return self.replace(revoked=tuple(old for old in self.revoked if old.identity != identity))

    def set_user(
        self, name: str, role: str, password: str | None, author: str, timestamp_ms: int
    ) -> "Access":
        """Add, change or remove an etcd user.

        Args:
            name: The user's name.
            role: The new role, or empty to remove the user.
            password: The new password hash, or None to keep the current password.
            author: The admin who makes the change.
            timestamp_ms: The time of the change, in Unix milliseconds.
        """
        if not is_valid_user_name(name) or (role and role not in USER_ROLES):
            raise OperationRejectedError(Code.INVALID)
        users = self.users.copy()
        old = users.pop(name, None)
        if role == self.user_role(name) and (old is None or password in (None, old.password)):
            return self
        if len(users) >= MAX_USERS and role:
            raise OperationRejectedError(Code.TOO_LARGE)
        # A password counts as revoked if its serial is at most the highest revoked serial. That
        # serial may come from a clock that runs ahead, so make sure that a new password exceeds it.
        serial = max(timestamp_ms, self._revoked_serials.get(name, 0) + 1)
        if old is not None and password is None:
            password = old.password
            serial = old.serial
        if role:
            user = User(name, role, password or "", serial, author, timestamp_ms)
            if old is not None and old.password_id == user.password_id:
                user = user._replace(token_key=old.token_key)
            users[name] = user
        user_roles = self.user_roles.copy()
        if not role:
            user_roles.pop(name, None)
        return self.replace(users=users.values(), user_roles=user_roles)

    def set_token_key(self, name: str, password_id: bytes, key: bytes) -> "Access":
        """Store a token key, unless the password from which it was derived has changed since."""
        user = self.users.get(name)
        if user is None or not user.password or user.password_id != password_id:
            raise OperationRejectedError(Code.CONDITION_FAILED)
        if user.token_key == key:
            return self
        return self.replace(users=(self.users | {name: user._replace(token_key=key)}).values())

    def _with_permissions(self, name: str, permissions: Permissions) -> "Access":
        if not is_valid_user_name(name):
            raise OperationRejectedError(Code.INVALID)
        principals = self.principals | {name: permissions}
        total_bytes = sum(
            ROW_OVERHEAD_BYTES + len(principal) + principals[principal].size
            for principal in principals
        )
        if total_bytes > MAX_GRANT_BYTES:
            raise OperationRejectedError(Code.TOO_LARGE)
        return self.replace(principals=principals)

    def replace(
        self,
        *,
        required: bool | None = None,
        principals: dict[str, Permissions] | None = None,
        revoked: tuple[Revocation, ...] | None = None,
        users: Iterable[User] | None = None,
        roles: Roles | None = None,
        user_roles: UserRoles | None = None,
        auth_enabled: bool | None = None,
    ) -> "Access":
        """Return a copy with the given attributes, which are not validated."""
        return Access(
            self.required if required is None else required,
            self.principals.copy() if principals is None else principals,
            self.revoked if revoked is None else revoked,
            self.users.values() if users is None else users,
            roles=self.roles if roles is None else roles,
            user_roles=self.user_roles if user_roles is None else user_roles,
            auth_enabled=self.auth_enabled if auth_enabled is None else auth_enabled,
        )

    # -- serialization ---------------------------------------------------------------------------
    def to_dict(self, caller: Caller | None = None) -> dict[str, Any]:
        """Return the rules as the map that the `access` operation returns.

        Args:
            caller: The client that reads the rules, if any. Unless it is an admin, it sees only
                the rules for its own principal, without the password hash and token key.
        """
        names = list(self.principals)
        revocations = list(self.revoked)
        users = list(self.users.values())
        only_name = "" if caller is None or caller.is_admin else caller.name
        if only_name:
            names = [only_name] if only_name in self.principals else []
            revocations = [revocation for revocation in revocations if revocation.name == only_name]
            users = [
                user._replace(password="", token_key=b"")
                for user in users
                if user.name == only_name
            ]
        data = {
            "required": self.required,
            "names": [(name, self.principals[name].grants) for name in sorted(names)],
            "revoked": revocations,
            "users": sorted(users),
        }
        return data | self._roles_to_dict(caller)

    def _roles_to_dict(self, caller: Caller | None) -> dict[str, Any]:
        roles: Roles = self.roles
        user_roles: UserRoles = self.user_roles
        if caller is not None and not caller.is_admin:
            own = user_roles.get(caller.name) if caller.user_role else None
            user_roles = {} if own is None else {caller.name: own}
            roles = {name: roles[name] for name in own or ()}
        return {
            "roles": sorted(roles.items()),
            "user_roles": sorted(user_roles.items()),
            "auth_enabled": self.auth_enabled,
        }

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


# The rules of a new cluster, in which only roles limit what clients can do.
UNRESTRICTED = Access(required=False, principals={}, revoked=())


def _earlier_clock_s(revocation: Revocation) -> int:
    """Estimate the current time from a revocation that is being added, in Unix seconds.

    An admin normally revokes all certificates issued up to now, so `serial` is the time on the
    admin's machine. `timestamp_ms` is the time on the leader. The result decides which older
    revocations have expired. A clock that runs ahead would drop them too soon and make revoked
    certificates usable again, so the earlier of the two times is used.
    """
    return min(revocation.serial, revocation.timestamp_ms) // 1_000


def access_from_dict(data: Mapping[str, Any], previous: Access = UNRESTRICTED) -> Access:
    """Rebuild the rules from the output of `Access.to_dict`, reusing parts of `previous`."""
    principals = {}
    for name, grants in data["names"]:
        permissions = previous.principals.get(name)
        if permissions is None or permissions.grants != grants:
            permissions = Permissions(map(Grant._make, grants))
        principals[name] = permissions
    roles = {name: tuple(map(RangePermission._make, rows)) for name, rows in data["roles"]}
    user_roles = {user: tuple(names) for user, names in data["user_roles"]}
    if not all(name in roles for names in user_roles.values() for name in names):
        raise ValueError("a user has a role that does not exist")
    return Access(
        required=data["required"],
        principals=principals,
        revoked=tuple(map(Revocation._make, data["revoked"])),
        users=map(User._make, data["users"]),
        roles=roles,
        user_roles=user_roles,
        auth_enabled=data["auth_enabled"],
    )


def unpack_access(packed: bytes, previous: Access = UNRESTRICTED) -> Access:
    """Deserialize the output of `Access.pack`.

    Args:
        packed: The serialized rules. Empty bytes stand for `UNRESTRICTED`.
        previous: Earlier rules. Unchanged permissions are reused, as they are costly to index.
    """
    return access_from_dict(unpack(packed, use_list=False), previous) if packed else UNRESTRICTED


def _check_operation(
    name: str, permissions: Permissions | None, op: Operation, may_use_lease: LeaseCheck | None
) -> Denial | None:
    kind = op.kind
    for argument, scope in _SCOPES_BY_OPERATION[kind.name]:
        if scope is Scope.LEASE:
            lease = getattr(op, argument)
            if lease and may_use_lease and not may_use_lease(name, permissions, lease):
                return ForeignLease(name, lease)
            if lease and permissions is not None and not permissions.has_write_grant:
                return MissingGrant(name, permissions.summary(), kind.name, True, None)
        elif permissions is not None:
            start, end = _key_range(op, argument, scope)
            write = kind.route == "write"
            # A `copy` operation only reads its source keys, unless it moves them.
            if type(op) is ops.Copy and scope is Scope.SOURCE:
                write = op.move
            if not permissions.covers(start, end, write):
                return MissingGrant(name, permissions.summary(), kind.name, write, (start, end))
    return None


def _check_compare(name: str, permissions: Permissions | None, compare: Compare) -> Denial | None:
    end = compare.key + b"\0" if compare.end is None else compare.end
    if permissions is None or permissions.covers(compare.key, end, write=False):
        return None
    return MissingGrant(name, permissions.summary(), compare.target, False, (compare.key, end))


def _key_range(op: Any, argument: str, scope: Scope) -> tuple[bytes, bytes]:
    """Return the key range that an argument of an operation refers to."""
    start = getattr(op, argument, b"")
    if scope is Scope.KEY:
        return start, start + b"\0"
    if scope is Scope.RANGE:
        return start, op.end
    if scope in (Scope.PREFIX, Scope.SOURCE):
        return start, end_of_prefix(start)
    if scope is Scope.LOCK:
        return start + b"/", end_of_prefix(start + b"/")
    return b"", b""


# -- formatting for error messages ---------------------------------------------------------------
def format_range(start: bytes, end: bytes) -> str:
    """Describe the keys in [start, end). An empty `end` means unbounded."""
    if end == end_of_prefix(start):
        return f"the prefix {quote_key(start)}" if start else "all keys"
    if end == start + b"\0":
        return quote_key(start)
    return f"the keys from {quote_key(start)} " + (f"to {quote_key(end)}" if end else "onwards")


def _suggest_prefix(start: bytes, end: bytes) -> str:
    """Return a prefix that covers the range, or a placeholder.

    An admin may paste the result into a shell, so it must not contain any special character.
    """
    is_key_or_prefix = end in (start + b"\0", end_of_prefix(start))
    if is_key_or_prefix and len(start) <= MAX_SHOWN_KEY_BYTES and _SHELL_SAFE.fullmatch(start):
        return start.decode()
    return "PREFIX"
