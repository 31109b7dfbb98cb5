"""Replication (thesis §3.5): what the leader sends to each member, and what it sends again."""

from dkv.limits import NEVER_US, take_within_size
from dkv.messages.address import Local, Peer
from dkv.messages.entries import Entry, entry_bytes
from dkv.messages.messages import (
    AppendEntries,
    AppendRejected,
    Commit,
    DiskAck,
    Fetch,
    Fetched,
    Heartbeat,
    HeartbeatResponse,
    LeaderAlive,
    ReplicatedEntry,
)
from dkv.raft import member_health, reads, snapshots
from dkv.raft.core import Beat, Raft
from dkv.raft.progress import Progress
from dkv.raft.roles import Leader
from dkv.release import Release

_VERSION_LENGTH_MAX = 64  # of the software version that a member states
_PART_LENGTH_MAX = 32  # of the name of a stalled part


# -- what members are sent -----------------------------------------------------------------------
def replicate(raft: Raft, lead: Leader) -> None:
    """Send the members what is new: entries, a round for reads, and the commit index.

    The majority comes first. Entries and rounds go at once to the members that completed the last
    majority. A member with clients gets entries at once, and the commit index that they wait for.
    All else is held back for `append_delay_us` at most, and then sent together. If a member is
    silent, another one then completes the majority, and so takes its place. After each regular
    heartbeat all members get the next entry at once, so that the fastest majority wins. No entry
    is held back while Raft is not steady.
    """
    last = raft.tail.last.index
    commit = raft.commit_index
    now_us = raft.now.us
    if lead.reads and lead.reads[-1][0] > lead.round:
        _start_round(raft, lead)
    wanted_round = lead.reads[-1][0] if lead.reads else 0
    is_due = now_us >= lead.release_us
    holds_back = False
    if is_due or not raft.is_steady:
        lead.released = last
    for progress in lead.others:
        is_prompt = progress.saves_first or now_us < progress.clients_until_us
        if progress.next_index <= (last if is_prompt else lead.released):
            _send_what_is_new(raft, progress)
        elif progress.next_index <= last:
            holds_back = True
        if progress.round_sent < wanted_round:
            if is_due or progress.answers_first:
                _send_heartbeat(raft, lead, progress, ())
            else:
                holds_back = True
        if progress.commit_sent < commit:
            if is_due or progress.commit_sent < progress.awaited:
                progress.commit_sent = commit
                raft.outbox.append((progress.peer, Commit(term=raft.term, commit_index=commit)))
            else:
                holds_back = True
    if not holds_back:
        lead.release_us = NEVER_US
    elif lead.release_us == NEVER_US:
        lead.release_us = now_us + raft.timing.append_delay_us


def _send_what_is_new(raft: Raft, progress: Progress) -> None:
    tail = raft.tail
    if progress.next_index <= raft.snapshot_index and not progress.installing:
        snapshots.offer(raft, progress)
    while progress.next_index <= tail.last.index and progress.can_send:
        prev = progress.next_index - 1
        checksum = tail.checksum_at(prev)
        entries, size = tail.slice(
            progress.next_index, tail.last.index, raft.settings.max_append_bytes
        )
        if checksum is None or not entries:
            progress.fetching = progress.next_index if checksum is not None else prev
            raft.send(Local.LOG, Fetch(progress.fetching, tail.last.index))
            return
        _send_append(raft, progress, checksum, entries, size)


def send_fetched(raft: Raft, lead: Leader, msg: Fetched) -> None:
    """Send entries that the log has read to the members that need them."""
    for progress in lead.progress.values():
        if progress.fetching != msg.first:
            continue
        progress.fetching = 0
        held = [e for e in msg.entries if _is_mine(raft, e)]
        prev = progress.next_index - 1
        checksum = raft.tail.checksum_at(prev)
        if checksum is None and held and held[0].index == prev:
            checksum = held[0].checksum
        later = [e for e in held if e.index > prev]
        if checksum is not None and later and later[0].index == progress.next_index:
            entries = take_within_size(raft.settings.max_append_bytes, later, entry_bytes)
            _send_append(raft, progress, checksum, entries, sum(map(entry_bytes, entries)))


def _is_mine(raft: Raft, entry: Entry) -> bool:
    """Whether the entry is still in this log. The log may have read it before a truncation. With
    the same index and term it is the same entry."""
    tail = raft.tail
    return (
        tail.base.index < entry.index <= tail.last.index and tail.term_at(entry.index) == entry.term
    )


def _send_append(
    raft: Raft, progress: Progress, prev_checksum: bytes, entries: tuple[Entry, ...], size: int
) -> None:
    """Send an Append with the member's next entries, which have `size` bytes."""
    prev = progress.next_index - 1
    commit = raft.commit_index
    term = raft.tail.term_at(prev)
    sent = tuple(map(ReplicatedEntry.from_entry, entries))
    raft.outbox.append(
        (
            progress.peer,
            AppendEntries(
                term=raft.term,
                prev_index=prev,
                prev_term=term,
                prev_checksum=prev_checksum,
                entries=sent,
                commit_index=commit,
                match_index=progress.holds,
                min_match_index=raft.min_match,
            ),
        )
    )
    progress.commit_sent = commit
    progress.asked_us = raft.now.us
    if entries:
        progress.record_sent(prev + len(entries), size, raft.now.us)


def beat(raft: Raft, lead: Leader) -> None:
    """The regular heartbeat: a round that goes to every member. It also asks members again whose
    answer may be lost."""
    now = raft.now.us
    timing = raft.timing
    lead.deadline = now + timing.heartbeat_us
    held = [DiskAck(p.disk, min(p.match_index, raft.commit_index)) for p in lead.progress.values()]
    raft.min_match = max(raft.min_match, min(index for _disk, index in held))
    raft.acknowledged.learn(held, raft.config)
    _start_round(raft, lead)
    lead.beats.append((lead.round, now))
    lead.released = raft.tail.last.index
    lead.race_index = raft.tail.last.index + 1
    for progress in lead.others:
        progress.saves_first = True
        _send_heartbeat(raft, lead, progress, raft.known_acknowledged)
        member_health.track_replication(raft, progress)
        pause_us = timing.heartbeat_us if progress.has_inflight else timing.election_us_min
        if now - progress.asked_us >= pause_us:
            _ask_again(raft, progress)
    raft.keep_watermark_near()
    raft.events.append(Beat(True))
    raft.send(Local.GATEWAY, LeaderAlive(raft.commit_index))


def _ask_again(raft: Raft, progress: Progress) -> None:
    """Repeat an Append whose letter or acknowledgement may be lost with a connection.

    An empty Append is enough, and idle members get one too: a member that restarted learns from it
    how far its log is verified, and a commit index counts only up to there. A probe is sent again
    as it was. If the entry is no longer in memory, probing starts anew.
    """
    if progress.installing or progress.next_index <= raft.snapshot_index:
        snapshots.offer(raft, progress)
        return
    prev = progress.next_index - 1
    checksum = raft.tail.checksum_at(prev)
    if progress.probing or checksum is None:
        progress.probe_from(progress.next_index if progress.probing else progress.match_index + 1)
    else:
        _send_append(raft, progress, checksum, (), 0)


def _start_round(raft: Raft, lead: Leader) -> None:
    lead.round += 1
    if lead.own is not None:
        lead.own.round = lead.round
    if not lead.others_needed:
        reads.confirm(raft, lead)


def _send_heartbeat(
    raft: Raft, lead: Leader, progress: Progress, acknowledged: tuple[DiskAck, ...]
) -> None:
    progress.round_sent = lead.round
    progress.commit_sent = raft.commit_index
    raft.outbox.append(
        (
            progress.peer,
            Heartbeat(
                term=raft.term,
                round=lead.round,
                commit_index=raft.commit_index,
                match_index=progress.holds,
                min_match_index=raft.min_match,
                acknowledged=acknowledged,
            ),
        )
    )


# -- what members answer -------------------------------------------------------------------------
def go_back(raft: Raft, lead: Leader, peer: Peer, msg: AppendRejected) -> None:
    """The member's log differs before the entries that were sent: go back by one term per round
    trip (§5.3)."""
    progress = lead.progress_of(peer)
    if progress is None:
        return
    progress.heard_us = raft.now.us
    if msg.prev_index <= progress.match_index or msg.prev_index >= progress.next_index:
        raft.counters.add("mismatches_stale")
        return
    base = raft.tail.base.index
    place = max(raft.tail.find(msg.hint_index, msg.hint_term), base)
    progress.probe_from(min(place, msg.last_index, msg.prev_index - 1) + 1)


def count_heartbeat(raft: Raft, lead: Leader, peer: Peer, msg: HeartbeatResponse) -> None:
    progress = lead.progress_of(peer)
    if progress is None:
        return
    progress.heard_us = raft.now.us
    if progress.match_index >= raft.commit_index:
        progress.caught_up_us = raft.now.us
    if msg.disk_pressure != progress.space:
        progress.space = msg.disk_pressure
        lead.others_space = lead.space_of_others()
    progress.bootstraps_alone = msg.bootstraps_alone
    progress.stalled = msg.stalled[:_PART_LENGTH_MAX]
    progress.release_boot = peer.boot_id
    if progress.release != (msg.feature_level, msg.version):
        progress.release = Release(msg.feature_level, msg.version[:_VERSION_LENGTH_MAX])
    progress.round = max(progress.round, min(msg.round, lead.round))
    if progress.round > lead.confirmed:
        reads.confirm(raft, lead)
