"""The operations that change the rules, with the semantics of etcd's Auth service.

A personal role exists only while it has a permission and is assigned to its user.
"""

from collections.abc import Iterable
from enum import IntEnum

from msgspec.structs import replace

from dkv._errors import Code
from dkv._ids import is_valid_user_name, personal_role
from dkv._protocol import ops
from dkv._protocol.access import RangePermission, Revocation, User
from dkv_actors.core.kv.access.revocations import RevocationId, revocation_id
from dkv_actors.core.kv.access.roles import (
    ADMIN,
    BUILT_IN_ROLES,
    ROOT,
    is_reserved_role,
    is_valid_range,
    is_valid_role_name,
    personal_role_owner,
)
from dkv_actors.core.kv.access.rules import Access
from dkv_actors.core.kv.access.users import password_id
from dkv_actors.core.kv.response import OperationRejectedError
from dkv_actors.core.limits import MAX_RESERVED_REVOCATIONS, MAX_REVOCATIONS
from dkv_actors.core.messages.payloads import Caller, Credential

_UserChange = ops.AccessUserDelete | ops.AccessPassword | ops.AccessAssign | ops.AccessUnassign
_RoleChange = ops.AccessRoleAdd | ops.AccessRoleDelete | ops.AccessRoleGrant | ops.AccessRoleRemove
AccessChange = (
    _UserChange
    | _RoleChange
    | ops.AccessUserAdd
    | ops.AccessAuth
    | ops.AccessTokenKey
    | ops.AccessRevoke
    | ops.AccessUnrevoke
    | ops.AccessReset
)


class Conflict(IntEnum):
    """Why a change of users or roles failed. It is the `mod_revision` of CONDITION_FAILED."""

    USER_EXISTS = 1
    USER_NOT_FOUND = 2
    ROLE_EXISTS = 3
    ROLE_NOT_FOUND = 4
    ROLE_NOT_ASSIGNED = 5
    PERMISSION_NOT_FOUND = 6
    ROOT_NOT_FOUND = 7
    ROOT_NOT_ADMIN = 8
    ROOT_REQUIRED = 9
    RESERVED_ROLE = 10


def apply_change(access: Access, op: AccessChange, caller: Caller, timestamp_ms: int) -> Access:
    """Return the rules after an operation, or `access` itself if nothing changes.

    Args:
        access: The current rules.
        op: The operation, which `Access.check` has permitted.
        caller: The admin who sent it.
        timestamp_ms: The time of the change, in Unix milliseconds.

    Raises:
        OperationRejectedError: An argument is invalid, a limit would be exceeded, the operation
            needs another kind of credential, or there is a `Conflict`.
    """
    if not _has_credential_for(caller, op):
        raise OperationRejectedError(Code.DENIED)
    author = caller.name
    if isinstance(op, _UserChange):
        return _change_user(access, op, author, timestamp_ms)
    if isinstance(op, _RoleChange):
        return _change_role(access, op, author, timestamp_ms)
    match op:
        case ops.AccessUserAdd():
            user = _create_user(access, op.name, op.password, author, timestamp_ms)
            return _check_limits(_with_user(access, user))
        case ops.AccessAuth():
            return _set_auth(access, op.on)
        case ops.AccessTokenKey():
            return _set_token_key(access, op)
        case ops.AccessRevoke():
            revocation = Revocation(op.name, op.serial, op.until, op.key, author, timestamp_ms)
            return _revoke(access, revocation, caller)
        case ops.AccessUnrevoke():
            return _unrevoke(access, RevocationId(op.name, op.serial, op.author, op.key), caller)
        case ops.AccessReset():
            is_reset = access.auth_enabled and not access.users and not access.roles
            return access if is_reset else reset_access(access.revoked)


def reset_access(revoked: Iterable[Revocation]) -> Access:
    """Return rules that have these revocations, and no users or roles.

    Authentication is enabled, because an intruder may have disabled it to reopen an etcd port.
    """
    return Access(revoked=tuple(revoked), auth_enabled=True)


def _has_credential_for(caller: Caller, op: AccessChange) -> bool:
    if caller.credential == Credential.TRUSTED:
        return True
    if isinstance(op, ops.AccessUnrevoke | ops.AccessReset):
        # An intruder could assign the admin role to any recent certificate, but only the CA can
        # put the role into one.
        return caller.credential == Credential.CERTIFICATE and caller.role == ADMIN
    # Whoever sets a token key can log in as its user, unnoticed, even after being revoked. So only
    # a node's own etcd port may.
    return not isinstance(op, ops.AccessTokenKey)


def _require(condition: bool, conflict: Conflict) -> None:
    if not condition:
        raise OperationRejectedError(Code.CONDITION_FAILED, conflict.value)


def _check_limits(access: Access) -> Access:
    if not access.is_within_limits():
        raise OperationRejectedError(Code.TOO_LARGE)
    return access


def _set_auth(access: Access, on: bool) -> Access:
    if on == access.auth_enabled:
        return access
    if on:
        _require(ROOT in access.users, Conflict.ROOT_NOT_FOUND)
        _require(ADMIN in access.users[ROOT].roles, Conflict.ROOT_NOT_ADMIN)
    return access.replace(auth_enabled=on)


# -- users ---------------------------------------------------------------------------------------
def _with_user(access: Access, user: User) -> Access:
    return access.replace(users=(access.users | {user.name: user}).values())


def _create_user(access: Access, name: str, password: str, author: str, timestamp_ms: int) -> User:
    if not is_valid_user_name(name):
        raise OperationRejectedError(Code.INVALID)
    _require(name not in access.users, Conflict.USER_EXISTS)
    return User(
        name, (), password, _password_serial(access, name, timestamp_ms), author, timestamp_ms
    )


def _password_serial(access: Access, name: str, timestamp_ms: int) -> int:
    # A revoked serial may come from a clock that runs ahead. It must not cover a new password.
    return max(timestamp_ms, access.lowest_valid_serial(name), 1)


def _change_user(access: Access, op: _UserChange, author: str, timestamp_ms: int) -> Access:
    _require(op.name in access.users, Conflict.USER_NOT_FOUND)
    user = replace(access.users[op.name], author=author, timestamp_ms=timestamp_ms)
    is_protected = access.auth_enabled and op.name == ROOT
    match op:
        case ops.AccessUserDelete():
            _require(not is_protected, Conflict.ROOT_REQUIRED)
            others = (other for other in access.users.values() if other.name != op.name)
            return _delete_role(access.replace(users=others), personal_role(op.name))
        case ops.AccessPassword():
            return _set_password(access, user, op.password)
        case ops.AccessAssign():
            return _assign(access, user, op.role)
        case ops.AccessUnassign():
            _require(not (is_protected and op.role == ADMIN), Conflict.ROOT_REQUIRED)
            _require(op.role in user.roles, Conflict.ROLE_NOT_ASSIGNED)
            access = _with_user(access, _without_role(user, op.role))
            return _delete_role(access, op.role) if personal_role_owner(op.role) else access


def _set_password(access: Access, user: User, password: str) -> Access:
    if password == user.password:
        return access
    serial = _password_serial(access, user.name, user.timestamp_ms)
    access = _with_user(access, replace(user, password=password, serial=serial, token_key=b""))
    return _check_limits(access) if password else access


def _set_token_key(access: Access, op: ops.AccessTokenKey) -> Access:
    """Store a token key, unless the password from which it was derived has changed since."""
    user = access.users.get(op.name)
    if user is None or not user.password or password_id(user) != op.password_id:
        raise OperationRejectedError(Code.CONDITION_FAILED)
    if user.token_key == op.public_key:
        return access
    return _with_user(access, replace(user, token_key=op.public_key))


def _assign(access: Access, user: User, role: str) -> Access:
    _require(role != ROOT and personal_role_owner(role) in ("", user.name), Conflict.RESERVED_ROLE)
    _require(role in access.roles or role in BUILT_IN_ROLES, Conflict.ROLE_NOT_FOUND)
    if role in user.roles:
        return access
    user = replace(user, roles=tuple(sorted((*user.roles, role))))
    return _check_limits(_with_user(access, user))


def _without_role(user: User, role: str) -> User:
    if role not in user.roles:
        return user
    return replace(user, roles=tuple(other for other in user.roles if other != role))


# -- roles ---------------------------------------------------------------------------------------
def _change_role(access: Access, op: _RoleChange, author: str, timestamp_ms: int) -> Access:
    _require(not is_reserved_role(op.name), Conflict.RESERVED_ROLE)
    match op:
        case ops.AccessRoleAdd():
            return _add_role(access, op.name)
        case ops.AccessRoleDelete():
            _require(op.name in access.roles, Conflict.ROLE_NOT_FOUND)
            return _delete_role(access, op.name)
        case ops.AccessRoleGrant():
            permission = RangePermission(op.start, op.end, op.write, author, timestamp_ms)
            return _grant_permission(access, op.name, permission, op.replace)
        case ops.AccessRoleRemove():
            return _remove_permission(access, op)


def _add_role(access: Access, name: str) -> Access:
    if not is_valid_role_name(name):
        raise OperationRejectedError(Code.INVALID)
    _require(not personal_role_owner(name), Conflict.RESERVED_ROLE)
    _require(name not in access.roles, Conflict.ROLE_EXISTS)
    return _check_limits(access.replace(roles=access.roles | {name: ()}))


def _add_personal_role(access: Access, name: str, permission: RangePermission) -> Access:
    """Create and assign the personal role of the user `name`, who is created too if necessary."""
    author = permission.author
    timestamp_ms = permission.timestamp_ms
    user = access.users.get(name) or _create_user(access, name, "", author, timestamp_ms)
    role = personal_role(name)
    access = access.replace(roles=access.roles | {role: (permission,)})
    return _assign(access, replace(user, author=author, timestamp_ms=timestamp_ms), role)


def _delete_role(access: Access, name: str) -> Access:
    roles = dict(access.roles)
    roles.pop(name, None)
    users = (_without_role(user, name) for user in access.users.values())
    return access.replace(users=users, roles=roles)


def _permissions_by_range(access: Access, role: str) -> dict[tuple[bytes, bytes], RangePermission]:
    _require(role in access.roles, Conflict.ROLE_NOT_FOUND)
    return {(permission.start, permission.end): permission for permission in access.roles[role]}


def _grant_permission(access: Access, role: str, new: RangePermission, replace: bool) -> Access:
    if not is_valid_range(new.start, new.end):
        raise OperationRejectedError(Code.INVALID)
    if role not in access.roles and (owner := personal_role_owner(role)):
        return _add_personal_role(access, owner, new)
    permissions = _permissions_by_range(access, role)
    old = permissions.get((new.start, new.end))
    if old is not None and (old.write == new.write or (old.write and not replace)):
        return access
    permissions[new.start, new.end] = new
    ordered = sorted(permissions.values(), key=lambda permission: permission.start)
    return _check_limits(access.replace(roles=access.roles | {role: tuple(ordered)}))


def _remove_permission(access: Access, op: ops.AccessRoleRemove) -> Access:
    permissions = _permissions_by_range(access, op.name)
    _require((op.start, op.end) in permissions, Conflict.PERMISSION_NOT_FOUND)
    del permissions[op.start, op.end]
    if not permissions and personal_role_owner(op.name):
        return _delete_role(access, op.name)
    return access.replace(roles=access.roles | {op.name: tuple(permissions.values())})


# -- revocations ---------------------------------------------------------------------------------
def _revoke(access: Access, new: Revocation, caller: Caller) -> Access:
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
    identity = revocation_id(new)
    remaining = []
    for old in access.revoked:
        if revocation_id(old) == identity:
            if old.until >= new.until:
                return access
        elif old.until >= now_s:
            remaining.append(old)
    updated = access.replace(revoked=(*remaining, new))
    used_reserve = sum(old.author == new.author for old in remaining[MAX_REVOCATIONS:])
    if used_reserve >= MAX_RESERVED_REVOCATIONS and not updated.is_revoked(caller):
        raise OperationRejectedError(Code.TOO_LARGE)
    return updated


def _unrevoke(access: Access, identity: RevocationId, caller: Caller) -> Access:
    """Delete a revocation.

    The caller's certificate must have been issued after the revocation was added. Otherwise an
    attacker with two stolen admin keys could use one to restore the other. The attacker cannot
    get a newer certificate, because issuing one takes the CA key.
    """
    revocation = next((old for old in access.revoked if revocation_id(old) == identity), None)
    if revocation is None:
        return access
    if caller.serial <= revocation.timestamp_ms:
        raise OperationRejectedError(Code.DENIED)
    return access.replace(
        revoked=tuple(old for old in access.revoked if revocation_id(old) != identity)
    )


def _earlier_clock_s(revocation: Revocation) -> int:
    """Estimate the current time from a revocation that is being added, in Unix seconds.

    An admin normally revokes all certificates issued up to now, so `serial` is the time on the
    admin's machine. `timestamp_ms` is the time on the leader. The result decides which older
    revocations have expired. A clock that runs ahead would drop them too soon and make revoked
    certificates usable again, so the earlier of the two times is used.
    """
    return min(revocation.serial, revocation.timestamp_ms) // 1_000
