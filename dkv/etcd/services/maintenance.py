"""etcd's Maintenance service, as far as it only reads: status, alarms and hashes."""

from typing import Any

from dkv.etcd.call import Call, Message
from dkv.etcd.errors import OUT_OF_RANGE, UNIMPLEMENTED, EtcdError, no_leader
from dkv.etcd.services.cluster import problem_seen_by_leader
from dkv.health import read_problem, stalled_parts

VERSION = "3.5.21"  # of the etcd whose API this is; clients choose their features by it
# actions
_GET = 0
_DEACTIVATE = 2
# alarms
_ANY = 0
_NOSPACE = 1


async def status(call: Call, _request: Message) -> Message:
    """Tell the state of this node. This needs no leader."""
    facts = (await call.ask("status")).result
    consensus = facts["consensus"]
    machine = facts["machine"]
    node = call.node
    errors = [] if consensus["leader"] else [no_leader().message]
    if problem := read_problem(stalled_parts(facts)):
        errors.append(f"etcdserver: dkv: {node.settings.node} {problem}")
    if lacks_space(facts):
        errors.append(f"memberID:{node.member_id(node.settings.node)} alarm:NOSPACE ")
    roles = {member["name"]: member["role"] for member in await problem_seen_by_leader(call)}
    return {
        "header": call.header(machine["revision"]),
        "version": VERSION,
        "dbSize": machine["state_bytes"],
        "dbSizeInUse": min(machine["live_bytes"], machine["state_bytes"]),
        "dbSizeQuota": machine["quota"],
        "leader": node.member_id(consensus["leader"]),
        "raftIndex": max(consensus["commit"], machine["applied"]),  # they are read at two moments
        "raftTerm": consensus["term"],
        "raftAppliedIndex": machine["applied"],
        "isLearner": roles.get(node.settings.node) == "learner",
        "errors": errors,
    }


async def alarm(call: Call, request: Message) -> Message:
    """Tell NOSPACE for each member whose disk is low, and for this one at its quota. An alarm ends
    with its cause, so DEACTIVATE does nothing."""
    action = request.get("action", _GET)
    names = set()
    if action not in (_GET, _DEACTIVATE):
        raise _refused("to raise an alarm; use `dkv --quota` to limit the data")
    facts = (await call.ask("status")).result
    if action == _GET and request.get("alarm", _ANY) in (_ANY, _NOSPACE):
        names = {
            member["name"] for member in await problem_seen_by_leader(call) if member["space_level"]
        }
        names |= {call.node.settings.node} if lacks_space(facts) else set()
    alarms = [{"memberID": call.node.member_id(name), "alarm": _NOSPACE} for name in sorted(names)]
    return {"header": call.header(facts["machine"]["revision"]), "alarms": alarms}


async def defragment(call: Call, _request: Message) -> Message:
    """Do nothing, because a node gives free space back by itself. Scheduled jobs call this."""
    return {"header": call.header((await call.ask("status")).result["machine"]["revision"])}


async def hash_(call: Call, _request: Message) -> Message:
    """Tell 32 bits of the state hash. Members that have applied the same entry have the same."""
    (_index, text), revision = await call.ask("hash", serializable=True)
    return {"header": call.header(revision), "hash": int(text, 16) & 0xFFFF_FFFF}


async def hash_kv(call: Call, request: Message) -> Message:
    """As `hash_`. A node keeps no hashes of earlier revisions."""
    reply = await hash_(call, request)
    revision = reply["header"]["revision"]
    wanted = request.get("revision", 0)
    if wanted > revision:
        raise EtcdError(OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
    if 0 < wanted < revision:
        raise _refused(
            "the hash of an earlier revision; the members compare their hashes by themselves, "
            "and `dkvctl health` tells a difference"
        )
    compacted = (await call.ask("status")).result["machine"]["compacted"]
    return reply | {"hash_revision": revision, "compact_revision": compacted or -1}


def lacks_space(facts: dict[str, Any]) -> bool:
    """Whether a node has the alarm NOSPACE, given its response to `status`."""
    return bool(facts["machine"]["quota_reached"] or facts["log"].get("space_level"))


def _refused(what: str) -> EtcdError:
    return EtcdError(UNIMPLEMENTED, f"etcdserver: not supported by dkv: {what}")
