"""The methods of etcd's v3 API: their messages, and their paths in gRPC and in JSON."""

from typing import NamedTuple

# Name; its messages without "Request" and "Response", unless dkv refuses it unread; what is a
# stream; its paths in JSON, after /v3.
_TABLE = """
KV.Range                   Range            -        /kv/range
KV.Put                     Put              -        /kv/put
KV.DeleteRange             DeleteRange      -        /kv/deleterange
KV.Txn                     Txn              -        /kv/txn
KV.Compact                 Compaction       -        /kv/compaction
Watch.Watch                Watch            both     /watch
Lease.LeaseGrant           LeaseGrant       -        /lease/grant
Lease.LeaseRevoke          LeaseRevoke      -        /lease/revoke /kv/lease/revoke
Lease.LeaseKeepAlive       LeaseKeepAlive   both     /lease/keepalive
Lease.LeaseTimeToLive      LeaseTimeToLive  -        /lease/timetolive /kv/lease/timetolive
Lease.LeaseLeases          LeaseLeases      -        /lease/leases /kv/lease/leases
Cluster.MemberList         MemberList       -        /cluster/member/list
Cluster.MemberAdd          -                -        /cluster/member/add
Cluster.MemberRemove       -                -        /cluster/member/remove
Cluster.MemberUpdate       -                -        /cluster/member/update
Cluster.MemberPromote      -                -        /cluster/member/promote
Maintenance.Status         Status           -        /maintenance/status
Maintenance.Alarm          Alarm            -        /maintenance/alarm
Maintenance.Defragment     Defragment       -        /maintenance/defragment
Maintenance.Hash           Hash             -        /maintenance/hash
Maintenance.HashKV         HashKV           -        /maintenance/hashkv
Maintenance.Snapshot       -                replies  /maintenance/snapshot
Maintenance.MoveLeader     -                -        /maintenance/transfer-leadership
Maintenance.Downgrade      -                -        /maintenance/downgrade
Auth.Authenticate          Authenticate     -        /auth/authenticate
Auth.AuthStatus            AuthStatus       -        /auth/status
Auth.UserList              AuthUserList     -        /auth/user/list
Auth.UserGet               AuthUserGet      -        /auth/user/get
Auth.RoleList              AuthRoleList     -        /auth/role/list
Auth.RoleGet               AuthRoleGet      -        /auth/role/get
Auth.AuthEnable            -                -        /auth/enable
Auth.AuthDisable           -                -        /auth/disable
Auth.UserAdd               -                -        /auth/user/add
Auth.UserDelete            -                -        /auth/user/delete
Auth.UserChangePassword    -                -        /auth/user/changepw
Auth.UserGrantRole         -                -        /auth/user/grant
Auth.UserRevokeRole        -                -        /auth/user/revoke
Auth.RoleAdd               -                -        /auth/role/add
Auth.RoleDelete            -                -        /auth/role/delete
Auth.RoleGrantPermission   -                -        /auth/role/grant
Auth.RoleRevokePermission  -                -        /auth/role/revoke
Lock.Lock                  Lock             -        /lock/lock
Lock.Unlock                Unlock           -        /lock/unlock
Election.Campaign          Campaign         -        /election/campaign
Election.Proclaim          Proclaim         -        /election/proclaim
Election.Leader            Leader           -        /election/leader
Election.Observe           Leader           replies  /election/observe
Election.Resign            Resign           -        /election/resign
"""
_PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb"}


class Method(NamedTuple):
    """`name` is "Service.Method". `request` and `response` are names of messages."""

    name: str
    request: str
    response: str
    streams_requests: bool
    streams_replies: bool
    grpc_path: str
    json_paths: tuple[str, ...]


def _method(row: str) -> Method:
    name, stem, streams, *paths = row.split()
    service, method = name.split(".")
    return Method(
        name,
        "Empty" if stem == "-" else f"{stem}Request",
        "Empty" if stem == "-" else f"{stem}Response",
        streams == "both",
        streams != "-",
        f"/{_PACKAGES.get(service, 'etcdserverpb')}.{service}/{method}",
        tuple(f"{version}{path}" for version in ("/v3", "/v3beta", "/v3alpha") for path in paths),
    )


METHODS = {method.name: method for method in map(_method, _TABLE.strip().splitlines())}
