"""etcd's methods that remove, promote and update members, and transfer leadership.

etcd identifies a member by an ID, and dkv by its name. The handlers translate IDs and errors. The
node checks that the user is an admin, and the leader that the change is safe.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from dkv._ids import is_valid_address
from dkv._protocol import ops
from dkv._protocol.status import MemberList
from dkv.client import Code, RequestError
from dkv_services.admin.monitoring.member_list import VOTING_ROLES
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import (
    FAILED_PRECONDITION,
    NOT_FOUND,
    UNAVAILABLE,
    ErrorStatus,
    EtcdError,
    invalid_argument,
)
from dkv_services.etcd.handlers.cluster import describe_members
from dkv_services.etcd.proto import etcd_pb2 as pb

# No member can have this name. A request that must fail is sent with it anyway, so that the node
# checks the user's permission first, as etcd does, and records the attempt in its audit log.
_NO_MEMBER = "?"

_NOT_FOUND = ErrorStatus(NOT_FOUND, "member not found")
_NOT_A_LEARNER = ErrorStatus(FAILED_PRECONDITION, "can only promote a learner member")
_NOT_IN_SYNC = ErrorStatus(
    FAILED_PRECONDITION, "can only promote a learner member which is in sync with leader"
)
_TOO_FEW_MEMBERS = ErrorStatus(
    FAILED_PRECONDITION, "re-configuration failed due to not enough started members"
)
_UNHEALTHY = ErrorStatus(UNAVAILABLE, "unhealthy cluster")
_URL_EXISTS = ErrorStatus(FAILED_PRECONDITION, "Peer URLs already exists")
_NOT_LEADER = ErrorStatus(FAILED_PRECONDITION, "not leader")
_BAD_TRANSFEREE = ErrorStatus(FAILED_PRECONDITION, "bad leader transferee")


async def remove(call: EtcdCall, request: pb.MemberRemoveRequest) -> pb.MemberRemoveResponse:
    """Remove a member, unless the cluster would lose its quorum."""
    cluster = await _fetch_cluster(call)
    errors = {
        Code.MEMBER_NOT_FOUND: _NOT_FOUND,
        Code.QUORUM_AT_RISK: _UNHEALTHY if len(_voters(cluster)) > 1 else _TOO_FEW_MEMBERS,
    }
    result = await _execute(call, ops.MemberRemove(_find_name(call, cluster, request.ID)), errors)
    return pb.MemberRemoveResponse(header=call.header(revision=0), members=_members(call, result))


async def promote(call: EtcdCall, request: pb.MemberPromoteRequest) -> pb.MemberPromoteResponse:
    """Make a learner that has caught up a voter."""
    cluster = await _fetch_cluster(call)
    name = _find_name(call, cluster, request.ID)
    errors = {
        Code.MEMBER_NOT_FOUND: _NOT_FOUND,
        # To etcd's clients, a member that has not joined yet is a learner too.
        Code.MEMBER_NOT_LEARNER: _NOT_A_LEARNER if name in _voters(cluster) else _NOT_IN_SYNC,
        Code.LEARNER_NOT_READY: _NOT_IN_SYNC,
        Code.QUORUM_AT_RISK: _TOO_FEW_MEMBERS,
    }
    result = await _execute(call, ops.MemberPromote(name), errors)
    return pb.MemberPromoteResponse(header=call.header(revision=0), members=_members(call, result))


async def update(call: EtcdCall, request: pb.MemberUpdateRequest) -> pb.MemberUpdateResponse:
    """Set a member's peer address to the host and port of a URL."""
    address = _parse_peer_urls(request.peerURLs)
    cluster = await _fetch_cluster(call)
    name = _find_name(call, cluster, request.ID)
    taken = [member.peer_address for member in cluster.members if member.name != name]
    errors = {Code.MEMBER_NOT_FOUND: _NOT_FOUND}
    if name != _NO_MEMBER and address in taken:
        name = _NO_MEMBER
        errors = {Code.MEMBER_NOT_FOUND: _URL_EXISTS}
    result = await _execute(call, ops.MemberUpdate(name, peer_address=address), errors)
    return pb.MemberUpdateResponse(header=call.header(revision=0), members=_members(call, result))


async def move_leader(call: EtcdCall, request: pb.MoveLeaderRequest) -> pb.MoveLeaderResponse:
    """Transfer this node's leadership to another voter, and wait until that voter leads."""
    cluster = await _fetch_cluster(call)
    name = _find_name(call, cluster, request.targetID)
    errors = {Code.MEMBER_NOT_FOUND: _BAD_TRANSFEREE, Code.BAD_LEADER_TRANSFEREE: _BAD_TRANSFEREE}
    if cluster.leader != call.node.settings.node:
        name = _NO_MEMBER
        errors = {Code.MEMBER_NOT_FOUND: _NOT_LEADER}
    await _execute(call, ops.LeaderTransfer(name), errors)
    # The node responds as soon as it has stepped down. This request waits for the election.
    if (await _fetch_cluster(call)).leader != name:
        raise EtcdError(UNAVAILABLE, "etcdserver: leader changed")
    return pb.MoveLeaderResponse(header=call.header(revision=0))


async def _fetch_cluster(call: EtcdCall) -> MemberList:
    return MemberList.from_wire((await call.execute(ops.MemberList())).result)


async def _execute(call: EtcdCall, op: ops.Operation, errors: Mapping[Code, ErrorStatus]) -> Any:
    """Return an operation's result. `errors` gives etcd's equivalents of its error codes."""
    try:
        return (await call.execute(op)).result
    except RequestError as error:
        if error.code in errors and error.applied == "no":
            raise errors[error.code].to_error() from None
        raise


def _find_name(call: EtcdCall, cluster: MemberList, member_id: int) -> str:
    names = (member.name for member in cluster.members)
    return next((name for name in names if call.node.member_id(name) == member_id), _NO_MEMBER)


def _voters(cluster: MemberList) -> list[str]:
    return [member.name for member in cluster.members if member.role in VOTING_ROLES]


def _members(call: EtcdCall, result: object) -> list[pb.Member]:
    """Convert the result of a change. A node that has removed itself cannot be asked again."""
    members = MemberList.from_wire(result).members
    roles = {member.name: member.role for member in members}
    return describe_members(call, members, roles)


def _parse_peer_urls(urls: Sequence[str]) -> str:
    if len(urls) > 1:
        raise invalid_argument("dkv: a member has only one peer address; pass a single URL")
    scheme, _, address = (urls[0] if urls else "").strip().partition("://")
    if scheme not in ("http", "https") or not is_valid_address(address):
        raise invalid_argument("given member URLs are invalid")
    return address
