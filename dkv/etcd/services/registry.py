"""Which function serves each method of etcd's API, and what to use for those that dkv refuses."""

from collections.abc import Callable
from typing import Any

from dkv.etcd.errors import UNIMPLEMENTED, EtcdError
from dkv.etcd.services import auth, cluster, kv, leases, locks, maintenance, watch

# A handler takes a `Call` and the request, or an async iterator if the requests are a stream. It
# is a coroutine that returns the reply, or an async generator if the replies are a stream.
HANDLERS: dict[str, Callable[..., Any]] = {
    "KV.Range": kv.range_,
    "KV.Put": kv.put,
    "KV.DeleteRange": kv.delete_range,
    "KV.Txn": kv.txn,
    "KV.Compact": kv.compact,
    "Watch.Watch": watch.watch,
    "Lease.LeaseGrant": leases.grant,
    "Lease.LeaseRevoke": leases.revoke,
    "Lease.LeaseKeepAlive": leases.keep_alive,
    "Lease.LeaseTimeToLive": leases.time_to_live,
    "Lease.LeaseLeases": leases.list_leases,
    "Lock.Lock": locks.lock,
    "Lock.Unlock": locks.unlock,
    "Election.Campaign": locks.campaign,
    "Election.Proclaim": locks.proclaim,
    "Election.Leader": locks.leader,
    "Election.Observe": locks.observe,
    "Election.Resign": locks.resign,
    "Cluster.MemberList": cluster.member_list,
    "Maintenance.Status": maintenance.status,
    "Maintenance.Alarm": maintenance.alarm,
    "Maintenance.Defragment": maintenance.defragment,
    "Maintenance.Hash": maintenance.hash_,
    "Maintenance.HashKV": maintenance.hash_kv,
    "Auth.Authenticate": auth.authenticate,
    "Auth.AuthStatus": auth.status,
    "Auth.UserList": auth.user_list,
    "Auth.UserGet": auth.user_get,
    "Auth.RoleList": auth.role_list,
    "Auth.RoleGet": auth.role_get,
}

_USERS = "use `dkvctl access user`"
_ROLES = "the roles are reader, writer and admin; use `dkvctl access grant` for rights to keys"
_INSTEAD = {
    "KV.RangeStream": "use Range",
    "Cluster.MemberAdd": "use `dkvctl member add`",
    "Cluster.MemberRemove": "use `dkvctl member remove`",
    "Cluster.MemberUpdate": "use `dkvctl member update`",
    "Cluster.MemberPromote": "use `dkvctl member promote`",
    "Maintenance.Snapshot": "use `dkvctl snapshot save`",
    "Maintenance.MoveLeader": "use `dkvctl leader transfer`",
    "Maintenance.Downgrade": "use `dkv --feature-level-max` before an upgrade",
    "Auth.AuthEnable": "a secured node asks for users, unless it runs with `dkv --etcd-open`",
    "Auth.AuthDisable": "use `dkv --etcd-open`",
    "Auth.UserAdd": _USERS,
    "Auth.UserDelete": _USERS,
    "Auth.UserChangePassword": _USERS,
    "Auth.UserGrantRole": _USERS,
    "Auth.UserRevokeRole": _USERS,
    "Auth.RoleAdd": _ROLES,
    "Auth.RoleDelete": _ROLES,
    "Auth.RoleGrantPermission": "use `dkvctl access grant`",
    "Auth.RoleRevokePermission": "use `dkvctl access remove`",
}


def not_served(name: str) -> EtcdError:
    """Return the error for a method, such as "Cluster.MemberAdd", that has no handler."""
    instead = _INSTEAD.get(name, "see `dkvctl --help`")
    return EtcdError(UNIMPLEMENTED, f"etcdserver: not supported by dkv: {name[:100]}; {instead}")
