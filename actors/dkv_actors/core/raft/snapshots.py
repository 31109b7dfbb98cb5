"""Snapshot transfer to a follower that needs compacted entries (thesis §5.1).

Unlike in the thesis, InstallSnapshot carries no data. It only offers a snapshot, and the follower's
state machine then requests it from the leader's state machine, which streams it in chunks within a
sliding window. Raft relays the messages:

    follower's state machine ──ChunkRequest──▶ leader's Raft ──ReadChunk──▶ leader's state machine
    follower's state machine ◀─────Chunk────── leader's Raft ◀──ChunkRead── leader's state machine

Further requests acknowledge the chunks. After the last one, the follower's state machine reports
Installed. If a message is lost, the transfer falls silent, and the next offer resumes it.

A snapshot must include every configuration up to its last entry, because the follower never
receives those entries. A newer one is harmless, as long as it is committed.
"""

from dkv_actors.core.messages.address import STATE_MACHINE, Peer
from dkv_actors.core.messages.messages import (
    AppendAccepted,
    Chunk,
    ChunkRead,
    ChunkRequest,
    Installed,
    InstallSnapshot,
    ReadChunk,
)
from dkv_actors.core.raft.configuration import pack_configuration
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.progress import Progress
from dkv_actors.core.raft.roles import Follower, Leader, Role


# -- The leader ----------------------------------------------------------------------------------
def offer(raft: Raft, progress: Progress) -> None:
    """Offer a snapshot to a follower. The offer is repeated while the follower does not react."""
    if not progress.installing:
        raft.counters.add("snapshots_offered")
    progress.start_snapshot(raft.now.us)
    msg = InstallSnapshot(
        term=raft.term, base_index=raft.snapshot_index, feature_level=raft.config.feature_level
    )
    raft.send(progress.peer, msg)


def handle_chunk_request(raft: Raft, leader: Leader, sender: Peer, msg: ChunkRequest) -> None:
    """Ask the state machine to read the chunks that a follower has requested."""
    progress = leader.find_progress(sender)
    if progress is None or not progress.installing:
        return  # The request was meant for an earlier leader.
    progress.record_contact(raft.now.us)
    progress.restart_resend_timer(raft.now.us)
    request = ReadChunk(
        member=sender.name,
        configuration=pack_configuration(raft.config_history.committed),
        # The remaining fields are the follower's position in the snapshot, which is opaque to Raft.
        version_id=msg.version_id,
        copy_index=msg.copy_index,
        record_offset=msg.record_offset,
        checksum=msg.checksum,
        is_acknowledgement=msg.is_acknowledgement,
    )
    raft.state_machine.read_chunks(request, raft.outbox)


def handle_chunk_read(raft: Raft, leader: Leader, _sender: Peer, msg: ChunkRead) -> None:
    """Send a follower the chunk that the state machine has read."""
    if msg.chunk.meta and msg.configuration != pack_configuration(raft.config_history.committed):
        # The state machine may have applied the new configuration's entry before it read the chunk.
        return  # The follower asks again at the next offer.
    progress = leader.progress.get(msg.member)
    if progress is not None and progress.installing:
        progress.restart_resend_timer(raft.now.us)
        progress.record_payload_sent()
        raft.counters.add("snapshot_chunk_bytes", len(msg.chunk.versions))
        raft.send(progress.peer, msg.chunk)


def end_finished_transfers(raft: Raft) -> None:
    """Tell the state machine of members that have their snapshot, or will get it elsewhere."""
    followers = raft.role.followers if isinstance(raft.role, Leader) else []
    installing = {progress.name for progress in followers if progress.installing}
    raft.state_machine.end_transfers(installing, raft.outbox)


# -- The follower --------------------------------------------------------------------------------
def handle_install_snapshot(
    raft: Raft, follower: Follower, sender: Peer, msg: InstallSnapshot
) -> None:
    """Pass an offer on to the state machine, or decline it if this node has the entries already.

    The offer includes the cluster's feature level.

    Raises:
        FatalError: This software does not support the cluster's feature level.
    """
    follower.follow(sender, raft.now.us)
    raft.require_feature_level(msg.feature_level)
    # If this node's data directory was rolled back to an older copy, the node may have forgotten
    # its votes. It checks for that when a heartbeat tells it the index that it has acknowledged:
    # its log must not end before that index. Installing a snapshot would advance the log and hide
    # the evidence, so ignore offers until the check has passed.
    if not follower.passed_rollback_check:
        return
    if _last_dispatched_index(raft) < msg.base_index:
        raft.send(STATE_MACHINE, msg)
    else:
        _acknowledge_dispatched(raft, follower)


def forward_chunk_request(raft: Raft, role: Role, sender: Peer, msg: ChunkRequest) -> None:
    """Forward the local state machine's request for a chunk to the leader."""
    if sender == raft.me and role.leader is not None:
        raft.send(role.leader, msg)


def handle_chunk(raft: Raft, role: Role, sender: Peer, msg: Chunk) -> None:
    """Pass a chunk on to the state machine, unless another leader has taken over.

    A chunk holds only committed state, so a node without a leader can use it too.
    """
    if isinstance(role, Follower) and sender == role.leader:
        role.follow(sender, raft.now.us)  # The heartbeats may be a whole window of chunks behind.
    elif role.leader is not None and sender.name != role.leader.name:
        return
    if raft.is_disk_full:
        raft.counters.add("chunks_rejected_disk_critical")
        return
    raft.send(STATE_MACHINE, msg)


def handle_installed(raft: Raft, role: Role, _sender: Peer, msg: Installed) -> None:
    """Continue the log after the snapshot that the state machine has installed."""
    raft.counters.add("snapshots_installed")
    raft.restore_snapshot(msg)
    if isinstance(role, Follower):
        _acknowledge_dispatched(raft, role)


def _last_dispatched_index(raft: Raft) -> int:
    """Return the last index that is committed, persisted, and passed to the state machine."""
    return min(raft.applicable_index, raft.state_machine.dispatched_index)


def _acknowledge_dispatched(raft: Raft, follower: Follower) -> None:
    """Send an unsolicited acknowledgement, which makes the leader resume normal replication.

    The acknowledgement needs the checksum of the last dispatched entry, which comes from
    `raft.log`, the in-memory end of the log. After a restart, or while the state machine lags,
    that entry may not be in memory. Then nothing is sent, and the leader repeats its offer.
    """
    index = _last_dispatched_index(raft)
    # The log starts at `base`, the last compacted entry, so earlier checksums are unknown.
    checksum = raft.log.checksum_at(index) if index >= raft.log.base.index else None
    if follower.leader is not None and checksum is not None:
        follower.confirm_match(index)
        ack = AppendAccepted(term=raft.term, index=index, checksum=checksum)
        raft.persist(send_after_sync=((follower.leader, ack),))
