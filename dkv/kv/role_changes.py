"""Changes of named roles and their users, with the semantics of etcd's Auth service.

Holding the role `root` is the same as being an admin, so it is recorded only in `User.role`. As in
etcd, it can be assigned without having been created.
"""

from dkv.errors import Code
from dkv.ids import is_valid_user_name
from dkv.kv.access import Access
from dkv.kv.response import OperationRejectedError
from dkv.kv.roles import ROOT, Conflict, RangePermission, is_valid_range, is_within_limits
from dkv.protocol import ops

_UserChange = ops.AccessUserDelete | ops.AccessPassword | ops.AccessAssign | ops.AccessUnassign
RoleChange = (
    _UserChange
    | ops.AccessUserAdd
    | ops.AccessRoleAdd
    | ops.AccessRoleDelete
    | ops.AccessRoleGrant
    | ops.AccessRoleRemove
    | ops.AccessAuth
)


def apply_role_change(access: Access, op: RoleChange, author: str, timestamp_ms: int) -> Access:
    """Return the rules after an operation, or `access` itself if nothing changes.

    Args:
        access: The current rules.
        op: The operation.
        author: The admin who sent it.
        timestamp_ms: The time of the change, in Unix milliseconds.

    Raises:
        OperationRejectedError: An argument is invalid, a limit would be exceeded, or there is a
            `Conflict`.
    """
    match op:
        case ops.AccessUserAdd():
            new = _add_user(access, op, author, timestamp_ms)
        case ops.AccessRoleAdd():
            new = _add_role(access, op.name)
        case ops.AccessRoleDelete():
            new = _delete_role(access, op.name, author, timestamp_ms)
        case ops.AccessRoleGrant():
            permission = RangePermission(op.start, op.end, op.write, author, timestamp_ms)
            new = _grant_permission(access, op.name, permission)
        case ops.AccessRoleRemove():
            new = _remove_permission(access, op)
        case ops.AccessAuth():
            new = _set_auth(access, op.on)
        case _:
            new = _change_user(access, op, author, timestamp_ms)
    if not is_within_limits(new.roles, new.user_roles):
        raise OperationRejectedError(Code.TOO_LARGE)
    return new


def _require(condition: bool, conflict: Conflict) -> None:
    if not condition:
        raise OperationRejectedError(Code.CONDITION_FAILED, conflict.value)


def _add_user(access: Access, op: ops.AccessUserAdd, author: str, timestamp_ms: int) -> Access:
    _require(op.name not in access.users, Conflict.USER_EXISTS)
    # A new user must not inherit what was granted to a certificate or an earlier user.
    _require(not access.grants_of(op.name), Conflict.NAME_HAS_GRANTS)
    access = access.set_user(op.name, "writer", op.password, author, timestamp_ms)
    return access.replace(user_roles=access.user_roles | {op.name: ()})


def _change_user(access: Access, op: _UserChange, author: str, timestamp_ms: int) -> Access:
    _require(op.name in access.users, Conflict.USER_NOT_FOUND)
    is_protected = access.auth_enabled and op.name == ROOT
    roles = set(access.user_roles.get(op.name, ()))
    match op:
        case ops.AccessUserDelete():
            _require(not is_protected, Conflict.ROOT_REQUIRED)
            return access.set_user(op.name, "", None, author, timestamp_ms)
        case ops.AccessPassword():
            return access.set_user(
                op.name, access.user_role(op.name), op.password, author, timestamp_ms
            )
        case ops.AccessAssign() if op.role == ROOT:
            return access.set_user(op.name, "admin", None, author, timestamp_ms)
        case ops.AccessUnassign() if op.role == ROOT:
            _require(not is_protected, Conflict.ROOT_REQUIRED)
            _require(access.user_role(op.name) == "admin", Conflict.ROLE_NOT_ASSIGNED)
            return _demote(access, [op.name], author, timestamp_ms)
        case ops.AccessAssign():
            _require(op.role in access.roles, Conflict.ROLE_NOT_FOUND)
            if op.role in roles:
                return access
            roles.add(op.role)
        case ops.AccessUnassign():
            _require(op.role in roles, Conflict.ROLE_NOT_ASSIGNED)
            roles.remove(op.role)
    user = access.users[op.name]._replace(author=author, timestamp_ms=timestamp_ms)
    return access.replace(
        users=(access.users | {op.name: user}).values(),
        user_roles=access.user_roles | {op.name: tuple(sorted(roles))},
    )


def _demote(access: Access, admins: list[str], author: str, timestamp_ms: int) -> Access:
    """Restrict admins to their named roles and grants."""
    users = access.users.copy()
    user_roles = access.user_roles.copy()
    for name in admins:
        users[name] = users[name]._replace(role="writer", author=author, timestamp_ms=timestamp_ms)
        user_roles.setdefault(name, ())
    return access.replace(users=users.values(), user_roles=user_roles)


def _add_role(access: Access, name: str) -> Access:
    if not is_valid_user_name(name):
        raise OperationRejectedError(Code.INVALID)
    _require(name not in access.roles, Conflict.ROLE_EXISTS)
    return access.replace(roles=access.roles | {name: ()})


def _delete_role(access: Access, name: str, author: str, timestamp_ms: int) -> Access:
    _require(not (access.auth_enabled and name == ROOT), Conflict.ROOT_REQUIRED)
    _require(name in access.roles, Conflict.ROLE_NOT_FOUND)
    if name == ROOT:
        admins = [user.name for user in access.users.values() if user.role == "admin"]
        access = _demote(access, admins, author, timestamp_ms)
    roles = access.roles.copy()
    del roles[name]
    user_roles = {
        user: tuple(role for role in assigned if role != name)
        for user, assigned in access.user_roles.items()
    }
    return access.replace(roles=roles, user_roles=user_roles)


def _permissions_by_range(access: Access, role: str) -> dict[tuple[bytes, bytes], RangePermission]:
    _require(role in access.roles, Conflict.ROLE_NOT_FOUND)
    return {(permission.start, permission.end): permission for permission in access.roles[role]}


def _grant_permission(access: Access, role: str, new: RangePermission) -> Access:
    if not is_valid_range(new.start, new.end):
        raise OperationRejectedError(Code.INVALID)
    permissions = _permissions_by_range(access, role)
    old = permissions.get((new.start, new.end))
    if old is not None and old.write == new.write:
        return access
    permissions[new.start, new.end] = new
    ordered = sorted(permissions.values(), key=lambda permission: permission.start)
    return access.replace(roles=access.roles | {role: tuple(ordered)})


def _remove_permission(access: Access, op: ops.AccessRoleRemove) -> Access:
    permissions = _permissions_by_range(access, op.name)
    _require((op.start, op.end) in permissions, Conflict.PERMISSION_NOT_FOUND)
    del permissions[op.start, op.end]
    return access.replace(roles=access.roles | {op.name: tuple(permissions.values())})


def _set_auth(access: Access, on: bool) -> Access:
    if on == access.auth_enabled:
        return access
    if on:
        _require(ROOT in access.users, Conflict.ROOT_NOT_FOUND)
        _require(access.user_role(ROOT) == "admin", Conflict.ROOT_NOT_ADMIN)
    return access.replace(auth_enabled=on)
