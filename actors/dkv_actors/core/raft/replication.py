"""The leader's side of log replication (thesis §3.5): entries, heartbeats and retransmission.

A commit needs only a majority, so the leader saves CPU by batching its messages to everyone else:

- New entries, and the heartbeats that confirm reads, go at once to the members that formed the
  previous majority. These are the preferred members.
- A member with active clients is sent entries at once, because it must apply them before it can
  respond. It is also sent the commit index at once if one of its clients is waiting for it.
- A member is sent everything that is committed as soon as the leader's state machine reports that
  a watch on that member is waiting for it (`dkv_actors.core.cluster.watch_hints`).
- All other updates are delayed by `append_delay_us`, and then sent together. Each commit shows that
  the preferred members suffice, and restarts that delay, up to `append_delay_us_max` in total.

If a preferred member fails, another member completes the majority after the delay, and is
preferred from then on. After each periodic heartbeat, all members are sent the next entry at once,
so that the fastest majority wins. Entries are not delayed while Raft has housekeeping pending
(`raft.needs_maintenance`), as it does during a membership change or a leadership transfer.

Entries are normally sent from `raft.log`, the in-memory end of the log. Older entries are fetched
from disk. Those through `raft.log.base` are compacted, so a member that needs them is offered a
snapshot instead.
"""

from dkv._ids import UNKNOWN
from dkv._limits import MS, take_within_size
from dkv_actors.core.messages.address import LOG, Peer
from dkv_actors.core.messages.entries import Entry, entry_bytes
from dkv_actors.core.messages.messages import (
    AppendEntries,
    AppendRejected,
    Commit,
    DiskAck,
    Expedite,
    Fetch,
    Fetched,
    Heartbeat,
    HeartbeatResponse,
    ReplicatedEntry,
)
from dkv_actors.core.raft import member_health, reads, snapshots
from dkv_actors.core.raft.core import DiskPressureEvent, HeartbeatEvent, Raft
from dkv_actors.core.raft.progress import Progress
from dkv_actors.core.raft.roles import Leader


def replicate(raft: Raft, leader: Leader) -> None:
    """Send new entries, heartbeats for pending reads and the commit index, or schedule them."""
    schedule = leader.send_schedule
    # Heartbeats are numbered in rounds. A read needs a round that starts after it has arrived.
    if leader.reads.required_round > leader.round:
        _start_round(raft, leader)
    is_delay_over = raft.now.us >= schedule.release_deadline_us
    if is_delay_over or raft.needs_maintenance:
        schedule.release_delayed(raft.log.last.index)

    has_delayed_updates = False
    for progress in leader.followers:
        has_delayed_updates |= _send_updates(raft, leader, progress, is_delay_over)
    if has_delayed_updates:
        schedule.schedule_release(raft.now.us, raft.timing)
    else:
        schedule.cancel_release()


def _send_updates(raft: Raft, leader: Leader, progress: Progress, is_delay_over: bool) -> bool:
    """Send one member the updates that are due, and return whether any others were delayed."""
    priority = progress.priority
    is_delayed = False

    if progress.next_index <= raft.log.last.index:
        is_urgent = priority.in_write_quorum or raft.now.us < priority.has_clients_until_us
        due_index = max(leader.send_schedule.released_index, priority.awaited_index)
        if is_urgent or progress.next_index <= due_index:
            _send_entries(raft, progress)
        else:
            is_delayed = True

    if progress.sent_round < leader.reads.required_round:
        if is_delay_over or priority.in_read_quorum:
            _send_heartbeat(raft, leader, progress, _choose_commit_index(raft, progress))
        else:
            is_delayed = True

    if progress.sent_commit_index < raft.commit_index:
        if is_delay_over or progress.sent_commit_index < priority.awaited_index:
            raft.send(progress.peer, Commit(term=raft.term, commit_index=raft.commit_index))
            progress.record_commit_sent(raft.commit_index)
        else:
            is_delayed = True
    return is_delayed


def postpone_delayed_updates(raft: Raft, leader: Leader) -> None:
    """Let the batch of delayed updates grow, because an entry was committed without them."""
    # A pending read may need a delayed heartbeat, if its own preferred member has failed.
    if not raft.needs_maintenance and not leader.reads.required_round:
        leader.send_schedule.postpone_release(raft.now.us, raft.timing)


def _choose_commit_index(raft: Raft, progress: Progress) -> int:
    """Return the commit index to send along with entries, or with the heartbeat for a read.

    A preferred member gets entries one at a time. If each brought a new commit index, the member
    would also apply them one at a time, which costs more CPU than applying a batch.
    """
    priority = progress.priority
    is_awaited = progress.sent_commit_index < priority.awaited_index
    # A member takes the first commit index from a leader as the point to catch up to.
    is_first = not progress.sent_commit_index
    if priority.in_write_quorum and not is_awaited and not is_first and not raft.needs_maintenance:
        return progress.sent_commit_index
    return raft.commit_index


def handle_expedite(raft: Raft, leader: Leader, _sender: Peer, msg: Expedite) -> None:
    """Have `replicate` bring a member up to the commit index at the end of this turn."""
    progress = leader.progress.get(msg.member)
    if progress is not None:
        progress.expedite(raft.commit_index)


# -- Entries -------------------------------------------------------------------------------------
def _send_entries(raft: Raft, progress: Progress) -> None:
    """Send as many entries as flow control allows, or offer a snapshot if they are compacted."""
    tail = raft.log
    if progress.next_index <= raft.snapshot_index and not progress.installing:
        snapshots.offer(raft, progress)
    while progress.next_index <= tail.last.index and progress.can_send:
        prev_index = progress.next_index - 1
        prev_checksum = tail.checksum_at(prev_index)
        entries, size = tail.slice(
            progress.next_index, tail.last.index, raft.settings.max_append_bytes
        )
        if prev_checksum is None or not entries:
            # Read from disk what is no longer in memory. `send_fetched_entries` continues.
            first_missing = prev_index if prev_checksum is None else progress.next_index
            progress.pause_for_fetch(first_missing)
            raft.send(LOG, Fetch(first=first_missing, last=tail.last.index))
            return
        _send_append(raft, progress, prev_checksum, entries, size)


def send_fetched_entries(raft: Raft, leader: Leader, msg: Fetched) -> None:
    """Send entries that were read from disk to the members that are waiting for them."""
    for progress in leader.progress.values():
        if progress.fetch_index != msg.first:
            continue
        progress.resume_after_fetch()
        entries = [entry for entry in msg.entries if _is_still_in_log(raft, entry)]
        prev_index = progress.next_index - 1
        prev_checksum = raft.log.checksum_at(prev_index)
        if prev_checksum is None and entries and entries[0].index == prev_index:
            prev_checksum = entries[0].checksum
        entries = [entry for entry in entries if entry.index > prev_index]
        if prev_checksum is not None and entries and entries[0].index == progress.next_index:
            batch = take_within_size(raft.settings.max_append_bytes, entries, entry_bytes)
            _send_append(raft, progress, prev_checksum, batch, sum(map(entry_bytes, batch)))


def _is_still_in_log(raft: Raft, entry: Entry) -> bool:
    """Return whether an entry has been neither truncated nor compacted since it was read."""
    tail = raft.log
    return (
        tail.base.index < entry.index <= tail.last.index and tail.term_at(entry.index) == entry.term
    )


def _send_append(
    raft: Raft, progress: Progress, prev_checksum: bytes, entries: tuple[Entry, ...], size: int
) -> None:
    """Send one AppendEntries with the member's next entries, which take `size` bytes."""
    assert not progress.installing
    assert progress.match_index < progress.next_index
    prev_index = progress.next_index - 1
    msg = AppendEntries(
        term=raft.term,
        prev_index=prev_index,
        prev_term=raft.log.term_at(prev_index),
        prev_checksum=prev_checksum,
        entries=tuple(map(ReplicatedEntry.from_entry, entries)),
        commit_index=_choose_commit_index(raft, progress),
        # The member has acknowledged this index, so it has lost data if its log is shorter.
        match_index=progress.required_index,
        # Every member has the log through this index, so it may be trimmed up to here.
        min_match_index=raft.min_match_index,
    )
    raft.send(progress.peer, msg)
    progress.record_commit_sent(msg.commit_index)
    progress.restart_resend_timer(raft.now.us)
    if entries:
        progress.record_sent(prev_index + len(entries), size, raft.now.us)


def handle_append_rejected(raft: Raft, leader: Leader, sender: Peer, msg: AppendRejected) -> None:
    """Probe at an earlier index, because the follower's consistency check has failed.

    The follower's hint lets the leader skip a whole term per round trip, instead of one entry.
    """
    progress = leader.find_progress(sender)
    if progress is None:
        return
    progress.record_contact(raft.now.us)
    if not progress.match_index < msg.prev_index < progress.next_index:
        raft.counters.add("stale_append_rejections")
        return
    possible_match = raft.log.find_conflict_by_term(msg.hint_index, msg.hint_term)
    progress.probe_from(min(possible_match, msg.last_index, msg.prev_index - 1) + 1)


def _retransmit(raft: Raft, progress: Progress) -> None:
    """Recover from a message or acknowledgement that a broken connection may have lost.

    In the replicating state an empty AppendEntries is enough, because the follower rejects it if
    entries are missing. Idle followers are sent one too: after a restart, a follower cannot advance
    its commit index until an AppendEntries has shown how far its log matches.
    """
    if progress.installing or progress.next_index <= raft.snapshot_index:
        snapshots.offer(raft, progress)
        return
    prev_checksum = raft.log.checksum_at(progress.next_index - 1)
    if progress.probing:
        progress.probe_from(progress.next_index)
    elif prev_checksum is None:  # The previous entry is no longer in memory.
        progress.probe_from(progress.match_index + 1)
    else:
        _send_append(raft, progress, prev_checksum, entries=(), size=0)


def _would_repeat_payload(raft: Raft, progress: Progress) -> bool:
    """Return whether `_retransmit` would cause entries or a chunk to be sent again."""
    is_from_disk = raft.log.checksum_at(progress.next_index - 1) is None
    return progress.probing or progress.installing or is_from_disk


# -- Heartbeats ----------------------------------------------------------------------------------
def broadcast_heartbeat(raft: Raft, leader: Leader) -> None:
    """Send the periodic heartbeat to every member, and retransmit what may have been lost."""
    # The heartbeat lists what each member must still have; see `rollback_detection`.
    acks = [
        DiskAck(progress.acked_disk_id, min(progress.match_index, raft.commit_index))
        for progress in leader.progress.values()
    ]
    raft.advance_min_match(min(ack.index for ack in acks))
    raft.acknowledged.merge(acks, raft.config)

    _start_round(raft, leader)
    leader.record_periodic_heartbeat(raft.now.us, raft.commit_index)
    # Send the next entry to all members at once, to find the fastest majority.
    leader.send_schedule.start_race(raft.log.last.index)
    timing = raft.timing
    for progress in leader.followers:
        progress.prioritize_writes()
        _send_heartbeat(raft, leader, progress, raft.commit_index, raft.member_acks)
        member_health.track_replication(raft, progress)
        resend_after_us = timing.heartbeat_us if progress.has_inflight else timing.election_us_min
        if progress.is_payload_in_transit and _would_repeat_payload(raft, progress):
            # On a slow link, copies would queue up faster than they are delivered.
            progress.restart_resend_timer(raft.now.us)
        elif raft.now.us - progress.last_sent_us >= resend_after_us:
            _retransmit(raft, progress)

    raft.persist_watermark()
    raft.emit(HeartbeatEvent(is_caught_up=True))
    raft.report_leader_contact(raft.commit_index)


def refresh_peer(raft: Raft, leader: Leader, progress: Progress) -> None:
    """Address a member's current run, and send it a heartbeat first if it has restarted.

    The member needs the true commit index to catch up. It also needs a recent heartbeat round,
    without which the leader would refuse its forwarded writes as too old.
    """
    peer = raft.peer(progress.name)
    has_restarted = progress.peer.boot_id not in (UNKNOWN, peer.boot_id)
    progress.update_peer(peer)
    if has_restarted:
        _send_heartbeat(raft, leader, progress, raft.commit_index, raft.member_acks)


def _start_round(raft: Raft, leader: Leader) -> None:
    """Start a heartbeat round. If the leader is the only voter, the round is complete at once."""
    leader.start_round()
    if leader.follower_acks_needed == 0:
        reads.release_confirmed_reads(raft, leader)


def _send_heartbeat(
    raft: Raft,
    leader: Leader,
    progress: Progress,
    commit_index: int,
    acknowledged: tuple[DiskAck, ...] = (),
) -> None:
    msg = Heartbeat(
        term=raft.term,
        round=leader.round,
        commit_index=commit_index,
        match_index=progress.required_index,
        min_match_index=raft.min_match_index,
        acknowledged=acknowledged,
        silence_ms=(raft.now.us - progress.last_contact_us) // MS,
    )
    raft.send(progress.peer, msg)
    progress.record_heartbeat_sent(leader.round, commit_index)


def handle_heartbeat_response(
    raft: Raft, leader: Leader, sender: Peer, msg: HeartbeatResponse
) -> None:
    """Record a member's status, and release the reads that its response confirms."""
    progress = leader.find_progress(sender)
    if progress is None:
        return
    progress.record_contact(raft.now.us, is_caught_up=progress.match_index >= raft.commit_index)
    if msg.disk_pressure != progress.status.disk_pressure:
        raft.emit(DiskPressureEvent())
    progress.status.update(msg, sender.boot_id)
    progress.record_heartbeat_ack(min(msg.round, leader.round))
    if progress.acked_round > leader.reads.confirmed_round:
        reads.release_confirmed_reads(raft, leader)
