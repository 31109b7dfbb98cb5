"""How the leader turns proposals into log entries.

A proposal is a batch of client requests from a node's gateway. The caller decides whether to accept
it, and encodes it as an opaque payload. The leader stamps each entry with the cluster time, which
it continues from the last entry in the log.

This module only appends entries to `raft.log`. At the end of the turn, `turn.finish` sends them to
the followers and then to the leader's own disk, so that the writes run in parallel (§10.2.1).
"""

from dkv._errors import Code
from dkv._limits import MS
from dkv_actors.core.messages.address import GATEWAY, Peer
from dkv_actors.core.messages.entries import EntryKind, create_entry
from dkv_actors.core.messages.messages import (
    FindProposals,
    ProposalsLost,
    Propose,
    Refused,
)
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Leader


def append_proposal(
    raft: Raft, leader: Leader, sender: Peer, batch: int, kind: EntryKind, payload: bytes
) -> None:
    """Append the entry for a node's proposal.

    Success needs no response: the proposing node responds to its clients when it applies the entry.

    Args:
        raft: This node.
        leader: This node's leader state.
        sender: The proposing node, which may be `raft.me`.
        batch: The sender's number for the proposal.
        kind: The kind of entry.
        payload: The encoded content, which Raft does not interpret.
    """
    append_entry(raft, leader, kind, payload)
    if sender != raft.me:
        leader.record_forwarded_request(sender, raft.log.last.index, raft.now.us)
        if progress := leader.find_progress(sender):
            progress.record_proposal(sender.boot_id, batch)


def reject(raft: Raft, sender: Peer, batch: int, code: Code) -> None:
    """Tell the proposing node that its batch was not appended, and why."""
    raft.send(GATEWAY if sender == raft.me else sender, Refused(batch=batch, code=code))


def has_timed_out(raft: Raft, leader: Leader, sender: Peer, msg: Propose) -> bool:
    """Return whether a forwarded proposal has waited in a queue for too long, and count it."""
    if sender == raft.me or leader.request_age_us(raft.now.us, msg.round) <= msg.ttl_ms * MS:
        return False
    raft.counters.add("proposals_expired")
    return True


def handle_find_proposals(raft: Raft, leader: Leader, sender: Peer, msg: FindProposals) -> None:
    """Tell a follower which of its batches were lost on their way, or whose rejections were.

    The others need no response. An appended entry cannot be lost before the term changes.
    """
    progress = leader.find_progress(sender)
    if progress is None or sender == raft.me:
        return
    if batches := progress.find_missing_proposals(sender.boot_id, msg.batches):
        raft.send(sender, ProposalsLost(batches))


def rejection_reason(raft: Raft, leader: Leader) -> Code | None:
    """Return why this leader can accept no proposal now, or None if it can."""
    if not raft.is_bootstrapped:
        return Code.BOOTSTRAPPING
    if leader.transfer.target:
        return Code.NOT_LEADER
    return None


def append_entry(raft: Raft, leader: Leader, kind: EntryKind, payload: bytes = b"") -> None:
    """Append an entry of the current term to the leader's in-memory log.

    Args:
        raft: This node.
        leader: This node's leader state.
        kind: The kind of entry.
        payload: The encoded content, in the format that `kind` prescribes.
    """
    assert leader is raft.role
    entry = create_entry(
        raft.log.last.checksum,
        index=raft.log.last.index + 1,
        term=raft.term,
        kind=kind,
        cluster_time_ms=leader.clock.advance(raft.now.us),
        timestamp_ms=raft.now.wall_ms,
        payload=payload,
    )
    old_config = raft.config
    raft.append(entry)
    if raft.config is not old_config:
        # Track the replication progress of exactly the new configuration's members.
        raft.sync_progress(leader)
    leader.record_append(entry.index, raft.now.us)
