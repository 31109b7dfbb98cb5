"""Snapshots, for a member that needs entries before the base of the leader's log (thesis §5.1).

The state machines read and install the chunks. Consensus only passes them on.
"""

from msgspec.structs import asdict

from dkv.errors import ObsoleteFeatureLevelError
from dkv.messages.address import LOG, MACHINE, Peer
from dkv.messages.entries import LogPosition
from dkv.messages.messages import (
    AppendAccepted,
    Chunk,
    ChunkRead,
    ChunkRequest,
    Installed,
    InstallSnapshot,
    ReadChunk,
)
from dkv.raft.configuration import ConfigurationHistory, pack_configuration, unpack_configuration
from dkv.raft.core import SPACE_CRITICAL, Raft
from dkv.raft.log_size import LogSize
from dkv.raft.log_tail import LogTail
from dkv.raft.progress import Progress
from dkv.raft.roles import Follower, Leader, Role
from dkv.release import BOOTSTRAP_LEVEL, MIN_SUPPORTED_LEVEL


# -- the leader ----------------------------------------------------------------------------------
def offer(raft: Raft, progress: Progress) -> None:
    """Tell a member to ask for a snapshot."""
    if not progress.installing:
        raft.counters.add("members_behind_the_log")
    progress.install(raft.now.us)
    raft.send(
        progress.peer, InstallSnapshot(raft.term, raft.snapshot_index, raft.config.feature_level)
    )


def read_chunk(raft: Raft, lead: Leader, peer: Peer, msg: ChunkRequest) -> None:
    """Let the state machine read a chunk. Ignore requests from members that this leader is not
    sending a snapshot to; they were meant for an earlier leader."""
    progress = lead.progress_of(peer)
    if progress is not None and progress.installing:
        progress.heard_us = progress.asked_us = raft.now.us
        packed = pack_configuration(raft.config_history.committed)
        raft.send(MACHINE, ReadChunk(peer.name, packed, **asdict(msg)))


def send_chunk(raft: Raft, lead: Leader, _me: Peer, msg: ChunkRead) -> None:
    """Send a member the chunk that the state machine has read."""
    progress = lead.progress.get(msg.member)
    if progress is not None and progress.installing:
        progress.asked_us = raft.now.us
        raft.counters.add("snapshot_chunk_bytes", len(msg.chunk.versions))
        raft.send(progress.peer, msg.chunk)


# -- the member that lags ------------------------------------------------------------------------
def answer_offer(raft: Raft, role: Follower, peer: Peer, msg: InstallSnapshot) -> None:
    """The state machine must ask for a snapshot; it knows what it has already. If this node has the
    entries by now, tell the leader so. The leader repeats an offer that is ignored."""
    role.follow(peer, raft.now.us)
    raft.require_level(msg.feature_level)
    if BOOTSTRAP_LEVEL < msg.feature_level < MIN_SUPPORTED_LEVEL:
        raise ObsoleteFeatureLevelError("the cluster's log")
    if not role.is_disk_checked:
        return  # a snapshot would hide that the disk was put back and has forgotten its promises
    if (
        min(raft.commit_index, raft.persisted_index, raft.state_machine.dispatched_index)
        < msg.base_index
    ):
        raft.send(MACHINE, msg)
    else:
        _acknowledge_committed(raft, role)


def pass_request(raft: Raft, role: Role, peer: Peer, msg: ChunkRequest) -> None:
    """Send the state machine's request for a chunk to the leader."""
    if peer == raft.me and role.leader:
        raft.send(role.leader, msg)


def pass_chunk(raft: Raft, role: Follower, peer: Peer, msg: Chunk) -> None:
    """Pass on a chunk from the present leader. One from another node comes too late."""
    if role.leader is None or peer.name != role.leader.name:
        return
    if raft.disk_pressure >= SPACE_CRITICAL:
        raft.counters.add("chunks_refused_disk_critical")
        return
    raft.send(MACHINE, msg)


def install(raft: Raft, role: Role, _me: Peer, msg: Installed) -> None:
    """The state machine has installed a snapshot at `letter.index`. The log keeps what follows that
    entry if it holds the entry, else it is emptied."""
    tail = raft.tail
    machine = raft.state_machine
    index = msg.index
    raft.counters.add("snapshots_installed")
    if not tail.base.index <= index <= tail.last.index or tail.term_at(index) != msg.term:
        _empty_log(raft, msg)
    raft.commit_index = max(raft.commit_index, index)
    raft.config_history.commit_to(raft.commit_index)
    machine.dispatched_index, machine.durable_index = (
        max(machine.dispatched_index, index),
        max(machine.durable_index, index),
    )
    machine.times.clear()
    if isinstance(role, Follower):
        _acknowledge_committed(raft, role)


def _empty_log(raft: Raft, msg: Installed) -> None:
    base = LogPosition(msg.index, msg.term, msg.checksum)
    assert base.index > raft.state_machine.dispatched_index, (
        base,
        raft.state_machine.dispatched_index,
    )
    raft.tail = LogTail(base, (), ())
    raft.log_size = LogSize()
    raft.config_history = ConfigurationHistory((unpack_configuration(msg.configuration),))
    raft.configure(raft.config_history.latest)
    raft.cluster_time_ms = msg.cluster_time_ms
    raft.persisted_index = raft.writes.trimmed = base.index
    raft.writes.forget_after(base.index)
    raft.state_machine.fetching = 0
    raft.send(LOG, msg)


def _acknowledge_committed(raft: Raft, role: Follower) -> None:
    """Acknowledge what is committed, saved and handed, although no Append has asked. (That entry is
    in memory, except after a start and while the state machine lags. The leader asks again.)"""
    index = min(raft.commit_index, raft.persisted_index, raft.state_machine.dispatched_index)
    checksum = raft.tail.checksum_at(index) if index >= raft.tail.base.index else None
    if role.leader and checksum is not None:
        role.verified = max(role.verified, index)
        raft.write(sealed=((role.leader, AppendAccepted(raft.term, index, checksum)),))
