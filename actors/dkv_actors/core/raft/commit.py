"""How the leader counts acknowledgements and advances the commit index (thesis §3.5, §3.6.2).

Acknowledgements are recorded by disk id, so a member that was wiped is not credited with the
entries that it has lost.
"""

from dkv_actors.core.messages.address import Peer
from dkv_actors.core.messages.messages import AppendAccepted
from dkv_actors.core.raft import reads, replication
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.quorum import majority_value
from dkv_actors.core.raft.roles import Leader


def handle_append_accepted(raft: Raft, leader: Leader, sender: Peer, msg: AppendAccepted) -> None:
    """Advance a follower's match index, and commit what a majority now has."""
    progress = leader.find_progress(sender)
    if progress is None or msg.index > raft.log.last.index:
        return
    checksum = raft.log.checksum_at(msg.index)
    if checksum is not None and checksum != msg.checksum:
        # The logs have diverged. The next AppendEntries carries the leader's checksum for this
        # index, which makes the follower notice the divergence and stop.
        raft.counters.add("acknowledgements_diverged")
        progress.probe_from(msg.index + 1)
        return
    # The leader may hold back the entries after `released_index` to send them in one batch.
    # Those entries do not count as lag.
    expected_index = min(raft.commit_index, leader.send_schedule.released_index)
    progress.record_contact(raft.now.us, is_caught_up=msg.index >= expected_index)
    sent_us = progress.record_ack(sender.disk_id, msg.index)
    if sent_us is not None:
        raft.append_latency.add(raft.now.us - sent_us)
    if msg.index > raft.commit_index:
        _maybe_commit(raft, leader)


def acknowledge_own_log(raft: Raft, leader: Leader) -> None:
    """Count the leader's own persisted entries like an acknowledgement from a follower."""
    # A leader that the latest configuration removes has no progress, and does not count.
    if leader.own_progress is not None:
        leader.own_progress.record_ack(raft.disk_id, raft.persisted_index)
        if raft.persisted_index > raft.commit_index:
            _maybe_commit(raft, leader)


def _maybe_commit(raft: Raft, leader: Leader) -> None:
    index = majority_value([voter.match_index for voter in leader.voters])
    # An entry from an earlier term can still be overwritten even if a majority has it (thesis
    # Figure 3.7). Such entries are committed only together with an entry of the current term, which
    # starts at `leader.first_index`.
    if index < leader.first_index or index <= raft.commit_index:
        return
    is_first_commit_of_term = raft.commit_index < leader.first_index
    raft.commit_to(index)
    leader.record_commit(index, raft.now.us, raft.commit_latency)
    replication.postpone_delayed_updates(raft, leader)
    if is_first_commit_of_term:
        # ReadIndex requests had to wait until the leader committed an entry of its own term.
        reads.release_confirmed_reads(raft, leader)
