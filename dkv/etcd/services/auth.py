"""etcd's Auth service: logging in, and reading users and roles. See also `auth_changes`."""

from dkv.etcd.auth.authenticator import Authenticator
from dkv.etcd.auth.role_view import RoleView, to_etcd_permission, view_roles
from dkv.etcd.budgets import Budgets
from dkv.etcd.call import Call
from dkv.etcd.errors import FAILED_PRECONDITION, EtcdError, permission_denied
from dkv.etcd.proto import etcd_pb2 as pb
from dkv.kv.access import Access, access_from_dict
from dkv.kv.roles import ROOT
from dkv.protocol import ops


async def authenticate(call: Call, request: pb.AuthenticateRequest) -> pb.AuthenticateResponse:
    """Exchange a user name and password for a token."""
    authenticator = call.node.singleton(Authenticator)
    connection = call.connection
    assert connection is not None
    # This counts failed and pending logins, so it is decremented again only on success.
    attempts = connection.login_attempts
    connection.login_attempts += 1
    token = await authenticator.log_in(request.name, request.password, connection.host, attempts)
    # From here on, count the memory and CPU time of the connection and of this call against the
    # user's own budget, instead of the budget that all unauthenticated connections share.
    budget = call.node.singleton(Budgets).for_user(request.name)
    connection.assign(budget)
    call.account.move_to(budget)
    connection.login_attempts -= 1
    return pb.AuthenticateResponse(header=await _read_header(call), token=token)


async def status(call: Call, _request: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
    """Report whether authentication is enabled."""
    is_enabled = await call.node.singleton(Authenticator).is_enabled()
    # dkv has no equivalent of etcd's auth revision, so report its initial value.
    return pb.AuthStatusResponse(
        header=await _read_header(call), enabled=is_enabled, authRevision=1
    )


async def user_list(call: Call, _request: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
    """List all users. Requires an admin."""
    header, access = await _read_access(call)
    _check_admin(call, access)
    return pb.AuthUserListResponse(header=header, users=sorted(access.users))


async def user_get(call: Call, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
    """Return a user's roles. Only an admin may query other users."""
    header, access = await _read_access(call)
    if request.name != call.user:
        _check_admin(call, access)
    if request.name not in access.users:
        raise EtcdError(FAILED_PRECONDITION, "etcdserver: user name not found")
    return pb.AuthUserGetResponse(header=header, roles=view_roles(access).user_roles[request.name])


async def role_list(call: Call, _request: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
    """List all roles. Requires an admin."""
    header, access = await _read_access(call)
    _check_admin(call, access)
    return pb.AuthRoleListResponse(header=header, roles=_list_roles(access, view_roles(access)))


async def role_get(call: Call, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
    """Return a role's permissions. Only an admin may query a role other than their own."""
    header, access = await _read_access(call)
    view = view_roles(access)
    if request.role not in view.user_roles.get(call.user, ()):
        _check_admin(call, access)
    if request.role not in _list_roles(access, view):
        raise EtcdError(FAILED_PRECONDITION, "etcdserver: role name not found")
    if request.role == ROOT:
        all_keys = to_etcd_permission(b"", b"", write=True)
        return pb.AuthRoleGetResponse(header=header, perm=[all_keys])
    return pb.AuthRoleGetResponse(header=header, perm=view.roles[request.role])


async def require_admin(call: Call) -> None:
    """Deny a non-admin early, before its request is validated or a password is hashed for it."""
    _header, access = await _read_access(call)
    _check_admin(call, access)


async def _read_header(call: Call) -> pb.ResponseHeader:
    # The key is arbitrary: the read only serves to learn the store's revision.
    reply = await call.execute(ops.Get(key=b"\0", serializable=True))
    return call.header(reply.revision)


async def _read_access(call: Call) -> tuple[pb.ResponseHeader, Access]:
    """Read the users and permissions. The node shows non-admins only their own."""
    reply = await call.execute(ops.Access())
    return call.header(reply.revision), access_from_dict(reply.result)


def _check_admin(call: Call, access: Access) -> None:
    # `call.user` is empty if this server allows anonymous access, which is unrestricted.
    if call.user and access.user_role(call.user) != "admin":
        raise permission_denied()


def _list_roles(access: Access, view: RoleView) -> list[str]:
    names = set(view.roles)
    # As in etcd, `root` is listed once it is created. For `dkvctl`'s admins, it is implicit.
    if any(ROOT in view.user_roles[user] for user in access.users.keys() - access.user_roles):
        names.add(ROOT)
    return sorted(names)
