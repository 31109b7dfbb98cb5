"""The follower's side of log replication (thesis §3.5).

In addition to Raft's consistency check, a follower compares checksums with the leader. Each entry's
checksum covers all earlier entries, so this detects logs that have diverged through a bug or a
faulty disk.

A follower also performs a rollback check. The leader's messages state how much this node has
acknowledged (`match_index`). If the log is shorter than that, the disk was rolled back to an older
copy.

The checks never wait for the disk. They use `raft.log`, which keeps the recent entries in memory,
as well as all terms back to the log's `base`, the last compacted entry.
"""

from dkv_actors.core.messages.address import Peer
from dkv_actors.core.messages.entries import create_entry
from dkv_actors.core.messages.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    Commit,
    Heartbeat,
    HeartbeatResponse,
    ReplicatedEntry,
)
from dkv_actors.core.raft import log_retention
from dkv_actors.core.raft.core import HeartbeatEvent, Raft, raise_divergence
from dkv_actors.core.raft.roles import Follower


def handle_append_entries(raft: Raft, follower: Follower, sender: Peer, msg: AppendEntries) -> None:
    """Append the leader's entries, and acknowledge them once they are on disk.

    Raises:
        FatalError: This node's log has diverged from the leader's.
    """
    follower.follow(sender, raft.now.us)
    raft.observe_leader_commit(msg.commit_index)
    if raft.detect_data_loss(msg.match_index):
        return
    follower.pass_rollback_check()

    # If the disk or the log is full, drop the entries. The leader learns of that from the next
    # heartbeat response, and sends them again once there is room.
    if msg.entries and raft.is_disk_full:
        raft.counters.add("appends_rejected_disk_critical")
        return
    if msg.entries and log_retention.is_full(raft):
        raft.counters.add("appends_rejected_log_full")
        return
    if not _matches_previous_entry(raft, msg):
        _reject_append(raft, sender, msg)
        return

    truncate_from = _append_new_entries(raft, msg)
    # Compacted entries are committed, so the logs match at least through the base.
    index = max(msg.prev_index + len(msg.entries), raft.log.base.index)
    follower.confirm_match(index)
    raft.commit_to(min(msg.commit_index, follower.verified_index))

    checksum = raft.log.checksum_at(index)
    if checksum is None:
        # The acknowledgement needs a checksum, but this entry is no longer in memory. Only entries
        # before the commit index are evicted, so acknowledge the commit index instead. That entry
        # is still in memory. It is committed, so the leader is certain to have it too.
        index = raft.commit_index
        checksum = raft.log.checksum_at(index)
    assert checksum is not None, (index, raft.log.first_cached_index)
    # The log actor, which writes the log to disk, sends the acknowledgement after its sync. Even an
    # empty AppendEntries takes this path, because earlier entries may not be on disk yet.
    ack = AppendAccepted(term=raft.term, index=index, checksum=checksum)
    raft.persist(truncate_from=truncate_from, send_after_sync=((sender, ack),))


def _matches_previous_entry(raft: Raft, msg: AppendEntries) -> bool:
    """Return whether the log contains the entry that precedes the new entries."""
    tail = raft.log
    index = msg.prev_index
    if index < tail.base.index:
        return True  # The entry was compacted, so it is committed and applied.
    if index > tail.last.index:
        return False
    if tail.term_at(index) != msg.prev_term:
        if index <= raft.commit_index:
            raise_divergence(f"committed entry {index} has a different term on the leader")
        return False
    checksum = tail.checksum_at(index)
    if checksum is not None and checksum != msg.prev_checksum:
        raise_divergence(
            f"entry {index} (term {msg.prev_term}) has a different checksum on the leader"
        )
    return True


def _reject_append(raft: Raft, leader: Peer, msg: AppendEntries) -> None:
    """Reject an AppendEntries, with a hint that lets the leader skip whole conflicting terms."""
    hint_index = raft.log.find_conflict_by_term(msg.prev_index, msg.prev_term)
    rejection = AppendRejected(
        term=raft.term,
        prev_index=msg.prev_index,
        last_index=raft.log.last.index,
        hint_term=raft.log.term_at(hint_index),
        hint_index=hint_index,
    )
    raft.send(leader, rejection)


def _append_new_entries(raft: Raft, msg: AppendEntries) -> int:
    """Append the entries that the log lacks, and return the first truncated index, or 0.

    The log is truncated only where a term really conflicts. A delayed or duplicated message that
    ends before the log does must not remove later entries, which may have been acknowledged.
    """
    tail = raft.log
    truncate_from = 0
    for index, leader_entry in enumerate(msg.entries, start=msg.prev_index + 1):
        if index <= tail.last.index:
            if _has_entry(raft, index, leader_entry):
                continue
            truncate_from = index
            raft.truncate(index)
        entry = create_entry(
            tail.last.checksum,
            index=index,
            term=leader_entry.term,
            kind=leader_entry.kind,
            cluster_time_ms=leader_entry.cluster_time_ms,
            timestamp_ms=leader_entry.timestamp_ms,
            payload=leader_entry.payload,
        )
        raft.append(entry)
    return truncate_from


def _has_entry(raft: Raft, index: int, leader_entry: ReplicatedEntry) -> bool:
    """Return whether the existing entry at `index` is the same as the leader's."""
    if index <= raft.log.base.index:
        return True
    if raft.log.term_at(index) != leader_entry.term:
        return False
    entry = raft.log.get(index)
    if entry is not None and ReplicatedEntry.from_entry(entry) != leader_entry:
        raise_divergence(f"entry {index} (term {entry.term}) has different content on the leader")
    return True


def handle_heartbeat(raft: Raft, follower: Follower, sender: Peer, msg: Heartbeat) -> None:
    """Advance the commit index, and respond with this node's status without waiting for disk."""
    follower.record_heartbeat(sender, msg.round, raft.now.us)
    raft.observe_leader_commit(msg.commit_index)
    if raft.detect_data_loss(msg.match_index):
        return
    follower.pass_rollback_check()
    raft.commit_to(min(msg.commit_index, follower.verified_index))

    # Linearizable reads can cause a thousand heartbeats per second, so limit the periodic work.
    if raft.now.us >= follower.next_maintenance_us:
        follower.defer_maintenance(raft.now.us + raft.timing.heartbeat_us // 2)
        raft.request_maintenance()  # Check timers and trim the log.
        # Every member has the log through this index, so those entries may be trimmed.
        raft.advance_min_match(msg.min_match_index)
        raft.persist_watermark()
        raft.emit(HeartbeatEvent(is_caught_up=raft.has_caught_up))
        raft.report_leader_contact(msg.commit_index, msg.silence_ms)

    release = raft.settings.advertised_release
    response = HeartbeatResponse(
        term=raft.term,
        round=msg.round,
        disk_pressure=raft.disk_pressure,
        feature_level=release.level,
        version=release.version,
        bootstraps_alone=raft.settings.bootstraps_alone,
        stalled=raft.stalled_component,
        is_log_full=log_retention.is_full(raft),
    )
    raft.send(sender, response)


def handle_commit(raft: Raft, follower: Follower, sender: Peer, msg: Commit) -> None:
    """Advance the commit index, as far as the log is known to match the leader's."""
    follower.follow(sender, raft.now.us)
    raft.commit_to(min(msg.commit_index, follower.verified_index))
