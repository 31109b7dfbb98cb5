"""Rules of the Raft core, one per test: letters in, letters out, on one node of three."""

from typing import Any

import pytest
from msgspec.structs import replace

from dkv.errors import Code, ExitCode, FatalError
from dkv.limits import MS
from dkv.messages.address import Instant, Local, Peer
from dkv.messages.entries import EntryKind, entry_position
from dkv.messages.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    Apply,
    BaseAdvanced,
    Commit,
    DeclareDataLost,
    EntryTimes,
    Fetched,
    Heartbeat,
    HeartbeatResponse,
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
from dkv.raft import handlers
from dkv.raft.configuration import pack_change
from dkv.raft.handlers import MAX_TERM
from dkv.raft.progress import MAX_INFLIGHT_MESSAGES
from dkv.raft.roles import Candidate, Follower, Leader, PreCandidate
from dkv.release import CURRENT_RELEASE
from tests.support.raft_harness import (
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


# -- promises ------------------------------------------------------------------------------------
def test_a_vote_is_sealed_in_the_write_that_saves_it() -> None:
    desk = RaftHarness(1)
    out = desk.receive(N2, RequestVote(5, 2, 1))
    assert sent_to(N2, out) == []
    assert sent_after_sync(out) == [(N2, VoteResponse(5, True))]
    assert [(w.term, w.voted_for) for w in persist_requests(out)] == [(5, N2.disk_id)]


def test_a_new_term_is_saved_even_if_the_vote_is_refused() -> None:
    desk = RaftHarness(1, 2)
    out = desk.receive(N2, RequestVote(5, 1, 0))
    assert sent_to(N2, out) == [VoteResponse(5, False)]
    assert [(w.term, w.voted_for) for w in persist_requests(out)] == [(5, 0)]


def test_a_candidacy_and_its_own_vote_are_sealed() -> None:
    desk = RaftHarness(1)
    desk.wait(2_000 * MS)
    assert isinstance(desk.raft.role, PreCandidate)
    assert desk.raft.term == 1
    out = desk.receive(N2, PreVoteResponse(1, 2, True))
    assert isinstance(desk.raft.role, Candidate)
    assert not any(isinstance(x, RequestVote) for _who, x in out)
    assert sent_after_sync(out) == [
        (N2, RequestVote(2, 2, 1)),
        (N3, RequestVote(2, 2, 1)),
        (N1, VoteResponse(2, True)),
    ]


def test_a_candidates_own_vote_counts_only_once_it_is_on_disk() -> None:
    desk = RaftHarness(1)
    desk.wait(2_000 * MS)
    desk.receive(N2, PreVoteResponse(1, 2, True))
    desk.receive(N2, VoteResponse(2, True))
    assert isinstance(desk.raft.role, Candidate)
    desk.receive(N1, VoteResponse(2, True))
    assert isinstance(desk.raft.role, Leader)


def test_an_acknowledgement_is_sealed_even_of_an_append_without_entries() -> None:
    desk = RaftHarness(1, 1)
    out = desk.receive(N2, desk.append(prev=3, term=1))
    assert sent_to(N2, out) == []
    assert sent_after_sync(out) == [(N2, AppendAccepted(1, 3, build_log(1, 1)[2].checksum))]


def test_a_heartbeat_is_answered_without_the_log() -> None:
    desk = RaftHarness(1)
    out = desk.receive(N2, Heartbeat(1, 9, 1, 0, 0))
    assert sent_to(N2, out) == [HeartbeatResponse(1, 9, 0, *CURRENT_RELEASE)]
    assert persist_requests(out) == []


# -- votes ---------------------------------------------------------------------------------------
def test_a_node_votes_once_per_term() -> None:
    desk = RaftHarness(1)
    desk.receive(N2, RequestVote(5, 2, 1))
    out = desk.receive(N3, RequestVote(5, 9, 4))
    assert sent_to(N3, out) == [VoteResponse(5, False)]
    assert sent_after_sync(desk.receive(N2, RequestVote(5, 2, 1))) == [
        (N2, VoteResponse(5, True))
    ]  # the same answer again


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(3, 2, True), (9, 1, False), (2, 2, False), (2, 3, True), (4, 2, True)],
)
def test_a_vote_is_granted_only_to_a_log_that_is_at_least_as_complete(
    last_index: int, last_term: int, granted: bool
) -> None:
    desk = RaftHarness(1, 2)  # ends at (index 3, term 2)
    out = desk.receive(N2, RequestVote(5, last_index, last_term))
    assert bool(sent_after_sync(out)) is granted


def test_a_node_that_hears_a_leader_neither_votes_nor_adopts_the_candidates_term() -> None:
    desk = RaftHarness(1)
    desk.receive(N2, Heartbeat(1, 1, 1, 0, 0))
    out = desk.receive(N3, RequestVote(7, 9, 6))
    assert (out, desk.raft.term) == ([], 1)
    assert sent_to(N3, desk.receive(N3, PreVote(2, 9, 6))) == [PreVoteResponse(1, 2, False)]


def test_a_pre_vote_changes_no_term() -> None:
    desk = RaftHarness(1)
    out = desk.receive(N2, PreVote(7, 2, 1))
    assert sent_to(N2, out) == [PreVoteResponse(1, 7, True)]
    assert (desk.raft.term, desk.raft.voted_for, persist_requests(out)) == (1, 0, [])


def test_a_vote_from_a_foreign_disk_under_a_members_name_does_not_count() -> None:
    desk = RaftHarness(1)
    desk.wait(2_000 * MS)
    desk.receive(Peer("n2", 99, 102), PreVoteResponse(1, 2, True))
    assert isinstance(desk.raft.role, PreCandidate)


def test_before_formed_a_majority_of_votes_is_not_enough() -> None:
    desk = RaftHarness(bootstrapped=False)
    desk.wait(2_000 * MS)
    desk.receive(N2, PreVoteResponse(0, 1, True))
    assert isinstance(desk.raft.role, PreCandidate)
    desk.receive(N3, PreVoteResponse(0, 1, True))
    assert isinstance(desk.raft.role, Candidate)


# -- the follower's log --------------------------------------------------------------------------
def test_the_commit_index_is_bounded_by_what_an_append_of_this_term_has_verified() -> None:
    desk = RaftHarness(
        1, 1, 1, term=2
    )  # entries 2..4 may be wrong: no leader of term 2 has verified them
    desk.receive(N2, Commit(2, 4), Heartbeat(2, 1, 4, 0, 0))
    assert desk.raft.commit_index == 1
    desk.receive(N2, desk.append(prev=2, term=2, commit=4))
    assert desk.raft.commit_index == 2
    desk.receive(N2, Commit(2, 4))
    assert desk.raft.commit_index == 2
    desk.receive(N2, desk.append(1, prev=2, term=2), Commit(2, 4))
    assert desk.raft.commit_index == 3


def test_verification_ends_with_the_term() -> None:
    desk = RaftHarness(1, 1)
    desk.receive(N2, desk.append(prev=3, term=1))
    desk.receive(N3, Commit(2, 3))
    assert desk.raft.commit_index == 1


def test_an_old_or_short_append_truncates_nothing() -> None:
    desk = RaftHarness(1, 1, 1)
    out = desk.receive(N2, desk.append(1, prev=1, term=1))
    assert desk.raft.tail.last.index == 4
    assert [(w.truncate_from, w.entries) for w in persist_requests(out)] == [(0, ())]
    assert sent_after_sync(out) == [(N2, AppendAccepted(1, 2, build_log(1)[1].checksum))]


def test_a_conflicting_entry_replaces_itself_and_what_follows() -> None:
    desk = RaftHarness(1, 1, 1)
    out = desk.receive(N2, desk.append(1, 2, prev=1, term=2))
    expected = build_log(1, 2)[2]
    assert [(w.truncate_from, w.entries) for w in persist_requests(out)] == [(3, (expected,))]
    assert desk.raft.tail.last == entry_position(expected)


def test_entries_saved_before_a_truncation_do_not_count_as_saved_after_it() -> None:
    """A Saved for the overwritten write may still be under way."""
    desk = RaftHarness(1, 1)
    desk.receive(N2, desk.append(1, 1, prev=3, term=1))
    assert desk.raft.persisted_index == 3
    desk.receive(N3, desk.append(2, prev=2, term=2))
    assert desk.raft.persisted_index == 2
    desk.receive(N1, Persisted(1))
    assert desk.raft.persisted_index == 2
    desk.persist()
    assert desk.raft.persisted_index == 3


def test_a_committed_entry_is_never_replaced() -> None:
    desk = RaftHarness(1, 1, commit=3)
    with pytest.raises(FatalError, match="committed here") as caught:
        desk.receive(N2, desk.append(2, prev=2, term=2))
    assert caught.value.exit_code is ExitCode.DIVERGED
    assert desk.raft.tail.last.index == 3


def test_another_checksum_or_content_in_the_same_term_is_divergence() -> None:
    desk = RaftHarness(1, 1)
    wrong = replace(desk.append(prev=2, term=1), prev_checksum=b"another!")
    with pytest.raises(FatalError, match="another check"):
        desk.receive(N2, wrong)
    with pytest.raises(FatalError, match="other content"):
        desk.receive(N2, replace(desk.append(prev=2, term=1), entries=(build_entry(1, b"other"),)))


def test_a_mismatch_is_answered_with_the_last_index_of_no_newer_term() -> None:
    desk = RaftHarness(1, 1, 3, 3)
    out = desk.receive(N2, AppendEntries(4, 5, 2, bytes(8), (), 0, 0, 0))
    assert sent_to(N2, out) == [AppendRejected(4, 5, 5, 1, 3)]
    assert sent_after_sync(out) == []


def test_a_node_that_lost_acknowledged_entries_of_this_term_is_declared_lost() -> None:
    desk = RaftHarness(1, 1)
    out = desk.receive(N2, desk.append(prev=3, term=1, match=4))
    assert [x.index for x in sent_to(Local.LOG, out) if isinstance(x, DeclareDataLost)] == [4]
    assert sent_after_sync(out) == []
    assert not any(
        isinstance(x, DeclareDataLost) for _w, x in desk.receive(N2, Heartbeat(1, 1, 1, 3, 0))
    )


def test_the_state_machine_gets_committed_and_saved_entries_once() -> None:
    desk = RaftHarness(1, 1)
    out = desk.receive(N2, desk.append(1, prev=3, term=1, commit=4))
    assert [[e.index for e in x.entries] for x in sent_to(Local.MACHINE, out)] == [[2, 3]]
    out = desk.persist()
    assert sent_to(Local.MACHINE, out) == [Apply((build_log(1, 1, 1)[3],), (EntryTimes(0, 0),))]
    assert sent_to(Local.MACHINE, desk.receive(N2, Commit(1, 4))) == []


# -- terms ---------------------------------------------------------------------------------------
def test_an_append_of_an_older_term_is_refused_with_the_new_term() -> None:
    desk = RaftHarness(1, term=5)
    out = desk.receive(N2, desk.append(2, prev=2, term=2))
    assert sent_to(N2, out) == [AppendRejected(5, 2, 2, 0, 0)]
    assert desk.raft.tail.last.index == 2


def test_an_absurd_term_is_dropped() -> None:
    desk = RaftHarness(1)
    for msg in (RequestVote(2**62, 9, 1), Heartbeat(MAX_TERM + 1, 1, 1, 0, 0)):
        assert desk.receive(N2, msg) == []
    desk.receive(N2, PreVoteResponse(2**62, 2, False))
    assert desk.raft.term == 1
    assert desk.counters.get("terms_absurd") == 2


@pytest.mark.parametrize(
    ("prev_index", "prev_term", "terms"),
    [(0, 0, ()), (2, 1, (2, 1)), (2, 1, (4,)), (2, 4, ()), (2, 2, (1,))],
)
def test_an_incoherent_append_changes_nothing(
    prev_index: int, prev_term: int, terms: tuple[int, ...]
) -> None:
    desk = RaftHarness(1, 1, term=3)
    check = build_log(1)[1].checksum
    msg = AppendEntries(3, prev_index, prev_term, check, tuple(map(build_entry, terms)), 9, 0, 0)
    assert desk.receive(N2, msg) == []
    assert (desk.raft.tail.last.index, desk.raft.commit_index) == (3, 1)
    assert desk.counters.get("appends_incoherent") == 1


# -- leading -------------------------------------------------------------------------------------
def test_a_leader_appends_an_entry_of_its_own_term_at_once() -> None:
    desk = RaftHarness(1)
    desk.become_leader()
    assert desk.raft.tail.get(3) is not None
    assert (desk.raft.tail.last.index, desk.raft.tail.last.term) == (3, 2)


def test_an_entry_of_an_earlier_term_is_not_committed_by_counting() -> None:
    """Figure 8: a majority has entry 2, and it may still be replaced."""
    desk = RaftHarness(1)
    desk.become_leader()
    desk.receive(N2, AppendAccepted(2, 2, build_log(1)[1].checksum))
    assert desk.raft.commit_index == 1
    last = desk.raft.tail.last
    desk.receive(N2, AppendAccepted(2, 3, last.checksum))
    desk.persist()
    assert desk.raft.commit_index == 3


def test_a_leader_counts_its_own_log_only_once_it_is_saved() -> None:
    desk = RaftHarness(1)
    desk.become_leader()
    last = desk.raft.tail.last
    desk.receive(N2, AppendAccepted(2, 3, last.checksum))
    assert desk.raft.commit_index == 1
    desk.receive(
        N3, AppendAccepted(2, 3, last.checksum)
    )  # two others are a majority without the leader
    assert desk.raft.commit_index == 3


def test_an_acknowledgement_of_an_older_term_is_ignored() -> None:
    desk = RaftHarness(1)
    desk.become_leader()
    desk.receive(N2, AppendAccepted(1, 2, build_log(1)[1].checksum))
    assert isinstance(desk.raft.role, Leader)
    assert desk.raft.role.progress["n2"].match_index == 0
    assert desk.counters.get("letters_of_older_terms") == 1


def test_an_acknowledgement_with_another_checksum_does_not_count() -> None:
    desk = RaftHarness(1)
    desk.become_leader()
    desk.receive(N2, AppendAccepted(2, 3, b"another!"))
    assert desk.raft.role.progress["n2"].match_index == 0  # type: ignore[union-attr]
    assert desk.counters.get("acknowledgements_diverged") == 1


def test_an_acknowledgement_of_another_disk_does_not_count() -> None:
    desk = RaftHarness(1)
    desk.become_leader()
    desk.receive(Peer("n2", 99, 5), AppendAccepted(2, 3, desk.raft.tail.last.checksum))
    assert desk.raft.role.progress["n2"].match_index == 0  # type: ignore[union-attr]


def test_a_leaders_log_does_not_count_for_the_disk_that_replaces_it() -> None:
    """It may lead with that entry in its log, until the entry is committed."""
    desk = RaftHarness(1)
    old, *others = desk.raft.config.records
    new = old._replace(disk_id=99, is_voter=False, promote=True)
    change = ReplicatedEntry(1, EntryKind.CONFIG_CHANGE, 0, 0, pack_change((new, *others), (old,)))
    desk.receive(N2, replace(desk.append(prev=2, term=1), entries=(change,)))
    desk.wait(2_000 * MS)
    for msg in (PreVoteResponse(1, 2, True), VoteResponse(2, True)):
        for peer in (N2, N3):
            desk.receive(peer, msg)
    assert not sent_to(Peer("n1", 99, 0), desk.persist() + desk.wait(100 * MS))
    acknowledge_last(desk, N2, N3)
    assert (desk.raft.commit_index, desk.raft.config.voters) == (4, ("n2", "n3"))


def test_a_rejection_at_or_below_match_is_stale() -> None:
    desk = RaftHarness(1)
    desk.become_leader()
    desk.receive(N2, AppendAccepted(2, 3, desk.raft.tail.last.checksum))
    desk.receive(N2, AppendRejected(2, 3, 1, 0, 1))
    progress = desk.raft.role.progress["n2"]  # type: ignore[union-attr]
    assert (progress.match_index, progress.next_index, progress.probing) == (3, 4, False)


def test_a_read_waits_for_an_entry_of_the_leaders_own_term() -> None:
    desk = RaftHarness(1)
    desk.become_leader()
    desk.receive(N1, ReadIndex(1))
    assert not sent_to(Local.GATEWAY, desk.receive(N2, HeartbeatResponse(2, 2, 0)))
    desk.persist()
    out = desk.receive(N2, AppendAccepted(2, 3, desk.raft.tail.last.checksum))
    assert ReadIndexResponse(1, 3) in sent_to(Local.GATEWAY, out)


def test_rounds_overlap_and_each_confirms_only_the_reads_before_it() -> None:
    desk = a_leader_of_three()
    (first,), (second,) = (sent_to(N2, desk.receive(N1, ReadIndex(batch))) for batch in (1, 2))
    for batch, heartbeat in enumerate((first, second), 1):
        out = desk.receive(N2, HeartbeatResponse(desk.raft.term, heartbeat.round, 0))
        assert sent_to(Local.GATEWAY, out) == [ReadIndexResponse(batch, desk.raft.commit_index)]


def test_a_relayed_read_needs_a_round_only_if_it_does_not_name_the_term() -> None:
    desk = a_leader_of_three()
    assert desk.receive(N3, ReadIndex(1, desk.raft.term)) == [
        (N3, ReadIndexResponse(1, desk.raft.commit_index))
    ]
    assert [type(x) for x in sent_to(N3, desk.receive(N3, ReadIndex(2)))] == [Heartbeat]


def test_a_leader_that_hears_no_majority_steps_down_and_refuses_its_reads() -> None:
    desk = RaftHarness(1)
    desk.become_leader()
    desk.receive(N1, ReadIndex(7))
    out = desk.wait(1_001 * MS)
    assert isinstance(desk.raft.role, Follower)
    assert Refused(7, Code.NOT_LEADER) in sent_to(Local.GATEWAY, out)


def test_a_leader_whose_disk_stalls_gives_up_its_role() -> None:
    desk = RaftHarness(1)
    desk.become_leader()
    for _ in range(4):
        desk.wait(900 * MS)
        round_ = desk.raft.role.round if isinstance(desk.raft.role, Leader) else 0
        desk.receive(N2, HeartbeatResponse(2, round_, 0))
    assert isinstance(desk.raft.role, Follower)


def test_a_node_that_knows_no_leader_refuses_a_proposal_definitely() -> None:
    desk = RaftHarness(1)
    out = desk.receive(N1, Propose(4, 1_000, 0, True, (b"x",)))
    assert sent_to(Local.GATEWAY, out) == [Refused(4, Code.NO_LEADER)]


# -- who is told of a commit, and when -------------------------------------------------------------
def a_leader_of_three() -> RaftHarness:
    """A harness in which n1 leads.

    Both others have its first entry, and know that it is committed.
    """
    desk = RaftHarness(1)
    desk.become_leader()
    last = desk.raft.tail.last
    for peer in (N1, N2, N3):
        desk.receive(peer, AppendAccepted(desk.raft.term, last.index, last.checksum))
    desk.persist()
    desk.wait(100 * MS)
    assert desk.raft.commit_index == last.index
    return desk


def acknowledge_last(desk: RaftHarness, *peers: Peer) -> list[tuple[Any, Any]]:
    last = desk.raft.tail.last
    acknowledgement = AppendAccepted(desk.raft.term, last.index, last.checksum)
    for peer in peers[:-1]:
        handlers.receive(desk.raft, peer, acknowledgement)
    return desk.receive(peers[-1], acknowledgement)


def test_the_member_that_relayed_a_command_hears_of_its_commit_at_once_the_others_by_a_tick() -> (
    None
):
    desk = a_leader_of_three()
    desk.receive(N3, Propose(1, 1_000, desk.raft.role.round, True, (b"command",)))
    out = acknowledge_last(desk, N1, N2)
    told = Commit(desk.raft.term, desk.raft.commit_index)
    assert desk.raft.commit_index == desk.raft.tail.last.index
    assert (sent_to(N2, out), sent_to(N3, out)) == ([], [told])
    out = desk.wait(desk.raft.timing.append_delay_us)
    assert (sent_to(N2, out), sent_to(N3, out)) == ([told], [])
    assert not sent_to(N2, desk.wait(desk.raft.timing.append_delay_us))


def test_a_commit_of_the_leaders_own_clients_is_announced_with_the_next_tick() -> None:
    desk = a_leader_of_three()
    desk.receive(N1, Propose(1, 1_000, 0, True, (b"command",)))
    out = acknowledge_last(desk, N1, N2)
    assert desk.raft.commit_index == desk.raft.tail.last.index
    assert (sent_to(N2, out), sent_to(N3, out)) == ([], [])


def test_an_append_made_before_the_commit_does_not_replace_its_announcement() -> None:
    """In one turn, an Append of older entries is made for n3.

    Then acknowledgements move the commit index, which that Append does not name.
    """
    desk = a_leader_of_three()
    raft = desk.raft
    lead = desk.raft.role
    desk.receive(N3, Propose(1, 1_000, lead.round, True, (b"command",)))
    entry = raft.tail.get(raft.tail.last.index)
    lead.progress["n3"].probe_from(entry.index)
    lead.progress["n3"].fetch_index = entry.index
    handlers.receive(raft, N1, Fetched(entry.index, (entry,)))
    out = acknowledge_last(desk, N1, N2)
    appends = [x for x in sent_to(N3, out) if isinstance(x, AppendEntries)]
    assert [x.commit_index for x in appends] == [entry.index - 1]
    assert Commit(raft.term, entry.index) in sent_to(N3, out)


# -- what a follower does besides -----------------------------------------------------------------
def test_heartbeats_for_reads_are_answered_without_waking_log_or_gateway() -> None:
    """A heartbeat makes the node check log and gateway at most twice per period, not each time."""
    desk = RaftHarness(1, 1, commit=2)
    desk.receive(N2, desk.append(prev=3, term=1))
    outs = []
    for number in range(1, 201):
        outs += desk.receive(N2, Heartbeat(1, number, 3, 3, 0))
        desk.wait(MS)
    answers = [x for who, x in outs if who == N2]
    assert [x.round for x in answers] == [*range(1, 201)]
    assert len([x for x in sent_to(Local.GATEWAY, outs) if isinstance(x, LeaderAlive)]) == 4
    assert len(persist_requests(outs)) == 1  # of the commit index, for the watermark
    assert desk.raft.state_machine.dispatched_index == 3


def test_the_election_timeout_is_drawn_once_per_term() -> None:
    desk = RaftHarness(1)
    raft = desk.raft
    timeouts = []
    for term in range(2, 12):
        for number in range(3):
            desk.receive(N2, Heartbeat(term, number, 0, 0, 0))
            timeouts.append(raft.role.deadline - raft.now.us)
            desk.wait(MS)
    assert len(set(timeouts)) == 10
    assert all(raft.timing.election_us_min <= x <= raft.timing.election_us_max for x in timeouts)


def test_a_member_gets_a_snapshot_although_its_next_entry_is_still_in_memory() -> None:
    """The member was stopped, so its window is full.

    The log is trimmed beyond its next entry, and the leader hears that in the turn in which a
    heartbeat is due.
    """
    desk = RaftHarness(1)
    desk.become_leader()
    last = desk.raft.tail.last
    desk.receive(N3, AppendAccepted(desk.raft.term, last.index, last.checksum))
    for batch in range(MAX_INFLIGHT_MESSAGES + 4):
        desk.receive(N1, Propose(batch, 1_000, 0, True, (b"x",)))
    last = desk.raft.tail.last
    desk.raft.now = Instant(desk.raft.now.us + 500 * MS, 0)
    out = desk.receive(N1, BaseAdvanced(last))
    assert InstallSnapshot(desk.raft.term, last.index) in sent_to(N3, out)


def test_a_leader_never_probes_before_the_first_entry() -> None:
    """The refusal of an Append of an earlier term has no hint. If the same node leads again, it
    must not go back to an Append with the first entry, which members drop."""
    desk = RaftHarness(1, 1)
    desk.become_leader()
    out = desk.receive(N3, AppendRejected(desk.raft.term, 3, 3, 0, 0))
    assert [x.prev_index for x in sent_to(N3, out) if isinstance(x, AppendEntries)] == [1]


def test_the_answer_to_a_heartbeat_of_an_earlier_term_confirms_no_round() -> None:
    """Its sender may lead the present term too, whose rounds have begun at 1 again."""
    desk = RaftHarness(1, term=3)
    (answer,) = sent_to(N2, desk.receive(N2, Heartbeat(2, 89, 1, 0, 0)))
    assert (answer.term, answer.round) == (3, 0)
