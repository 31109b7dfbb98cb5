"""A thief with the key of a former member, or of a node that never was one.

The thief knows everything that a member knows. It sends one lie of each kind of letter, as harmful
as possible for the receiving node. Nodes that have not heard of a removal still take the removed
node for a member, as Raft does; they get no lies here. A node that bootstraps knows no disk ids, so
it gets no lies under a key that a member still uses.
"""

from collections.abc import Iterator
from random import Random
from typing import Any

from dkv.cluster.admin_requests import AdminRequest, pack_request
from dkv.ids import generate_id
from dkv.messages.codec import encode_frame
from dkv.messages.entries import EntryKind, pack_batch
from dkv.messages.entries import pack_request as pack_request_of_writes
from dkv.messages.messages import (
    AdminCall,
    AdminResponse,
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    Chunk,
    ChunkRequest,
    ClusterMismatched,
    Commit,
    DiskReplaced,
    Envelope,
    FromPeer,
    Heartbeat,
    HeartbeatResponse,
    Hello,
    InstallSnapshot,
    PreVote,
    PreVoteResponse,
    Propose,
    ReadIndex,
    ReadIndexResponse,
    Refused,
    Removed,
    RequestVote,
    StateHashed,
    TimeoutNow,
    VoteResponse,
)
from dkv.raft.configuration import MemberRecord
from tests.support.simulator.admin import fake_key

ATTACKER = "thief"
_FAR = 2**40
_SPARE = MemberRecord("n0", 7, key=fake_key("n0"))  # it has a certificate, but was never invited


def forge_messages(raft: Any, stolen: MemberRecord, dice: Random) -> list[Any]:
    """Return the lies for the node that has this `raft`."""
    term = raft.term
    last = raft.tail.last
    batch = dice.randint(1, 50)
    request = pack_request_of_writes(ATTACKER, 0, 0, 0, (("put", b"forged", b"forged"),))
    entry = (
        term + 1,
        int(EntryKind.COMMANDS),
        raft.cluster_time_ms,
        0,
        pack_batch("", 0, 0, (request,)),
    )
    victim = raft.config.names[0] if raft.config.names else raft.name
    remove = pack_request(AdminRequest("member_remove", {"name": victim, "force": True}, ATTACKER))
    held = ((raft.disk_id, _FAR),)
    seat = (7, (stolen.name, "elsewhere:1", stolen.key, ""))
    return [
        AppendEntries(
            term + 1, last.index, last.term, last.checksum, (entry,), last.index + 1, 0, 0
        ),
        AppendEntries(term, last.index, last.term, last.checksum, (), last.index, _FAR, 0),
        Heartbeat(term + 1, 1, last.index, _FAR, last.index, held),
        Commit(term + 1, last.index),
        RequestVote(term + 1, _FAR, term + 1, True, held),
        PreVote(term + 1, _FAR, term + 1, held),
        PreVoteResponse(term + 1, term + 1, True, held),
        VoteResponse(term, True),
        AppendAccepted(term, last.index, last.checksum),
        AppendRejected(term + 1, last.index, last.index, 0, 0),
        HeartbeatResponse(term, _FAR, 0),
        TimeoutNow(term),
        InstallSnapshot(term + 1, last.index + 100),
        ChunkRequest(0, 0, 0, b""),
        Chunk(0, 0, b"", b"", (), b"", False),
        Propose(1, 5_000, _FAR, True, (request,)),
        ReadIndex(1),
        AdminCall(1, 5_000, _FAR, remove),
        StateHashed(last.index, 7),
        ReadIndexResponse(batch, 0),
        Refused(batch, 0),
        AdminResponse(batch, 0, b"\x80", "yes"),
        Hello(_FAR, (seat,)),
        DiskReplaced(True),
        Removed(_FAR),
        ClusterMismatched((), b"", b"", ()),
    ]


def send_forged_messages(world: Any, dice: Random, *others: MemberRecord) -> bool:
    """Send the lies to all running nodes. Returns whether there were any. The thief also has the
    keys of `others`."""
    told = False
    for name in world.running():
        node = world.nodes[name]
        if hasattr(node.raft, "role"):
            for stolen in (
                *_newest(node, node.raft.config_history.committed).removed,
                _SPARE,
                *others,
            ):
                if _passes_for_a_member(node, stolen):
                    continue
                for frame in _frames(node, stolen, dice):
                    told = True
                    world.deliver(name, *frame)
    return told


def _newest(node: Any, config: Any) -> Any:
    """A new member must know better than the configurations that it replays."""
    return max(config, node.plan.joined or config, key=lambda each: each.index)


def _passes_for_a_member(node: Any, stolen: MemberRecord) -> bool:
    if node.plan.settings.joining:
        return False
    book = node.address_book
    config = node.raft.config
    is_in_use = stolen.name in book.names(config) and book.lookup_key(stolen.name) == stolen.key
    disk = node.actors.disk_id  # not `book.is_bootstrapping`, whose bugs the thief shall find
    is_known = config.is_member(node.name, disk) or config.has_removed(disk)
    return bool(is_in_use and not (config.is_formed and is_known))


def _frames(node: Any, stolen: MemberRecord, dice: Random) -> Iterator[tuple[Any, FromPeer]]:
    raft = node.raft
    identity = node.actors.consensus._peer_filter.identity
    seat = _newest(node, raft.config).record(stolen.name)
    disks = [stolen.disk_id or generate_id(dice), generate_id(dice)]
    if seat is not None and seat.key != stolen.key and seat.disk_id:
        disks.append(seat.disk_id)  # with the same key it would really be the member
    for lie in forge_messages(raft, stolen, dice):
        boots = generate_id(dice), dice.choice((0, raft.disk_id)), dice.choice((0, raft.me.boot_id))
        about = identity.cluster_id, identity.genesis_checksum, stolen.name, dice.choice(disks)
        envelope = Envelope(*about, *boots, raft.config.initial_config_checksum)
        yield node.actors.consensus.name, FromPeer(stolen.key, encode_frame(envelope, [lie]))
