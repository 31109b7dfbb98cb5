"""etcd's Auth service: logging in, and reading users and roles. See also `auth_changes`."""

from typing import NamedTuple

from dkv._protocol import ops
from dkv._protocol.access import AccessList
from dkv_actors.core.kv.access import ADMIN, BUILT_IN_ROLES, ROOT, Access, access_from_result
from dkv_services.etcd.auth.authenticator import Authenticator
from dkv_services.etcd.auth.role_view import list_roles, to_etcd_names, to_etcd_permissions
from dkv_services.etcd.budgets import Budgets
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import FAILED_PRECONDITION, EtcdError, permission_denied
from dkv_services.etcd.proto import etcd_pb2 as pb


class VisibleRules(NamedTuple):
    """The rules that the node shows to a caller. Only an admin sees those of other users."""

    header: pb.ResponseHeader
    access: Access
    caller_roles: frozenset[str]


async def authenticate(call: EtcdCall, request: pb.AuthenticateRequest) -> pb.AuthenticateResponse:
    """Exchange a user name and password for a token."""
    authenticator = call.node.singleton(Authenticator)
    assert call.memory is not None
    connection = call.memory.connection
    # This counts failed and pending logins, so it is decremented again only on success.
    attempts = connection.login_attempts
    connection.login_attempts += 1
    token = await authenticator.log_in(request.name, request.password, connection.host, attempts)
    # From here on, count the memory and CPU time of the connection and of this call against the
    # user's own budget, instead of the budget that all unauthenticated connections share.
    if caller := authenticator.recognize(token, connection):
        budget = call.node.singleton(Budgets).for_user(caller.user)
        call.memory.assign(caller, budget)
        call.account.move_to(budget)
    connection.login_attempts -= 1
    return pb.AuthenticateResponse(header=await _read_header(call), token=token)


async def status(call: EtcdCall, _request: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
    """Report whether authentication is enabled."""
    is_enabled = await call.node.singleton(Authenticator).is_enabled()
    # dkv has no equivalent of etcd's auth revision, so report its initial value.
    return pb.AuthStatusResponse(
        header=await _read_header(call), enabled=is_enabled, authRevision=1
    )


async def user_list(call: EtcdCall, _request: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
    """List all users. Requires an admin."""
    rules = await require_admin(call)
    return pb.AuthUserListResponse(header=rules.header, users=sorted(rules.access.users))


async def user_get(call: EtcdCall, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
    """Return a user's roles. Only an admin may query other users."""
    rules = await (read_rules(call) if request.name == call.user else require_admin(call))
    user = rules.access.users.get(request.name)
    if user is None:
        raise EtcdError(FAILED_PRECONDITION, "etcdserver: user name not found")
    return pb.AuthUserGetResponse(header=rules.header, roles=to_etcd_names(user.roles))


async def role_list(call: EtcdCall, _request: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
    """List all roles. Requires an admin."""
    rules = await require_admin(call)
    names = to_etcd_names(list_roles(rules.access))
    return pb.AuthRoleListResponse(header=rules.header, roles=names)


async def role_get(call: EtcdCall, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
    """Return a role's permissions. Only an admin may query a role other than their own."""
    header, access, caller_roles = await read_rules(call)
    role = ADMIN if request.role == ROOT else request.role
    if caller_roles.isdisjoint((role, ADMIN)):
        raise permission_denied()
    if request.role == ADMIN or not (role in access.roles or role in BUILT_IN_ROLES):
        raise EtcdError(FAILED_PRECONDITION, "etcdserver: role name not found")
    return pb.AuthRoleGetResponse(header=header, perm=to_etcd_permissions(access, role))


async def read_rules(call: EtcdCall) -> VisibleRules:
    """Read the rules as the caller."""
    response = await call.execute(ops.Access())
    rules = AccessList.from_wire(response.result)
    header = call.header(response.store_revision)
    return VisibleRules(header, access_from_result(rules), frozenset(rules.caller_roles))


async def require_admin(call: EtcdCall) -> VisibleRules:
    """Return all rules, or deny the call if the caller is not an admin."""
    rules = await read_rules(call)
    if ADMIN not in rules.caller_roles:
        raise permission_denied()
    return rules


async def _read_header(call: EtcdCall) -> pb.ResponseHeader:
    # The key is arbitrary: the read only serves to learn the store's revision.
    reply = await call.execute(ops.Get(key=b"\0", serializable=True))
    return call.header(reply.store_revision)
