"""Simulates an attacker who holds the key of a removed member, or of a node that never joined.

The attacker knows the target's Raft state, and forges a maximally harmful message of each type. Two
cases are outside the threat model and are skipped. A node that has not learned of a removal still
treats the removed node as a member, as Raft requires. A bootstrapping node knows no disk ids yet,
so it cannot distinguish the attacker from a member that still uses the same key.

A boot id identifies one run of a node. `world` is the simulated cluster.
"""

from collections.abc import Iterator
from random import Random
from typing import Any

from dkv._ids import generate_id
from dkv_actors.core.cluster.admin_requests import AdminRequest, pack_request
from dkv_actors.core.messages.codec import encode_frame
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.messages import (
    AdminCall,
    AdminResponse,
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    Chunk,
    ChunkRequest,
    ClusterMismatched,
    Commit,
    DiskAck,
    DiskReplaced,
    Envelope,
    FindProposals,
    FromPeer,
    Heartbeat,
    HeartbeatResponse,
    Hello,
    InstallSnapshot,
    IntroducedMember,
    MemberAddress,
    PreVote,
    PreVoteResponse,
    ProposalsLost,
    Propose,
    ReadIndex,
    ReadIndexResponse,
    Refused,
    Removed,
    ReplicatedEntry,
    RequestVote,
    StateHashed,
    TimeoutNow,
    VoteResponse,
    WatchHint,
)
from dkv_actors.core.messages.payloads import pack_batch
from dkv_actors.core.messages.payloads import pack_request as pack_write_request
from dkv_actors.core.raft.configuration import MemberRecord
from tests.support.simulator.admin import fake_key

ATTACKER = "attacker"
_HUGE = 2**40
# A node that has a valid certificate but was never added to the cluster.
_NON_MEMBER = MemberRecord("n0", 7, key=fake_key("n0"))


def forge_messages(raft: Any, stolen_identity: MemberRecord, rng: Random) -> list[Any]:
    """Return forged messages that are tailored to the target's Raft state."""
    term = raft.term
    last = raft.log.last
    # Guess the id of a request batch for which the target awaits a response.
    batch = rng.randint(1, 50)
    request = pack_write_request(ATTACKER, 0, 0, 0, (("put", b"forged", b"forged"),))
    entry = ReplicatedEntry(
        term + 1,
        int(EntryKind.COMMANDS),
        raft.cluster_time_ms,
        0,
        pack_batch("", 0, 0, (request,)),
    )
    victim = raft.config.names[0] if raft.config.names else raft.name
    removal = pack_request(AdminRequest("member_remove", {"name": victim, "force": True}, ATTACKER))
    # Claim that the target has acknowledged entries that it lacks, as if it had lost data.
    acks = (DiskAck(raft.disk_id, _HUGE),)
    member = IntroducedMember(
        7, MemberAddress(stolen_identity.name, "elsewhere:1", ""), stolen_identity.key
    )
    return [
        AppendEntries(
            term + 1, last.index, last.term, last.checksum, (entry,), last.index + 1, 0, 0
        ),
        AppendEntries(term, last.index, last.term, last.checksum, (), last.index, _HUGE, 0),
        Heartbeat(term + 1, 1, last.index, _HUGE, last.index, acks),
        Commit(term + 1, last.index),
        RequestVote(term + 1, _HUGE, term + 1, True, acks),
        PreVote(term + 1, _HUGE, term + 1, acks),
        PreVoteResponse(term + 1, term + 1, True, acks),
        VoteResponse(term, True),
        AppendAccepted(term, last.index, last.checksum),
        AppendRejected(term + 1, last.index, last.index, 0, 0),
        HeartbeatResponse(term, _HUGE, 0),
        TimeoutNow(term),
        InstallSnapshot(term + 1, last.index + 100),
        ChunkRequest(0, 0, 0, b""),
        Chunk(0, 0, b"", b"", (), b"", False),
        Propose(1, 5_000, _HUGE, True, (request,)),
        FindProposals((1,)),
        ProposalsLost((batch,)),
        ReadIndex(1),
        AdminCall(1, 5_000, _HUGE, removal),
        StateHashed(last.index, 7),
        WatchHint(((b"", b""),)),
        ReadIndexResponse(batch, 0),
        Refused(batch, 0),
        AdminResponse(batch, 0, b"\x80", "yes"),
        # These introduce a fake member, and claim that the target does not belong to the cluster.
        Hello(_HUGE, (member,)),
        DiskReplaced(True),
        Removed(_HUGE),
        ClusterMismatched((), b"", b""),
    ]


def send_forged_messages(world: Any, rng: Random, *others: MemberRecord) -> bool:
    """Attack all running nodes, and return whether any message was sent.

    `others` are additional members whose keys the attacker has stolen.
    """
    has_sent = False
    for name in world.running():
        node = world.nodes[name]
        # A node that has just started has no Raft role yet.
        if hasattr(node.raft, "role"):
            for stolen_identity in (
                *_get_effective_config(node, node.raft.config_history.committed).removed,
                _NON_MEMBER,
                *others,
            ):
                if _can_impersonate_member(node, stolen_identity):
                    continue
                for delivery in _forge_frames(node, stolen_identity, rng):
                    has_sent = True
                    world.deliver(name, *delivery)
    return has_sent


def _get_effective_config(node: Any, config: Any) -> Any:
    """Return `config`, or the configuration that the node received on joining if that is newer."""
    return max(config, node.spec.join_config or config, key=lambda candidate: candidate.index)


def _can_impersonate_member(node: Any, stolen_identity: MemberRecord) -> bool:
    if node.spec.settings.joining:
        return False
    book = node.address_book
    config = node.raft.config
    is_in_use = stolen_identity.name in book.names(config) and stolen_identity.key in book.keys(
        stolen_identity.name, config
    )
    # Do not use `book.is_bootstrapping` here: the attack is meant to expose bugs in that method.
    disk_id = node.actors.disk_id
    # Bootstrapping ends with the initial configuration, the log entry that lists all disk ids.
    is_known = config.is_member(node.name, disk_id) or config.has_removed(disk_id)
    return bool(is_in_use and not (config.has_initial_config and is_known))


def _forge_frames(
    node: Any, stolen_identity: MemberRecord, rng: Random
) -> Iterator[tuple[Any, FromPeer]]:
    raft = node.raft
    identity = node.actors.consensus._peer_filter.identity
    member = _get_effective_config(node, raft.config).record(stolen_identity.name)
    disk_ids = [stolen_identity.disk_id or generate_id(rng), generate_id(rng)]
    if member is not None and member.key != stolen_identity.key and member.disk_id:
        # Also claim the member's current disk id. With both the current key and the current disk
        # id, the attacker would be indistinguishable from the member.
        disk_ids.append(member.disk_id)
    for msg in forge_messages(raft, stolen_identity, rng):
        # The two checksums identify the cluster's first log entry and its initial configuration.
        envelope = Envelope(
            cluster_id=identity.cluster_id,
            genesis_checksum=identity.genesis_checksum,
            name=stolen_identity.name,
            boot_id=generate_id(rng),
            to_disk_id=rng.choice((0, raft.disk_id)),
            to_boot_id=rng.choice((0, raft.me.boot_id)),
            disk_id=rng.choice(disk_ids),
            bootstrap_checksum=raft.config.initial_config_checksum,
        )
        yield (
            node.actors.consensus.name,
            FromPeer(stolen_identity.key, encode_frame(envelope, [msg])),
        )
