"""The rules of Raft, tested by delivering messages to node n1 of a three-node cluster.

`RaftHarness(1, 2)` starts with a fixed entry at index 1, followed by entries of terms 1 and 2.
Messages from `N1` come from the node's own actors: the log, the state machine, and the gateway.
Heartbeats are numbered in rounds, with which the leader confirms its leadership for reads.

`harness.append(*terms, prev=N)` builds an AppendEntries with entries of these terms after index N.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from dkv._errors import Code, ExitCode, FatalError
from dkv._limits import MS
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.messages.address import Instant, Local, Peer
from dkv_actors.core.messages.entries import EntryKind, entry_position
from dkv_actors.core.messages.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    AppliedUpTo,
    Apply,
    BaseAdvanced,
    Commit,
    DeclareDataLost,
    Durable,
    EntryTimes,
    Fetched,
    Heartbeat,
    HeartbeatResponse,
    Installed,
    InstallSnapshot,
    LeaderAlive,
    Persisted,
    PreVote,
    PreVoteResponse,
    Propose,
    ReadIndex,
    ReadIndexResponse,
    Refused,
    ReplicatedEntry,
    RequestVote,
    VoteResponse,
)
from dkv_actors.core.raft import forwarding, handlers
from dkv_actors.core.raft.configuration import pack_change, pack_configuration
from dkv_actors.core.raft.core import HeartbeatEvent, RoleChangeEvent
from dkv_actors.core.raft.handlers import MAX_TERM
from dkv_actors.core.raft.progress import MAX_INFLIGHT_MESSAGES
from dkv_actors.core.raft.roles import Candidate, Follower, Leader, PreCandidate
from tests.support.actors.raft_harness import (
    N1,
    N2,
    N3,
    RaftHarness,
    build_entry,
    build_log,
    persist_requests,
    sent_after_sync,
    sent_to,
)


# -- Persisting before responding ------------------------------------------------------------------
def test_vote_is_sent_only_after_sync() -> None:
    harness = RaftHarness(1)
    outbox = harness.receive(N2, RequestVote(term=5, last_index=2, last_term=1))
    assert sent_to(N2, outbox) == []
    assert sent_after_sync(outbox) == [(N2, VoteResponse(term=5, granted=True))]
    assert [(write.term, write.voted_for) for write in persist_requests(outbox)] == [
        (5, N2.disk_id)
    ]


def test_new_term_is_persisted_even_if_vote_is_denied() -> None:
    harness = RaftHarness(1, 2)
    outbox = harness.receive(N2, RequestVote(term=5, last_index=1, last_term=0))
    assert sent_to(N2, outbox) == [VoteResponse(term=5, granted=False)]
    assert [(write.term, write.voted_for) for write in persist_requests(outbox)] == [(5, 0)]


def test_vote_requests_and_own_vote_are_sent_only_after_sync() -> None:
    harness = RaftHarness(1)
    harness.wait(2_000 * MS)
    assert isinstance(harness.raft.role, PreCandidate)
    assert harness.raft.term == 1
    outbox = harness.receive(N2, PreVoteResponse(term=1, requested_term=2, granted=True))
    assert isinstance(harness.raft.role, Candidate)
    assert not any(isinstance(msg, RequestVote) for _destination, msg in outbox)
    assert sent_after_sync(outbox) == [
        (N2, RequestVote(term=2, last_index=2, last_term=1)),
        (N3, RequestVote(term=2, last_index=2, last_term=1)),
        (N1, VoteResponse(term=2, granted=True)),
    ]


def test_candidates_own_vote_counts_only_once_it_is_on_disk() -> None:
    harness = RaftHarness(1)
    harness.wait(2_000 * MS)
    harness.receive(N2, PreVoteResponse(term=1, requested_term=2, granted=True))
    harness.receive(N2, VoteResponse(term=2, granted=True))
    assert isinstance(harness.raft.role, Candidate)
    harness.receive(N1, VoteResponse(term=2, granted=True))
    assert isinstance(harness.raft.role, Leader)


def test_empty_append_is_acknowledged_only_after_sync() -> None:
    harness = RaftHarness(1, 1)
    outbox = harness.receive(N2, harness.append(prev=3, term=1))
    assert sent_to(N2, outbox) == []
    assert sent_after_sync(outbox) == [
        (N2, AppendAccepted(term=1, index=3, checksum=build_log(1, 1)[2].checksum))
    ]


def test_heartbeat_response_needs_no_log_write() -> None:
    harness = RaftHarness(1)
    outbox = harness.receive(
        N2, Heartbeat(term=1, round=9, commit_index=1, match_index=0, min_match_index=0)
    )
    assert sent_to(N2, outbox) == [HeartbeatResponse(1, 9, 0, *CURRENT_RELEASE)]
    assert persist_requests(outbox) == []


# -- Voting ----------------------------------------------------------------------------------------
def test_node_votes_once_per_term() -> None:
    harness = RaftHarness(1)
    harness.receive(N2, RequestVote(term=5, last_index=2, last_term=1))
    outbox = harness.receive(N3, RequestVote(term=5, last_index=9, last_term=4))
    assert sent_to(N3, outbox) == [VoteResponse(term=5, granted=False)]
    # A repeated request from the same candidate is granted again.
    assert sent_after_sync(harness.receive(N2, RequestVote(term=5, last_index=2, last_term=1))) == [
        (N2, VoteResponse(term=5, granted=True))
    ]


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(3, 2, True), (9, 1, False), (2, 2, False), (2, 3, True), (4, 2, True)],
)
def test_vote_requires_up_to_date_log(last_index: int, last_term: int, granted: bool) -> None:
    # The last entry has index 3 and term 2.
    harness = RaftHarness(1, 2)
    outbox = harness.receive(N2, RequestVote(term=5, last_index=last_index, last_term=last_term))
    assert bool(sent_after_sync(outbox)) is granted


def test_follower_with_live_leader_ignores_candidates() -> None:
    harness = RaftHarness(1)
    harness.receive(
        N2, Heartbeat(term=1, round=1, commit_index=1, match_index=0, min_match_index=0)
    )
    outbox = harness.receive(N3, RequestVote(term=7, last_index=9, last_term=6))
    assert (outbox, harness.raft.term) == ([], 1)
    assert sent_to(N3, harness.receive(N3, PreVote(term=2, last_index=9, last_term=6))) == [
        PreVoteResponse(term=1, requested_term=2, granted=False)
    ]


def test_pre_vote_changes_no_term() -> None:
    harness = RaftHarness(1)
    outbox = harness.receive(N2, PreVote(term=7, last_index=2, last_term=1))
    assert sent_to(N2, outbox) == [PreVoteResponse(term=1, requested_term=7, granted=True)]
    assert (harness.raft.term, harness.raft.voted_for, persist_requests(outbox)) == (1, 0, [])


def test_node_that_is_writing_its_vote_starts_and_supports_no_election() -> None:
    harness = RaftHarness(1)
    harness.receive(N2, RequestVote(term=2, last_index=2, last_term=1))
    pre_vote = PreVote(term=3, last_index=2, last_term=1)
    harness.wait(5_000 * MS)
    assert isinstance(harness.raft.role, Follower)
    assert not sent_to(N3, harness.receive(N3, pre_vote))[0].granted
    harness.persist()
    assert sent_to(N3, harness.receive(N3, pre_vote))[0].granted


def test_candidate_wins_with_vote_that_arrives_after_its_timeout() -> None:
    harness = RaftHarness(1)
    harness.wait(2_000 * MS)
    harness.receive(N2, PreVoteResponse(term=1, requested_term=2, granted=True))
    harness.wait(2_000 * MS)
    harness.persist()
    harness.receive(N1, VoteResponse(term=2, granted=True))
    for _ in range(2):
        harness.wait(2_000 * MS)
        assert isinstance(harness.raft.role, PreCandidate)
    harness.receive(N3, RequestVote(term=2, last_index=2, last_term=1))
    harness.receive(N2, VoteResponse(term=2, granted=True))
    assert (type(harness.raft.role), harness.raft.term) == (Leader, 2)


@pytest.mark.parametrize(
    ("duration_ms", "has_leader", "is_logged"),
    [(600, False, True), (20, False, False), (600, True, False)],
)
def test_vote_that_delays_an_election_is_logged(
    duration_ms: int, has_leader: bool, is_logged: bool
) -> None:
    harness = RaftHarness(1)
    harness.receive(N2, RequestVote(term=2, last_index=2, last_term=1))
    harness.wait(duration_ms * MS)
    if has_leader:
        harness.receive(N2, harness.heartbeat())
    lines = sent_to(Local.EVENT_LOOP, harness.persist())
    assert [line.reason for line in lines] == ["disk_slow"] * is_logged
    assert all("disk took 600 ms" in line.message for line in lines)


def test_vote_from_unknown_disk_id_does_not_count() -> None:
    harness = RaftHarness(1)
    harness.wait(2_000 * MS)
    harness.receive(
        Peer("n2", disk_id=99, boot_id=102), PreVoteResponse(term=1, requested_term=2, granted=True)
    )
    assert isinstance(harness.raft.role, PreCandidate)


def test_first_election_must_be_unanimous() -> None:
    harness = RaftHarness(bootstrapped=False)
    harness.wait(2_000 * MS)
    harness.receive(N2, PreVoteResponse(term=0, requested_term=1, granted=True))
    assert isinstance(harness.raft.role, PreCandidate)
    harness.receive(N3, PreVoteResponse(term=0, requested_term=1, granted=True))
    assert isinstance(harness.raft.role, Candidate)


# -- The follower's log ----------------------------------------------------------------------------
def test_follower_commits_only_entries_matched_in_current_term() -> None:
    # Entries 2 to 4 have not been matched against the log of the leader of term 2.
    harness = RaftHarness(1, 1, 1, term=2)
    harness.receive(
        N2,
        Commit(term=2, commit_index=4),
        Heartbeat(term=2, round=1, commit_index=4, match_index=0, min_match_index=0),
    )
    assert harness.raft.commit_index == 1
    harness.receive(N2, harness.append(prev=2, term=2, commit=4))
    assert harness.raft.commit_index == 2
    harness.receive(N2, Commit(term=2, commit_index=4))
    assert harness.raft.commit_index == 2
    harness.receive(N2, harness.append(1, prev=2, term=2), Commit(term=2, commit_index=4))
    assert harness.raft.commit_index == 3


def test_entries_matched_in_previous_term_must_be_matched_again() -> None:
    harness = RaftHarness(1, 1)
    harness.receive(N2, harness.append(prev=3, term=1))
    harness.receive(N3, Commit(term=2, commit_index=3))
    assert harness.raft.commit_index == 1


def test_old_or_short_append_truncates_nothing() -> None:
    harness = RaftHarness(1, 1, 1)
    outbox = harness.receive(N2, harness.append(1, prev=1, term=1))
    assert harness.raft.log.last.index == 4
    assert [(write.truncate_from, write.entries) for write in persist_requests(outbox)] == [(0, ())]
    assert sent_after_sync(outbox) == [
        (N2, AppendAccepted(term=1, index=2, checksum=build_log(1)[1].checksum))
    ]


def test_conflict_truncates_log_from_conflicting_entry() -> None:
    harness = RaftHarness(1, 1, 1)
    outbox = harness.receive(N2, harness.append(1, 2, prev=1, term=2))
    expected = build_log(1, 2)[2]
    assert [(write.truncate_from, write.entries) for write in persist_requests(outbox)] == [
        (3, (expected,))
    ]
    assert harness.raft.log.last == entry_position(expected)


def test_truncation_lowers_persisted_index() -> None:
    """A `Persisted` message for the overwritten entries may still be in flight."""
    harness = RaftHarness(1, 1)
    harness.receive(N2, harness.append(1, 1, prev=3, term=1))
    assert harness.raft.persisted_index == 3
    harness.receive(N3, harness.append(2, prev=2, term=2))
    assert harness.raft.persisted_index == 2
    harness.receive(N1, Persisted(sequence=1))
    assert harness.raft.persisted_index == 2
    harness.persist()
    assert harness.raft.persisted_index == 3


def test_committed_entry_is_never_replaced() -> None:
    harness = RaftHarness(1, 1, commit=3)
    with pytest.raises(FatalError, match="overwrite committed entry") as raised:
        harness.receive(N2, harness.append(2, prev=2, term=2))
    assert raised.value.exit_code is ExitCode.DIVERGED
    assert harness.raft.log.last.index == 3


def test_different_entry_with_same_index_and_term_is_fatal() -> None:
    harness = RaftHarness(1, 1)
    bad_append = replace(harness.append(prev=2, term=1), prev_checksum=b"another!")
    with pytest.raises(FatalError, match="different checksum"):
        harness.receive(N2, bad_append)
    with pytest.raises(FatalError, match="different content"):
        harness.receive(
            N2, replace(harness.append(prev=2, term=1), entries=(build_entry(1, b"other"),))
        )


@pytest.mark.parametrize(("commit", "base"), [(3, 0), (4, 0), (3, 3)])
def test_committed_entry_with_another_term_on_the_leader_is_fatal(commit: int, base: int) -> None:
    harness = RaftHarness(1, 1, 1, commit=commit)
    if base:
        harness.receive(N1, BaseAdvanced(entry_position(build_log(1, 1)[base - 1])))
    with pytest.raises(FatalError, match="committed entry 3 has a different term"):
        harness.receive(N2, replace(harness.append(prev=3, term=2), prev_term=2))


def test_append_that_begins_in_the_compacted_log_is_accepted() -> None:
    harness = RaftHarness(1, 1, 1, commit=4)
    delayed_append = harness.append(1, 1, 1, 1, prev=1, term=1)
    harness.receive(N1, BaseAdvanced(harness.raft.log.last))
    assert sent_after_sync(harness.receive(N2, delayed_append)) == [
        (N2, AppendAccepted(term=1, index=5, checksum=build_log(1, 1, 1, 1)[4].checksum))
    ]


def test_rejected_append_carries_conflict_hint() -> None:
    harness = RaftHarness(1, 1, 3, 3)
    outbox = harness.receive(
        N2,
        AppendEntries(
            term=4,
            prev_index=5,
            prev_term=2,
            prev_checksum=bytes(8),
            entries=(),
            commit_index=0,
            match_index=0,
            min_match_index=0,
        ),
    )
    assert sent_to(N2, outbox) == [
        AppendRejected(term=4, prev_index=5, last_index=5, hint_term=1, hint_index=3)
    ]
    assert sent_after_sync(outbox) == []


def test_follower_detects_loss_of_acknowledged_entries() -> None:
    harness = RaftHarness(1, 1)
    outbox = harness.receive(N2, harness.append(prev=3, term=1, match=4))
    assert [
        msg.index for msg in sent_to(Local.LOG, outbox) if isinstance(msg, DeclareDataLost)
    ] == [4]
    assert sent_after_sync(outbox) == []
    assert not any(
        isinstance(msg, DeclareDataLost)
        for _destination, msg in harness.receive(
            N2, Heartbeat(term=1, round=1, commit_index=1, match_index=3, min_match_index=0)
        )
    )


def test_heartbeat_that_reveals_lost_entries_gets_no_response() -> None:
    harness = RaftHarness(1, 1)
    outbox = harness.receive(N2, replace(harness.heartbeat(), match_index=4))
    assert [(destination, type(msg)) for destination, msg in outbox] == [
        (Local.LOG, DeclareDataLost)
    ]


def test_entries_are_applied_once_when_committed_and_persisted() -> None:
    harness = RaftHarness(1, 1)
    outbox = harness.receive(N2, harness.append(1, prev=3, term=1, commit=4))
    assert [
        [entry.index for entry in msg.entries] for msg in sent_to(Local.STATE_MACHINE, outbox)
    ] == [[2, 3]]
    outbox = harness.persist()
    assert sent_to(Local.STATE_MACHINE, outbox) == [
        Apply((build_log(1, 1, 1)[3],), (EntryTimes(received_us=0, persisted_us=0),))
    ]
    assert sent_to(Local.STATE_MACHINE, harness.receive(N2, Commit(term=1, commit_index=4))) == []


# -- Terms -----------------------------------------------------------------------------------------
def test_append_with_stale_term_is_rejected_with_current_term() -> None:
    harness = RaftHarness(1, term=5)
    outbox = harness.receive(N2, harness.append(2, prev=2, term=2))
    assert sent_to(N2, outbox) == [
        AppendRejected(term=5, prev_index=2, last_index=2, hint_term=0, hint_index=0)
    ]
    assert harness.raft.log.last.index == 2


def test_term_above_maximum_is_dropped() -> None:
    harness = RaftHarness(1)
    for msg in (
        RequestVote(term=2**62, last_index=9, last_term=1),
        Heartbeat(term=MAX_TERM + 1, round=1, commit_index=1, match_index=0, min_match_index=0),
    ):
        assert harness.receive(N2, msg) == []
    harness.receive(N2, PreVoteResponse(term=2**62, requested_term=2, granted=False))
    assert harness.raft.term == 1
    assert harness.counters.get("terms_out_of_range") == 2


@pytest.mark.parametrize(
    ("prev_index", "prev_term", "terms"),
    [(0, 0, ()), (2, 1, (2, 1)), (2, 1, (4,)), (2, 4, ()), (2, 2, (1,))],
)
def test_inconsistent_append_is_dropped(
    prev_index: int, prev_term: int, terms: tuple[int, ...]
) -> None:
    harness = RaftHarness(1, 1, term=3)
    checksum = build_log(1)[1].checksum
    msg = AppendEntries(
        term=3,
        prev_index=prev_index,
        prev_term=prev_term,
        prev_checksum=checksum,
        entries=tuple(map(build_entry, terms)),
        commit_index=9,
        match_index=0,
        min_match_index=0,
    )
    assert harness.receive(N2, msg) == []
    assert (harness.raft.log.last.index, harness.raft.commit_index) == (3, 1)
    assert harness.counters.get("appends_malformed") == 1


# -- The leader ------------------------------------------------------------------------------------
def test_leader_appends_an_entry_of_its_own_term_at_once() -> None:
    harness = RaftHarness(1)
    harness.become_leader()
    assert harness.raft.log.get(3) is not None
    assert (harness.raft.log.last.index, harness.raft.log.last.term) == (3, 2)


def test_entry_of_an_earlier_term_is_not_committed_by_counting() -> None:
    """Figure 8 of the Raft paper: entry 2 is on a majority, but may still be overwritten."""
    harness = RaftHarness(1)
    harness.become_leader()
    for peer in (N2, N3):
        harness.receive(peer, AppendAccepted(term=2, index=2, checksum=build_log(1)[1].checksum))
    assert harness.raft.commit_index == 1
    last = harness.raft.log.last
    harness.receive(N2, AppendAccepted(term=2, index=3, checksum=last.checksum))
    harness.persist()
    assert harness.raft.commit_index == 3


def test_leader_counts_itself_only_after_persisting() -> None:
    harness = RaftHarness(1)
    harness.become_leader()
    last = harness.raft.log.last
    harness.receive(N2, AppendAccepted(term=2, index=3, checksum=last.checksum))
    assert harness.raft.commit_index == 1
    # The two followers form a majority without the leader.
    harness.receive(N3, AppendAccepted(term=2, index=3, checksum=last.checksum))
    assert harness.raft.commit_index == 3


def test_acknowledgement_of_an_older_term_is_ignored() -> None:
    harness = RaftHarness(1)
    harness.become_leader()
    harness.receive(N2, AppendAccepted(term=1, index=2, checksum=build_log(1)[1].checksum))
    assert isinstance(harness.raft.role, Leader)
    assert harness.raft.role.progress["n2"].match_index == 0
    assert harness.counters.get("messages_with_stale_term") == 1


def test_acknowledgement_with_wrong_checksum_is_ignored() -> None:
    harness = RaftHarness(1)
    harness.become_leader()
    harness.receive(N2, AppendAccepted(term=2, index=3, checksum=b"another!"))
    assert harness.raft.role.progress["n2"].match_index == 0
    assert harness.counters.get("acknowledgements_diverged") == 1


def test_follower_that_has_diverged_is_sent_the_checksum_that_stops_it() -> None:
    harness = create_leader()
    harness.propose(N1)
    diverged = harness.raft.log.last
    harness.propose(N1, batch=2)
    outbox = harness.receive(N2, AppendAccepted(term=2, index=diverged.index, checksum=b"another!"))
    (probe,) = sent_to(N2, outbox)
    assert (probe.prev_index, probe.prev_checksum) == (diverged.index, diverged.checksum)


def test_acknowledgement_beyond_the_leaders_log_is_ignored() -> None:
    harness = create_leader()
    committed = harness.raft.commit_index
    harness.receive(N2, AppendAccepted(term=2, index=committed + 1, checksum=b"unknown!"))
    harness.propose(N1)
    harness.persist()
    assert harness.raft.commit_index == committed


def test_acknowledgement_of_an_entry_that_is_no_longer_in_memory_counts() -> None:
    harness = RaftHarness(1, 1, commit=3)
    harness.become_leader()
    harness.raft.log.evict(max_bytes=0, keep_from=3)
    harness.receive(N2, AppendAccepted(term=2, index=2, checksum=build_log(1)[1].checksum))
    heartbeats = [msg for msg in sent_to(N2, harness.wait(100 * MS)) if isinstance(msg, Heartbeat)]
    assert [msg.match_index for msg in heartbeats] == [2]


def test_acknowledgement_from_unknown_disk_id_is_ignored() -> None:
    harness = RaftHarness(1)
    harness.become_leader()
    harness.receive(
        Peer("n2", disk_id=99, boot_id=5),
        AppendAccepted(term=2, index=3, checksum=harness.raft.log.last.checksum),
    )
    assert harness.raft.role.progress["n2"].match_index == 0


def test_leader_log_does_not_count_for_its_replacement() -> None:
    """A configuration change gives n1 a new disk id. The old n1 may lead until that commits."""
    harness = RaftHarness(1)
    old_record, *others = harness.raft.config.records
    # The new disk starts as a learner, which is to be promoted once it has caught up.
    new_record = old_record._replace(disk_id=99, is_voter=False, promote=True)
    change = ReplicatedEntry(
        term=1,
        kind=EntryKind.CONFIG_CHANGE,
        cluster_time_ms=0,
        timestamp_ms=0,
        payload=pack_change((new_record, *others), (old_record,)),
    )
    harness.receive(N2, replace(harness.append(prev=2, term=1), entries=(change,)))
    harness.wait(2_000 * MS)
    for msg in (
        PreVoteResponse(term=1, requested_term=2, granted=True),
        VoteResponse(term=2, granted=True),
    ):
        for peer in (N2, N3):
            harness.receive(peer, msg)
    assert not sent_to(
        Peer("n1", disk_id=99, boot_id=0), harness.persist() + harness.wait(100 * MS)
    )
    acknowledge_last(harness, N2, N3)
    assert (harness.raft.commit_index, harness.raft.config.voters) == (4, ("n2", "n3"))


def test_rejection_at_or_below_match_index_is_ignored() -> None:
    harness = RaftHarness(1)
    harness.become_leader()
    harness.receive(N2, AppendAccepted(term=2, index=3, checksum=harness.raft.log.last.checksum))
    harness.receive(
        N2, AppendRejected(term=2, prev_index=3, last_index=1, hint_term=0, hint_index=1)
    )
    progress = harness.raft.role.progress["n2"]
    assert (progress.match_index, progress.next_index, progress.probing) == (3, 4, False)


def test_read_waits_for_an_entry_of_the_leaders_own_term() -> None:
    harness = RaftHarness(1)
    harness.become_leader()
    harness.receive(N1, ReadIndex(batch=1))
    assert not sent_to(
        Local.GATEWAY, harness.receive(N2, HeartbeatResponse(term=2, round=2, disk_pressure=0))
    )
    harness.persist()
    outbox = harness.receive(
        N2, AppendAccepted(term=2, index=3, checksum=harness.raft.log.last.checksum)
    )
    assert ReadIndexResponse(batch=1, index=3) in sent_to(Local.GATEWAY, outbox)


def test_heartbeat_round_confirms_only_earlier_reads() -> None:
    harness = create_leader()
    (first,), (second,) = (sent_to(N2, harness.receive(N1, ReadIndex(batch))) for batch in (1, 2))
    for batch, heartbeat in enumerate((first, second), 1):
        outbox = harness.receive(
            N2, HeartbeatResponse(term=harness.raft.term, round=heartbeat.round, disk_pressure=0)
        )
        assert sent_to(Local.GATEWAY, outbox) == [
            ReadIndexResponse(batch, harness.raft.commit_index)
        ]


def test_forwarded_read_with_current_term_needs_no_heartbeat_round() -> None:
    """The follower's term confirms the leader, and together they are a majority of three."""
    harness = create_leader()
    assert harness.receive(N3, ReadIndex(batch=1, term=harness.raft.term)) == [
        (N3, ReadIndexResponse(batch=1, index=harness.raft.commit_index))
    ]
    assert [type(msg) for msg in sent_to(N3, harness.receive(N3, ReadIndex(batch=2)))] == [
        Heartbeat
    ]


def test_leader_without_quorum_steps_down_and_rejects_pending_reads() -> None:
    harness = RaftHarness(1)
    harness.become_leader()
    harness.receive(N1, ReadIndex(batch=7))
    outbox = harness.wait(1_001 * MS)
    assert isinstance(harness.raft.role, Follower)
    assert Refused(batch=7, code=Code.NOT_LEADER) in sent_to(Local.GATEWAY, outbox)


def test_proposal_is_rejected_without_leader() -> None:
    harness = RaftHarness(1)
    msg = Propose(batch=4, ttl_ms=1_000, round=0, needs_space=True, requests=(b"x",))
    forwarding.forward_proposal(harness.raft, harness.raft.role, N1, msg)
    outbox = harness.finish_turn()
    assert sent_to(Local.GATEWAY, outbox) == [Refused(batch=4, code=Code.NO_LEADER)]


# -- Commit notifications --------------------------------------------------------------------------
def create_leader() -> RaftHarness:
    """Return a leader whose first entry is replicated and known to be committed on all nodes."""
    harness = RaftHarness(1)
    harness.become_leader()
    last = harness.raft.log.last
    for peer in (N1, N2, N3):
        harness.receive(peer, AppendAccepted(harness.raft.term, last.index, last.checksum))
    harness.persist()
    harness.wait(100 * MS)
    assert harness.raft.commit_index == last.index
    return harness


def acknowledge_last(harness: RaftHarness, *peers: Peer) -> list[tuple[Any, Any]]:
    """Deliver acknowledgements of the last entry in one batch, and return the outbox."""
    last = harness.raft.log.last
    acknowledgement = AppendAccepted(harness.raft.term, last.index, last.checksum)
    for peer in peers[:-1]:
        handlers.receive(harness.raft, peer, acknowledgement)
    return harness.receive(peers[-1], acknowledgement)


def test_forwarding_follower_is_notified_of_commit_before_others() -> None:
    harness = create_leader()
    harness.propose(N3)
    outbox = acknowledge_last(harness, N1, N2)
    commit = Commit(harness.raft.term, harness.raft.commit_index)
    assert harness.raft.commit_index == harness.raft.log.last.index
    assert (sent_to(N2, outbox), sent_to(N3, outbox)) == ([], [commit])
    # No client waits at n2, so n2 is notified only after a short delay.
    outbox = harness.wait(harness.raft.timing.append_delay_us)
    assert (sent_to(N2, outbox), sent_to(N3, outbox)) == ([commit], [])
    assert not sent_to(N2, harness.wait(harness.raft.timing.append_delay_us))


def test_commit_of_local_proposal_is_not_announced_immediately() -> None:
    harness = create_leader()
    harness.propose(N1)
    outbox = acknowledge_last(harness, N1, N2)
    assert harness.raft.commit_index == harness.raft.log.last.index
    assert (sent_to(N2, outbox), sent_to(N3, outbox)) == ([], [])


def test_commit_is_announced_if_queued_append_has_older_commit_index() -> None:
    """The leader queues an AppendEntries for n3, and then commits in the same batch of messages."""
    harness = create_leader()
    raft = harness.raft
    leader = harness.raft.role
    harness.propose(N3)
    entry = raft.log.get(raft.log.last.index)
    leader.progress["n3"].probe_from(entry.index)
    # The leader is waiting for the log actor to read this entry from disk for n3.
    leader.progress["n3"].fetch_index = entry.index
    handlers.receive(raft, N1, Fetched(entry.index, (entry,)))
    outbox = acknowledge_last(harness, N1, N2)
    appends = [msg for msg in sent_to(N3, outbox) if isinstance(msg, AppendEntries)]
    assert [msg.commit_index for msg in appends] == [entry.index - 1]
    assert Commit(raft.term, entry.index) in sent_to(N3, outbox)


# -- Heartbeats, timeouts and catching up ----------------------------------------------------------
def test_frequent_heartbeats_do_not_flood_log_or_gateway() -> None:
    """Reads cause extra heartbeats, but other actors are notified at most twice per interval."""
    harness = RaftHarness(1, 1, commit=2)
    harness.receive(N2, harness.append(prev=3, term=1))
    outbox = []
    for number in range(1, 201):
        outbox += harness.receive(
            N2, Heartbeat(term=1, round=number, commit_index=3, match_index=3, min_match_index=0)
        )
        harness.wait(MS)
    responses = [msg for destination, msg in outbox if destination == N2]
    assert [msg.round for msg in responses] == [*range(1, 201)]
    assert len([msg for msg in sent_to(Local.GATEWAY, outbox) if isinstance(msg, LeaderAlive)]) == 4
    # The only write records the commit index.
    assert len(persist_requests(outbox)) == 1
    # This is the last entry that was sent to the state machine.
    assert harness.raft.state_machine.dispatched_index == 3


def test_follower_reports_its_lag_until_it_has_caught_up() -> None:
    harness = RaftHarness(1, commit=2)

    def report() -> tuple[bool, int]:
        harness.wait(harness.raft.timing.heartbeat_us)
        outbox = harness.receive(N2, replace(harness.heartbeat(), commit_index=3))
        (event,) = harness.raft.take_events()
        assert isinstance(event, HeartbeatEvent)
        (alive,) = sent_to(Local.GATEWAY, outbox)
        return event.is_caught_up, alive.lag

    assert report() == (False, 2)
    harness.receive(N2, harness.append(1, prev=2, term=1, commit=3))
    harness.persist()
    harness.receive(N1, AppliedUpTo(3))
    assert report() == (True, 0)
    harness.receive(N2, harness.append(prev=3, term=1, commit=4))
    assert not harness.raft.has_caught_up


def test_election_timeout_is_randomized_once_per_term() -> None:
    harness = RaftHarness(1)
    raft = harness.raft
    timeouts = []
    for term in range(2, 12):
        for number in range(3):
            harness.receive(
                N2,
                Heartbeat(
                    term=term, round=number, commit_index=0, match_index=0, min_match_index=0
                ),
            )
            timeouts.append(raft.role.deadline - raft.now.us)
            harness.wait(MS)
    assert len(set(timeouts)) == 10
    assert all(
        raft.timing.election_us_min <= timeout <= raft.timing.election_us_max
        for timeout in timeouts
    )


def test_follower_behind_trimmed_log_gets_snapshot_even_if_entries_are_cached() -> None:
    """The follower is paused, so its in-flight window is full.

    Just as a heartbeat is due, the leader learns that its log was trimmed past the follower's next
    index.
    """
    harness = RaftHarness(1)
    harness.become_leader()
    last = harness.raft.log.last
    harness.receive(N3, AppendAccepted(harness.raft.term, last.index, last.checksum))
    for batch in range(MAX_INFLIGHT_MESSAGES + 4):
        harness.propose(N1, batch)
    last = harness.raft.log.last
    harness.raft.now = Instant(harness.raft.now.us + 500 * MS, wall_ms=0)
    outbox = harness.receive(N1, BaseAdvanced(last))
    offer = InstallSnapshot(harness.raft.term, last.index, CURRENT_RELEASE.level)
    assert offer in sent_to(N3, outbox)


def test_leader_never_probes_before_the_first_entry() -> None:
    """The rejection of an AppendEntries from an earlier term has no conflict hint.

    If the same node is leader again, it must not fall back to `prev_index` 0, because followers
    drop such a message.
    """
    harness = RaftHarness(1, 1)
    harness.become_leader()
    outbox = harness.receive(
        N3,
        AppendRejected(
            term=harness.raft.term, prev_index=3, last_index=3, hint_term=0, hint_index=0
        ),
    )
    assert [msg.prev_index for msg in sent_to(N3, outbox) if isinstance(msg, AppendEntries)] == [1]


def test_response_to_stale_heartbeat_confirms_no_round() -> None:
    """The sender may also lead the current term, in which round numbers have restarted at 1."""
    harness = RaftHarness(1, term=3)
    (response,) = sent_to(
        N2,
        harness.receive(
            N2, Heartbeat(term=2, round=89, commit_index=1, match_index=0, min_match_index=0)
        ),
    )
    assert (response.term, response.round) == (3, 0)


# -- Events and invariants -------------------------------------------------------------------------
def test_every_change_of_role_is_reported() -> None:
    harness = RaftHarness(1)
    harness.become_leader()
    harness.receive(N2, Commit(term=5, commit_index=0))
    roles = [event.role for event in harness.raft.events if isinstance(event, RoleChangeEvent)]
    assert [type(role) for role in roles] == [PreCandidate, Candidate, Leader, Follower]
    assert roles[-1] is harness.raft.role


def test_leader_measures_and_forgets_each_committed_entry() -> None:
    """It keeps a record of each entry until then, which would otherwise fill its memory."""
    harness = create_leader()
    harness.propose(N1)
    acknowledge_last(harness, N2, N3)
    assert harness.raft.commit_latency.total == 2


def test_duration_of_the_last_sync_is_kept_through_writes_without_one() -> None:
    """A leader hands over if its disk is slow, and learns of that only from here."""
    harness = RaftHarness(1)
    harness.receive(N1, Persisted(sequence=0, sync_us=900 * MS), Persisted(sequence=0))
    assert harness.raft.log_sync_us == 900 * MS


def test_state_machine_must_not_report_an_entry_that_it_was_not_sent() -> None:
    harness = RaftHarness(1, 1, commit=2)
    harness.receive(N1, Durable(index=2))
    with pytest.raises(AssertionError):
        harness.receive(N1, Durable(index=3))


def test_snapshot_may_overtake_the_write_of_its_last_entry() -> None:
    harness = RaftHarness(1)
    raft = harness.raft
    harness.receive(N2, harness.append(1, prev=2, term=1))
    harness.receive(N1, Installed(*raft.log.last, 0, pack_configuration(raft.config)))
    assert (raft.persisted_index, raft.state_machine.dispatched_index) == (2, 3)
