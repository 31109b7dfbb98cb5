"""etcd's Auth service: logging in, and dkv's access in etcd's words.

An admin has the role `root`. Another user has its dkv role, such as `writer`; if grants restrict
it, it has a role of its own, such as `writer:web`.
"""

from dkv.etcd.auth.authenticator import Users
from dkv.etcd.budgets import Budgets
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import FAILED_PRECONDITION, EtcdError, permission_denied
from dkv.kv.access import Access, access_from_dict
from dkv.protocol.ranges import end_of_prefix

_READ = 0
_READ_WRITE = 2
_COMMON_ROLES = ("reader", "root", "writer")


async def authenticate(call: Call, request: Message) -> Message:
    users = call.node.part(Users)
    name = request.get("name", "")
    client = call.connection
    assert client is not None
    attempts = client.login_attempts
    client.login_attempts += 1
    token = await users.log_in(name, request.get("password", ""), client.host, attempts)
    # From here on, the client no longer competes with unauthenticated ones.
    budget = call.node.part(Budgets).of(name)
    client.assign(budget)
    call.account.move_to(budget)
    client.login_attempts -= 1
    return {"header": await _header(call), "token": token}


async def status(call: Call, _request: Message) -> Message:
    is_enabled = await call.node.part(Users).is_enabled()
    # etcd counts the changes of its users, from 1. dkv does not.
    return {"header": await _header(call), "enabled": is_enabled, "authRevision": 1}


async def user_list(call: Call, _request: Message) -> Message:
    header, access = await _read(call)
    _check_admin(call, access)
    return {"header": header, "users": sorted(access.users)}


async def user_get(call: Call, request: Message) -> Message:
    header, access = await _read(call)
    name = request.get("name", "")
    if name != call.user:
        _check_admin(call, access)
    if name not in access.users:
        raise EtcdError(FAILED_PRECONDITION, "etcdserver: user name not found")
    return {"header": header, "roles": [_role(access, name)]}


async def role_list(call: Call, _request: Message) -> Message:
    header, access = await _read(call)
    _check_admin(call, access)
    return {"header": header, "roles": _roles(access)}


async def role_get(call: Call, request: Message) -> Message:
    header, access = await _read(call)
    role = request.get("role", "")
    if call.user and role != _role(access, call.user):
        _check_admin(call, access)
    if role not in _roles(access):
        raise EtcdError(FAILED_PRECONDITION, "etcdserver: role name not found")
    ceiling, _colon, name = role.partition(":")
    grants = (
        [each[:2] for each in access.principals[name].grants] if name in access.principals else []
    )
    permissions = [
        {
            "permType": _READ_WRITE if write and ceiling != "reader" else _READ,
            "key": prefix,
            "range_end": end_of_prefix(prefix) or b"\0",
        }
        for prefix, write in (grants if name else [(b"", True)])
    ]
    return {"header": header, "perm": permissions}


async def _header(call: Call) -> Message:
    return call.header((await call.ask("get", key=b"\0", serializable=True)).revision)


async def _read(call: Call) -> tuple[Message, Access]:
    """The node tells a user who is no admin only of itself."""
    facts, revision = await call.ask("access")
    return call.header(revision), access_from_dict(facts)


def _check_admin(call: Call, access: Access) -> None:
    if call.user and access.user_role(call.user) != "admin":
        raise permission_denied()


def _role(access: Access, name: str) -> str:
    role = access.user_role(name)
    if role == "admin":
        return "root"
    return f"{role}:{name}" if access.required or name in access.principals else role


def _roles(access: Access) -> list[str]:
    return sorted({*_COMMON_ROLES, *(_role(access, name) for name in access.users)})
