"""Detecting a member whose disk was rolled back, for example to a VM snapshot.

The node under test has disk id 11.

`RaftHarness(*terms)` is node n1 of three, with a fixed first log entry followed by entries of these
terms.
"""

from dkv_actors.core.messages.messages import (
    DiskAck,
    HeartbeatResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
    VoteResponse,
)
from dkv_actors.core.raft.configuration import Configuration, MemberRecord
from dkv_actors.core.raft.rollback_detection import AcknowledgedIndexes
from tests.support.actors.raft_harness import (
    N2,
    N3,
    RaftHarness,
    persist_requests,
    sent_after_sync,
    sent_to,
)

MEMBERS = Configuration((MemberRecord("n1", 11), MemberRecord("n2", 12), MemberRecord("n4")), 2)


def test_acknowledged_indexes_never_decrease_and_ignore_non_members() -> None:
    acknowledged = AcknowledgedIndexes([(11, 5)])
    acknowledged.merge([(11, 4), (12, 7), (99, 8), (0, 9)], MEMBERS)
    assert acknowledged.for_members(MEMBERS) == ((11, 5), (12, 7))
    assert (acknowledged.get(99), acknowledged.get(0)) == (0, 0)


def test_rolled_back_candidate_is_notified_and_gets_no_vote() -> None:
    # The voter's log is shorter than the candidate's, so plain Raft would grant the vote.
    harness = RaftHarness(1)
    harness.raft.acknowledged.merge([(N2.disk_id, 9)], harness.raft.config)
    acks = ((N2.disk_id, 9),)
    assert sent_to(N2, harness.receive(N2, PreVote(term=5, last_index=8, last_term=1))) == [
        PreVoteResponse(term=1, requested_term=5, granted=False, acknowledged=acks)
    ]
    assert sent_to(N3, harness.receive(N3, PreVote(term=5, last_index=8, last_term=1))) == [
        PreVoteResponse(term=1, requested_term=5, granted=True, acknowledged=acks)
    ]
    assert sent_to(N2, harness.receive(N2, RequestVote(term=5, last_index=8, last_term=1))) == [
        VoteResponse(term=5, granted=False)
    ]
    assert sent_after_sync(harness.receive(N2, RequestVote(term=5, last_index=9, last_term=1))) == [
        (N2, VoteResponse(term=5, granted=True))
    ]


def test_node_that_learns_of_its_own_rollback_does_not_vote() -> None:
    harness = RaftHarness(1)
    outbox = harness.receive(
        N2,
        RequestVote(
            term=5, last_index=9, last_term=4, acknowledged=(DiskAck(disk_id=11, index=3),)
        ),
    )
    assert sent_after_sync(outbox) == []
    assert "previously acknowledged entry 3" in str(outbox)


def test_new_acknowledged_indexes_are_written_to_the_log_once() -> None:
    harness = RaftHarness(1)
    heartbeat = harness.heartbeat(acknowledged=((11, 2), (12, 9)))
    assert [write.acknowledged for write in persist_requests(harness.receive(N2, heartbeat))] == [
        ((11, 2), (12, 9))
    ]
    harness.wait(harness.raft.timing.heartbeat_us)
    outbox = harness.receive(N2, heartbeat)
    assert persist_requests(outbox) == []
    assert [type(msg) for msg in sent_to(N2, outbox)] == [HeartbeatResponse]
