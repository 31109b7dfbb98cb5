"""The methods of etcd's v3 API, with their message types and their gRPC and JSON paths."""

from typing import NamedTuple

from google.protobuf.message import Message

from dkv_services.etcd.proto import etcd_pb2 as pb

_JSON_PREFIXES = ("/v3", "/v3beta", "/v3alpha")
_DEFAULT_PACKAGE = "etcdserverpb"
_PACKAGES_BY_SERVICE = {"Lock": "v3lockpb", "Election": "v3electionpb", "Health": "grpc.health.v1"}


class Method(NamedTuple):
    """An RPC of etcd's API.

    Attributes:
        name: "Service.Method".
        path: The path in the JSON gateway, without the version prefix. Empty for gRPC only.
        request: The request type, or `Empty` if dkv does not support the method.
        response: The response type, or `Empty` if dkv does not support the method.
        streams_requests: Whether the client sends a stream of requests.
        streams_responses: Whether the server sends a stream of responses.
        path_alias: An alternative to `path`, if etcd has one.
    """

    name: str
    path: str
    request: type[Message] = pb.Empty
    response: type[Message] = pb.Empty
    streams_requests: bool = False
    streams_responses: bool = False
    path_alias: str = ""

    @property
    def grpc_path(self) -> str:
        """The value of the `:path` header in a gRPC call."""
        service, method = self.name.split(".")
        return f"/{_PACKAGES_BY_SERVICE.get(service, _DEFAULT_PACKAGE)}.{service}/{method}"

    @property
    def grpc_type(self) -> str:
        """The value of the `grpc_type` label in metrics."""
        if self.streams_requests:
            return "bidi_stream"
        return "server_stream" if self.streams_responses else "unary"

    @property
    def json_paths(self) -> list[str]:
        """All paths in the JSON gateway, starting with the canonical path."""
        paths = [path for path in (self.path, self.path_alias) if path]
        return [prefix + path for prefix in _JSON_PREFIXES for path in paths]


_METHODS = (
    Method("KV.Range", "/kv/range", pb.RangeRequest, pb.RangeResponse),
    Method(
        "KV.RangeStream",
        "/kv/rangestream",
        pb.RangeRequest,
        pb.RangeStreamResponse,
        streams_responses=True,
    ),
    Method("KV.Put", "/kv/put", pb.PutRequest, pb.PutResponse),
    Method("KV.DeleteRange", "/kv/deleterange", pb.DeleteRangeRequest, pb.DeleteRangeResponse),
    Method("KV.Txn", "/kv/txn", pb.TxnRequest, pb.TxnResponse),
    Method("KV.Compact", "/kv/compaction", pb.CompactionRequest, pb.CompactionResponse),
    Method(
        "Watch.Watch",
        "/watch",
        pb.WatchRequest,
        pb.WatchResponse,
        streams_requests=True,
        streams_responses=True,
    ),
    Method("Lease.LeaseGrant", "/lease/grant", pb.LeaseGrantRequest, pb.LeaseGrantResponse),
    Method(
        "Lease.LeaseRevoke",
        "/lease/revoke",
        pb.LeaseRevokeRequest,
        pb.LeaseRevokeResponse,
        path_alias="/kv/lease/revoke",
    ),
    Method(
        "Lease.LeaseKeepAlive",
        "/lease/keepalive",
        pb.LeaseKeepAliveRequest,
        pb.LeaseKeepAliveResponse,
        streams_requests=True,
        streams_responses=True,
    ),
    Method(
        "Lease.LeaseTimeToLive",
        "/lease/timetolive",
        pb.LeaseTimeToLiveRequest,
        pb.LeaseTimeToLiveResponse,
        path_alias="/kv/lease/timetolive",
    ),
    Method(
        "Lease.LeaseLeases",
        "/lease/leases",
        pb.LeaseLeasesRequest,
        pb.LeaseLeasesResponse,
        path_alias="/kv/lease/leases",
    ),
    Method(
        "Cluster.MemberList", "/cluster/member/list", pb.MemberListRequest, pb.MemberListResponse
    ),
    Method("Cluster.MemberAdd", "/cluster/member/add"),
    Method(
        "Cluster.MemberRemove",
        "/cluster/member/remove",
        pb.MemberRemoveRequest,
        pb.MemberRemoveResponse,
    ),
    Method(
        "Cluster.MemberUpdate",
        "/cluster/member/update",
        pb.MemberUpdateRequest,
        pb.MemberUpdateResponse,
    ),
    Method(
        "Cluster.MemberPromote",
        "/cluster/member/promote",
        pb.MemberPromoteRequest,
        pb.MemberPromoteResponse,
    ),
    Method("Maintenance.Status", "/maintenance/status", pb.StatusRequest, pb.StatusResponse),
    Method("Maintenance.Alarm", "/maintenance/alarm", pb.AlarmRequest, pb.AlarmResponse),
    Method(
        "Maintenance.Defragment",
        "/maintenance/defragment",
        pb.DefragmentRequest,
        pb.DefragmentResponse,
    ),
    Method("Maintenance.Hash", "/maintenance/hash", pb.HashRequest, pb.HashResponse),
    Method("Maintenance.HashKV", "/maintenance/hashkv", pb.HashKVRequest, pb.HashKVResponse),
    Method(
        "Maintenance.Snapshot",
        "/maintenance/snapshot",
        pb.SnapshotRequest,
        pb.SnapshotResponse,
        streams_responses=True,
    ),
    Method(
        "Maintenance.MoveLeader",
        "/maintenance/transfer-leadership",
        pb.MoveLeaderRequest,
        pb.MoveLeaderResponse,
    ),
    Method("Maintenance.Downgrade", "/maintenance/downgrade"),
    Method(
        "Auth.Authenticate", "/auth/authenticate", pb.AuthenticateRequest, pb.AuthenticateResponse
    ),
    Method("Auth.AuthStatus", "/auth/status", pb.AuthStatusRequest, pb.AuthStatusResponse),
    Method("Auth.UserList", "/auth/user/list", pb.AuthUserListRequest, pb.AuthUserListResponse),
    Method("Auth.UserGet", "/auth/user/get", pb.AuthUserGetRequest, pb.AuthUserGetResponse),
    Method("Auth.RoleList", "/auth/role/list", pb.AuthRoleListRequest, pb.AuthRoleListResponse),
    Method("Auth.RoleGet", "/auth/role/get", pb.AuthRoleGetRequest, pb.AuthRoleGetResponse),
    Method("Auth.AuthEnable", "/auth/enable", pb.AuthEnableRequest, pb.AuthEnableResponse),
    Method("Auth.AuthDisable", "/auth/disable", pb.AuthDisableRequest, pb.AuthDisableResponse),
    Method("Auth.UserAdd", "/auth/user/add", pb.AuthUserAddRequest, pb.AuthUserAddResponse),
    Method(
        "Auth.UserDelete", "/auth/user/delete", pb.AuthUserDeleteRequest, pb.AuthUserDeleteResponse
    ),
    Method(
        "Auth.UserChangePassword",
        "/auth/user/changepw",
        pb.AuthUserChangePasswordRequest,
        pb.AuthUserChangePasswordResponse,
    ),
    Method(
        "Auth.UserGrantRole",
        "/auth/user/grant",
        pb.AuthUserGrantRoleRequest,
        pb.AuthUserGrantRoleResponse,
    ),
    Method(
        "Auth.UserRevokeRole",
        "/auth/user/revoke",
        pb.AuthUserRevokeRoleRequest,
        pb.AuthUserRevokeRoleResponse,
    ),
    Method("Auth.RoleAdd", "/auth/role/add", pb.AuthRoleAddRequest, pb.AuthRoleAddResponse),
    Method(
        "Auth.RoleDelete", "/auth/role/delete", pb.AuthRoleDeleteRequest, pb.AuthRoleDeleteResponse
    ),
    Method(
        "Auth.RoleGrantPermission",
        "/auth/role/grant",
        pb.AuthRoleGrantPermissionRequest,
        pb.AuthRoleGrantPermissionResponse,
    ),
    Method(
        "Auth.RoleRevokePermission",
        "/auth/role/revoke",
        pb.AuthRoleRevokePermissionRequest,
        pb.AuthRoleRevokePermissionResponse,
    ),
    Method("Lock.Lock", "/lock/lock", pb.LockRequest, pb.LockResponse),
    Method("Lock.Unlock", "/lock/unlock", pb.UnlockRequest, pb.UnlockResponse),
    Method("Election.Campaign", "/election/campaign", pb.CampaignRequest, pb.CampaignResponse),
    Method("Election.Proclaim", "/election/proclaim", pb.ProclaimRequest, pb.ProclaimResponse),
    Method("Election.Leader", "/election/leader", pb.LeaderRequest, pb.LeaderResponse),
    Method(
        "Election.Observe",
        "/election/observe",
        pb.LeaderRequest,
        pb.LeaderResponse,
        streams_responses=True,
    ),
    Method("Election.Resign", "/election/resign", pb.ResignRequest, pb.ResignResponse),
    Method("Health.Check", "", pb.HealthCheckRequest, pb.HealthCheckResponse),
    Method(
        "Health.Watch", "", pb.HealthCheckRequest, pb.HealthCheckResponse, streams_responses=True
    ),
)
METHODS = {method.name: method for method in _METHODS}
