"""The methods of etcd's Auth service that change users and roles.

Each sends one operation, which the state machine authorizes and applies. A handler that validates
its request or hashes a password denies non-admins first.
"""

from base64 import b64decode

from dkv._ids import is_valid_user_name
from dkv._limits import MAX_NAME_BYTES
from dkv._protocol import ops
from dkv._protocol.ranges import KeyRange
from dkv.client import ConditionFailed
from dkv_actors.core.kv.access import ADMIN, ROOT, Conflict, is_valid_range, is_valid_role_name
from dkv_services.etcd.auth.authenticator import Authenticator
from dkv_services.etcd.auth.passwords import is_bcrypt_hash
from dkv_services.etcd.auth.role_view import list_roles
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import FAILED_PRECONDITION, EtcdError, invalid_argument
from dkv_services.etcd.handlers.auth import require_admin
from dkv_services.etcd.limits import MAX_BCRYPT_COST, MAX_PASSWORD_BYTES
from dkv_services.etcd.proto import etcd_pb2 as pb

_INVALID_MANAGEMENT = "invalid auth management"
# This must not be "already exists", which scripts ignore before they assign the role.
_RESERVED_ROLE = (
    "dkv: reserved role name; choose another (reader, writer, backup and root are built in, admin "
    "is called root, and @NAME belongs to the user NAME)"
)
_CONFLICT_MESSAGES: dict[int, str] = {
    Conflict.USER_EXISTS: "user name already exists",
    Conflict.USER_NOT_FOUND: "user name not found",
    Conflict.ROLE_EXISTS: "role name already exists",
    Conflict.ROLE_NOT_FOUND: "role name not found",
    Conflict.ROLE_NOT_ASSIGNED: "role is not granted to the user",
    Conflict.PERMISSION_NOT_FOUND: "permission is not granted to the role",
    Conflict.ROOT_NOT_FOUND: "root user does not exist",
    Conflict.ROOT_NOT_ADMIN: "root user does not have root role",
}


async def enable(call: EtcdCall, _request: pb.AuthEnableRequest) -> pb.AuthEnableResponse:
    """Require authentication on all etcd ports of the cluster."""
    _require_secured_node(call)
    return pb.AuthEnableResponse(header=await _change(call, ops.AccessAuth(on=True)))


async def disable(call: EtcdCall, _request: pb.AuthDisableRequest) -> pb.AuthDisableResponse:
    """Undo `enable`. This never opens a port that the node's options keep closed."""
    _require_secured_node(call)
    if not (call.node.settings.is_open or call.node.settings.shared_user):
        await require_admin(call)
        raise _failed_precondition(
            "dkv: this port always requires authentication; start the node with --etcd-open"
        )
    return pb.AuthDisableResponse(header=await _change(call, ops.AccessAuth(on=False)))


async def user_add(call: EtcdCall, request: pb.AuthUserAddRequest) -> pb.AuthUserAddResponse:
    """Create a user without roles."""
    await require_admin(call)
    _check_new_name(request.name, "user")
    password_hash = "" if request.options.no_password else await _hash_password(call, request)
    op = ops.AccessUserAdd(request.name, password_hash)
    return pb.AuthUserAddResponse(header=await _change(call, op))


async def user_delete(
    call: EtcdCall, request: pb.AuthUserDeleteRequest
) -> pb.AuthUserDeleteResponse:
    """Delete a user, which invalidates its tokens and ends its streams."""
    op = ops.AccessUserDelete(_lookup_name(request.name))
    return pb.AuthUserDeleteResponse(header=await _change(call, op))


async def user_change_password(
    call: EtcdCall, request: pb.AuthUserChangePasswordRequest
) -> pb.AuthUserChangePasswordResponse:
    """Set a user's password, which invalidates its tokens."""
    await require_admin(call)
    op = ops.AccessPassword(_lookup_name(request.name), await _hash_password(call, request))
    return pb.AuthUserChangePasswordResponse(header=await _change(call, op))


async def user_grant_role(
    call: EtcdCall, request: pb.AuthUserGrantRoleRequest
) -> pb.AuthUserGrantRoleResponse:
    """Assign a role to a user."""
    op = ops.AccessAssign(_lookup_name(request.user), await _lookup_role(call, request.role))
    return pb.AuthUserGrantRoleResponse(header=await _change(call, op))


async def user_revoke_role(
    call: EtcdCall, request: pb.AuthUserRevokeRoleRequest
) -> pb.AuthUserRevokeRoleResponse:
    """Take a role from a user."""
    op = ops.AccessUnassign(_lookup_name(request.name), await _lookup_role(call, request.role))
    return pb.AuthUserRevokeRoleResponse(header=await _change(call, op))


async def role_add(call: EtcdCall, request: pb.AuthRoleAddRequest) -> pb.AuthRoleAddResponse:
    """Create a role without permissions."""
    rules = await require_admin(call)
    if request.name == ROOT:  # It is built in, but etcd's setup scripts create it.
        return pb.AuthRoleAddResponse(header=rules.header)
    _check_new_name(request.name, "role")
    return pb.AuthRoleAddResponse(header=await _change(call, ops.AccessRoleAdd(request.name)))


async def role_delete(
    call: EtcdCall, request: pb.AuthRoleDeleteRequest
) -> pb.AuthRoleDeleteResponse:
    """Delete a role, and take it from its users."""
    if request.role == ROOT:  # It cannot be deleted, but it is not listed once nobody has it.
        rules = await require_admin(call)
        if ADMIN in list_roles(rules.access):
            raise invalid_argument(_INVALID_MANAGEMENT)
        return pb.AuthRoleDeleteResponse(header=rules.header)
    op = ops.AccessRoleDelete(await _lookup_role(call, request.role))
    return pb.AuthRoleDeleteResponse(header=await _change(call, op))


async def role_grant_permission(
    call: EtcdCall, request: pb.AuthRoleGrantPermissionRequest
) -> pb.AuthRoleGrantPermissionResponse:
    """Add a permission to a role, or replace its permission for the same range."""
    rules = await require_admin(call)
    if not request.HasField("perm"):
        raise invalid_argument("permission not given")
    permission = request.perm
    start, end = KeyRange.from_etcd(permission.key, permission.range_end)
    if not is_valid_range(start, end):
        raise invalid_argument(_INVALID_MANAGEMENT)
    if request.name == ROOT:  # It already permits everything.
        return pb.AuthRoleGrantPermissionResponse(header=rules.header)
    if permission.permType not in (pb.Permission.READ, pb.Permission.READWRITE):
        raise invalid_argument("dkv: write-only permissions are not supported; use readwrite")
    write = permission.permType == pb.Permission.READWRITE
    role = await _lookup_role(call, request.name)
    op = ops.AccessRoleGrant(role, start, end, write, replace=True)
    return pb.AuthRoleGrantPermissionResponse(header=await _change(call, op))


async def role_revoke_permission(
    call: EtcdCall, request: pb.AuthRoleRevokePermissionRequest
) -> pb.AuthRoleRevokePermissionResponse:
    """Remove a role's permission for exactly the given range."""
    start, end = KeyRange.from_etcd(request.key, request.range_end)
    op = ops.AccessRoleRemove(await _lookup_role(call, request.role), start, end)
    return pb.AuthRoleRevokePermissionResponse(header=await _change(call, op))


async def _change(call: EtcdCall, op: ops.Operation) -> pb.ResponseHeader:
    try:
        reply = await call.execute(op)
    except ConditionFailed as error:
        if error.mod_revision == Conflict.ROOT_REQUIRED:
            raise invalid_argument(_INVALID_MANAGEMENT) from None
        if error.mod_revision == Conflict.RESERVED_ROLE:
            raise invalid_argument(_RESERVED_ROLE) from None
        if message := _CONFLICT_MESSAGES.get(error.mod_revision):
            raise _failed_precondition(message) from None
        raise
    await call.node.singleton(Authenticator).catch_up()
    return call.header(reply.store_revision)


def _failed_precondition(message: str) -> EtcdError:
    return EtcdError(FAILED_PRECONDITION, f"etcdserver: {message}")


def _require_secured_node(call: EtcdCall) -> None:
    if call.node.settings.keys is None:
        raise _failed_precondition(
            "dkv: a node that runs with --insecure cannot authenticate clients; "
            "use a cluster with certificates and --etcd-open"
        )


def _check_new_name(name: str, kind: str) -> None:
    if not name:
        raise invalid_argument(f"{kind} name is empty")
    if not is_valid_user_name(name):
        raise invalid_argument(
            f"dkv: invalid {kind} name; use up to {MAX_NAME_BYTES} letters, digits, '.', '_', '-', "
            "':' and '@', starting with a letter or digit"
        )


def _lookup_name(name: str) -> str:
    """Replace an impossible name with one that the node accepts, and reports as not found."""
    return name if is_valid_user_name(name) else "?"


async def _lookup_role(call: EtcdCall, name: str) -> str:
    """Return dkv's name for a role. An impossible name is replaced as in `_lookup_name`."""
    if name == ADMIN:  # An etcd client means a role of its own, which must not make an admin.
        await require_admin(call)
        raise invalid_argument(_RESERVED_ROLE)
    if name == ROOT:
        return ADMIN
    return name if is_valid_role_name(name) else "?"


async def _hash_password(
    call: EtcdCall, request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest
) -> str:
    """Return the hash to store, or "" if the request has no password."""
    if not request.password:
        return _decode_hash(request.hashedPassword) if request.hashedPassword else ""
    password_hash = await call.node.singleton(Authenticator).hash_password(request.password)
    if password_hash is None:
        raise invalid_argument(f"dkv: password is too long; use at most {MAX_PASSWORD_BYTES} bytes")
    return password_hash


def _decode_hash(encoded: str) -> str:
    try:
        password_hash = b64decode(encoded, validate=True).decode()
    except ValueError:
        password_hash = ""
    if not is_bcrypt_hash(password_hash):
        raise invalid_argument(
            "dkv: invalid hashedPassword; send a base64-encoded bcrypt hash with a cost of at most "
            f"{MAX_BCRYPT_COST}"
        )
    return password_hash
