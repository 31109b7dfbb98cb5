"""The read-only part of etcd's Maintenance service: status, alarms and hashes."""

from dkv._protocol import ops
from dkv._protocol.results import HashResult
from dkv._protocol.status import NodeStatus
from dkv_actors.core.health import lacks_space, read_problem
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import OUT_OF_RANGE, UNIMPLEMENTED, EtcdError, no_leader
from dkv_services.etcd.handlers.auth import require_admin
from dkv_services.etcd.handlers.cluster import fetch_members_from_leader
from dkv_services.etcd.proto import etcd_pb2 as pb


async def status(call: EtcdCall, _request: pb.StatusRequest) -> pb.StatusResponse:
    """Report this node's status. This works without a leader."""
    node_status = await _fetch_status(call)
    consensus = node_status.consensus
    state_machine = node_status.state_machine
    node = call.node
    errors = [] if consensus.leader else [no_leader().message]
    # Report a hung component, which keeps the node from serving reads.
    if problem := read_problem(node_status.node.stalled):
        errors.append(f"etcdserver: dkv: {node.settings.node} {problem}")
    if lacks_space(node_status):
        errors.append(f"memberID:{node.member_id(node.settings.node)} alarm:NOSPACE ")
    roles = {member.name: member.role for member in await fetch_members_from_leader(call)}
    return pb.StatusResponse(
        header=call.header(state_machine.revision),
        version=node.settings.version,
        dbSize=state_machine.db_size,
        dbSizeInUse=state_machine.db_size_in_use,
        dbSizeQuota=state_machine.quota_bytes,
        leader=node.member_id(consensus.leader),
        # The two indexes are sampled at different times, so the applied index may be ahead.
        raftIndex=max(consensus.commit_index, state_machine.applied_index),
        raftTerm=consensus.term,
        raftAppliedIndex=state_machine.applied_index,
        isLearner=roles.get(node.settings.node) == "learner",
        errors=errors,
    )


async def alarm(call: EtcdCall, request: pb.AlarmRequest) -> pb.AlarmResponse:
    """Report NOSPACE for members that are low on disk space, and for this node if at its quota.

    An alarm clears automatically with its cause, so DEACTIVATE does nothing.
    """
    if request.action != pb.AlarmRequest.GET:
        await require_admin(call)
    if request.action not in (pb.AlarmRequest.GET, pb.AlarmRequest.DEACTIVATE):
        raise _unsupported("activating an alarm; use `dkv --quota` to limit the live data")
    node_status = await _fetch_status(call)
    names = set()
    if request.action == pb.AlarmRequest.GET and request.alarm in (pb.NONE, pb.NOSPACE):
        members = await fetch_members_from_leader(call)
        names = {member.name for member in members if member.disk_pressure}
        if lacks_space(node_status):
            names.add(call.node.settings.node)
    alarms = [
        pb.AlarmMember(memberID=call.node.member_id(name), alarm=pb.NOSPACE)
        for name in sorted(names)
    ]
    return pb.AlarmResponse(header=call.header(node_status.state_machine.revision), alarms=alarms)


async def defragment(call: EtcdCall, _request: pb.DefragmentRequest) -> pb.DefragmentResponse:
    """Do nothing, but succeed for the sake of cron jobs. dkv frees disk space automatically."""
    node_status = await _fetch_status(call)
    return pb.DefragmentResponse(header=call.header(node_status.state_machine.revision))


async def hash_(call: EtcdCall, _request: pb.HashRequest) -> pb.HashResponse:
    """Return 32 bits of the state hash, which is equal on members with the same applied index."""
    reply = await call.execute(ops.Hash(serializable=True))
    hex_hash = HashResult.from_wire(reply.result).hash
    return pb.HashResponse(
        header=call.header(reply.store_revision), hash=int(hex_hash, 16) & 0xFFFF_FFFF
    )


async def hash_kv(call: EtcdCall, request: pb.HashKVRequest) -> pb.HashKVResponse:
    """Return the same hash as `hash_`. Only the current revision is supported."""
    current = await hash_(call, pb.HashRequest())
    revision = current.header.revision
    if request.revision > revision:
        raise EtcdError(OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
    if 0 < request.revision < revision:
        raise _unsupported(
            "hashing an earlier revision; members compare their state hashes automatically, "
            "and `dkvctl health` reports any mismatch"
        )
    compact_revision = (await _fetch_status(call)).state_machine.compact_revision
    return pb.HashKVResponse(
        header=current.header,
        hash=current.hash,
        hash_revision=revision,
        compact_revision=compact_revision or -1,
    )


def _unsupported(what: str) -> EtcdError:
    return EtcdError(UNIMPLEMENTED, f"etcdserver: not supported by dkv: {what}")


async def _fetch_status(call: EtcdCall) -> NodeStatus:
    return NodeStatus.from_wire((await call.execute(ops.Status())).result)
