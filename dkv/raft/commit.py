"""When an entry is committed (thesis §3.5, §3.6.2): the leader counts acknowledgements."""

from operator import attrgetter

from dkv.messages.address import Peer
from dkv.messages.messages import AppendAccepted
from dkv.raft import reads
from dkv.raft.core import Raft
from dkv.raft.quorum import majority_value
from dkv.raft.roles import Leader

_match_of = attrgetter("match_index")


def count_appended(raft: Raft, lead: Leader, peer: Peer, msg: AppendAccepted) -> None:
    """Count a member's acknowledgement."""
    progress = lead.progress_of(peer)
    if progress is None or msg.index > raft.tail.last.index:
        return
    checksum = raft.tail.checksum_at(msg.index)
    if checksum is not None and checksum != msg.checksum:
        # The next Append has this leader's checksum there; the member compares it and stops.
        raft.counters.add("acknowledgements_diverged")
        progress.probe_from(msg.index + 1)
        return
    progress.heard_us = raft.now.us
    sent_us = progress.record_ack(peer.disk_id, msg.index)
    if sent_us is not None:
        raft.append_latency.add(raft.now.us - sent_us)
    if msg.index >= min(raft.commit_index, lead.released):
        progress.caught_up_us = raft.now.us
    if msg.index > raft.commit_index:
        _advance_commit(raft, lead)


def count_own_log(raft: Raft, lead: Leader) -> None:
    """The own log has saved more: count that like an acknowledgement."""
    if lead.own is not None:
        lead.own.record_ack(raft.disk_id, raft.persisted_index)
        if raft.persisted_index > raft.commit_index:
            _advance_commit(raft, lead)


def _advance_commit(raft: Raft, lead: Leader) -> None:
    """Commit the entries that a majority holds, up to one of this term (thesis §3.6.2, Figure
    8)."""
    index = majority_value(map(_match_of, lead.voters))
    if index < lead.first or index <= raft.commit_index:
        return
    is_first = raft.commit_index < lead.first
    raft.commit_to(index)
    while lead.uncommitted and lead.uncommitted[0][0] <= index:
        raft.commit_latency.add(raft.now.us - lead.uncommitted.popleft()[1])
    if index >= lead.race_index:
        for progress in lead.others:
            progress.saves_first = progress.match_index >= index
    if is_first:
        reads.confirm(raft, lead)
