"""Who may campaign and who may vote, tested on node n1 of three; see test_core.py."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import MS
from dkv_actors.core.messages.address import Local, Peer
from dkv_actors.core.messages.messages import (
    AppendAccepted,
    ChunkRequest,
    Commit,
    PreVote,
    PreVoteResponse,
    ReadIndex,
    Refused,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from dkv_actors.core.raft import election, handlers, snapshots
from dkv_actors.core.raft.configuration import MemberRecord
from dkv_actors.core.raft.roles import Leader
from tests.support.actors.raft_harness import (
    CONFIG,
    N1,
    N2,
    N3,
    RaftHarness,
    persist_requests,
    sent_after_sync,
    sent_to,
)

ELECTION_TIMEOUT_US = 2_000 * MS
Setup = Callable[[], RaftHarness]


def sent(kind: type, outbox: list[tuple[Any, Any]]) -> list[Any]:
    """Return the messages of one type, whether they are sent at once or after the sync."""
    return [msg for _peer, msg in outbox + sent_after_sync(outbox) if isinstance(msg, kind)]


def voter() -> RaftHarness:
    return RaftHarness(1)


def founder() -> RaftHarness:
    return RaftHarness(bootstrapped=False)


def joiner() -> RaftHarness:
    return RaftHarness(bootstrapped=False, joining=True)


def learner() -> RaftHarness:
    records = (MemberRecord("n1", N1.disk_id, is_voter=False), *CONFIG.records[1:])
    return RaftHarness(1, config=replace(CONFIG, records=records))


def follower_of_n3() -> RaftHarness:
    harness = voter()
    harness.receive(N3, harness.heartbeat())
    return harness


def pre_candidate() -> RaftHarness:
    harness = voter()
    harness.wait(ELECTION_TIMEOUT_US)
    return harness


def candidate() -> RaftHarness:
    harness = pre_candidate()
    harness.receive(N3, PreVoteResponse(term=1, requested_term=2, granted=True))
    return harness


# -- Campaigning -----------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("setup", "campaigns"), [(voter, True), (founder, True), (joiner, False), (learner, False)]
)
def test_only_voters_campaign(setup: Setup, campaigns: bool) -> None:
    harness = setup()
    assert bool(sent(PreVote, harness.wait(ELECTION_TIMEOUT_US))) is campaigns
    # A timer that stayed in the past would keep the node's event loop spinning.
    assert harness.raft.role.deadline > harness.raft.now.us


@pytest.mark.parametrize(
    ("setup", "sender", "campaigns"),
    [
        (follower_of_n3, N3, True),
        (voter, N3, True),
        (follower_of_n3, N2, False),
        (voter, N1, False),
        (learner, N3, False),
        (joiner, N3, False),
    ],
)
def test_timeout_now_needs_a_voter_and_must_come_from_the_leader(
    setup: Setup, sender: Peer, campaigns: bool
) -> None:
    harness = setup()
    outbox = harness.receive(sender, TimeoutNow(harness.raft.term))
    assert bool(sent(RequestVote, outbox)) is campaigns
    assert harness.counters.get("elections") == campaigns


def test_vote_requests_of_a_transfer_are_repeated_once_per_heartbeat() -> None:
    harness = follower_of_n3()
    harness.receive(N3, TimeoutNow(term=1))
    harness.receive(N1, VoteResponse(term=2, granted=True))
    assert len(sent(RequestVote, harness.wait(harness.raft.timing.heartbeat_us))) == 2
    assert not sent(RequestVote, harness.wait(MS))


@pytest.mark.parametrize(
    "late_response",
    [PreVoteResponse(term=0, requested_term=1, granted=True), VoteResponse(term=1, granted=True)],
)
def test_response_from_an_earlier_campaign_does_not_count(late_response: Any) -> None:
    assert pre_candidate().receive(N2, late_response) == []


def test_pre_candidate_learns_a_higher_term_from_a_refusal() -> None:
    """Otherwise the only node whose log can win would keep asking for a term that is over."""
    harness = pre_candidate()
    outbox = harness.receive(N2, PreVoteResponse(term=5, requested_term=2, granted=False))
    assert [write.term for write in persist_requests(outbox)] == [5]
    harness.persist()
    assert {msg.term for msg in sent(PreVote, harness.wait(ELECTION_TIMEOUT_US))} == {6}


@pytest.mark.parametrize("is_failover", [False, True])
@pytest.mark.parametrize(
    "request_",
    [
        pytest.param(RequestVote(term=1, last_index=2, last_term=1), id="new vote"),
        pytest.param(RequestVote(term=2, last_index=1, last_term=0), id="new term"),
    ],
)
def test_node_waits_for_its_term_and_vote_before_it_campaigns(
    request_: RequestVote, is_failover: bool
) -> None:
    harness = voter()
    harness.receive(N2, request_)
    if is_failover:
        election.start_failover(harness.raft, N3)
    assert not sent(PreVote, harness.wait(0 if is_failover else ELECTION_TIMEOUT_US))
    assert harness.raft.role.deadline > harness.raft.now.us
    harness.persist()
    assert sent(PreVote, harness.wait(ELECTION_TIMEOUT_US))


def test_node_that_is_writing_its_term_gives_up_on_a_silent_leader_without_campaigning() -> None:
    harness = voter()
    harness.receive(N2, Commit(term=2, commit_index=1))
    assert not sent(PreVote, harness.wait(ELECTION_TIMEOUT_US))
    outbox = harness.receive(N1, ReadIndex(batch=7))
    assert sent_to(Local.GATEWAY, outbox) == [Refused(batch=7, code=Code.NO_LEADER)]


# -- Voting ----------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("setup", "term", "granted"),
    [(voter, 2, True), (voter, 1, False), (founder, 1, True), (joiner, 1, False)],
)
def test_pre_vote_needs_a_later_term_and_a_node_that_may_vote(
    setup: Setup, term: int, granted: bool
) -> None:
    outbox = setup().receive(N2, PreVote(term=term, last_index=9, last_term=1))
    assert [response.granted for response in sent(PreVoteResponse, outbox)] == [granted]


@pytest.mark.parametrize(
    ("setup", "sender", "term", "granted"),
    [
        (founder, N2, 1, True),
        (pre_candidate, N2, 1, True),
        (joiner, N2, 1, False),
        (follower_of_n3, N2, 1, False),
        # A candidate has voted for its own disk id, which a copy of its directory has too.
        (candidate, N1._replace(boot_id=999), 2, False),
    ],
)
def test_vote_needs_a_follower_that_may_vote_and_has_no_leader(
    setup: Setup, sender: Peer, term: int, granted: bool
) -> None:
    outbox = setup().receive(sender, RequestVote(term=term, last_index=9, last_term=1))
    assert sent(VoteResponse, outbox) == [VoteResponse(term, granted)]


@pytest.mark.parametrize("term", [1, 2])
def test_candidate_refuses_a_rival_with_its_current_term(term: int) -> None:
    outbox = candidate().receive(N2, RequestVote(term=term, last_index=1, last_term=0))
    assert sent(VoteResponse, outbox) == [VoteResponse(term=2, granted=False)]


def test_winner_of_a_failover_refuses_a_rival_in_the_same_turn() -> None:
    harness = follower_of_n3()
    election.start_failover(harness.raft, N3)
    harness.finish_turn()
    harness.receive(N2, PreVoteResponse(term=1, requested_term=2, granted=True))
    for peer in (N1, N2):
        handlers.receive(harness.raft, peer, VoteResponse(term=2, granted=True))
    outbox = harness.receive(N3, RequestVote(term=2, last_index=1, last_term=0))
    assert sent(VoteResponse, outbox) == [VoteResponse(term=2, granted=False)]


# -- Keeping a working leader ----------------------------------------------------------------------
def test_leader_with_a_quorum_ignores_candidates() -> None:
    harness = voter()
    harness.become_leader()
    assert harness.receive(N3, RequestVote(term=7, last_index=9, last_term=6)) == []


@pytest.mark.parametrize("kind", ["append", "commit"])
def test_follower_keeps_its_leader_without_heartbeats(kind: str) -> None:
    """On a slow link, heartbeats wait behind the entries."""
    harness = follower_of_n3()
    msg = harness.append(prev=2, term=1) if kind == "append" else Commit(term=1, commit_index=1)
    for _ in range(5):
        assert not sent(PreVote, harness.wait(harness.raft.timing.election_us_min - 1))
        harness.receive(N3, msg)


@pytest.mark.parametrize("kind", ["acknowledgement", "chunk request"])
def test_leader_keeps_its_quorum_without_heartbeat_responses(kind: str) -> None:
    harness = voter()
    harness.become_leader()
    raft = harness.raft
    msg: Any = AppendAccepted(raft.term, raft.log.last.index, raft.log.last.checksum)
    if kind == "chunk request":
        assert isinstance(raft.role, Leader)
        snapshots.offer(raft, raft.role.progress["n2"])
        msg = ChunkRequest(version_id=0, copy_index=0, record_offset=0, checksum=b"")
    for _ in range(3):
        harness.receive(N2, msg)
        assert harness.wait(raft.timing.step_down_us - 1), "the leader has stopped its heartbeats"
    assert isinstance(raft.role, Leader)
