"""Rollback detection: acknowledged indexes are remembered per member disk, and never fall."""

from dkv.messages.messages import (
    DiskAck,
    HeartbeatResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
    VoteResponse,
)
from dkv.raft.configuration import Configuration, MemberRecord
from dkv.raft.rollback_detection import AcknowledgedIndexes
from tests.support.raft_harness import (
    N2,
    N3,
    RaftHarness,
    persist_requests,
    sent_after_sync,
    sent_to,
)

MEMBERS = Configuration((MemberRecord("n1", 11), MemberRecord("n2", 12), MemberRecord("n4")), 2)


def test_acknowledged_indexes_only_grow_and_only_members_have_one() -> None:
    acknowledged = AcknowledgedIndexes([(11, 5)])
    acknowledged.merge([(11, 4), (12, 7), (99, 8), (0, 9)], MEMBERS)
    assert acknowledged.for_members(MEMBERS) == ((11, 5), (12, 7))
    assert (acknowledged.get(99), acknowledged.get(0)) == (0, 0)


def test_a_candidate_whose_disk_has_lost_entries_gets_no_vote_and_is_told() -> None:
    desk = RaftHarness(1)  # its own log is shorter than n2's was
    desk.raft.acknowledged.merge([(N2.disk_id, 9)], desk.raft.config)
    told = ((N2.disk_id, 9),)
    assert sent_to(N2, desk.receive(N2, PreVote(5, 8, 1))) == [PreVoteResponse(1, 5, False, told)]
    assert sent_to(N3, desk.receive(N3, PreVote(5, 8, 1))) == [PreVoteResponse(1, 5, True, told)]
    assert sent_to(N2, desk.receive(N2, RequestVote(5, 8, 1))) == [VoteResponse(5, False)]
    assert sent_after_sync(desk.receive(N2, RequestVote(5, 9, 1))) == [(N2, VoteResponse(5, True))]


def test_a_node_that_learns_of_lost_entries_does_not_vote() -> None:
    desk = RaftHarness(1)
    out = desk.receive(N2, RequestVote(5, 9, 4, acknowledged=(DiskAck(11, 3),)))
    assert sent_after_sync(out) == []
    assert "other members know that it held entry 3" in str(out)


def test_new_acknowledged_indexes_are_written_to_the_log_once() -> None:
    desk = RaftHarness(1)
    beat = desk.heartbeat(acknowledged=((11, 2), (12, 9)))
    assert [w.acknowledged for w in persist_requests(desk.receive(N2, beat))] == [
        ((11, 2), (12, 9))
    ]
    desk.wait(desk.raft.timing.heartbeat_us)
    out = desk.receive(N2, beat)
    assert persist_requests(out) == []
    assert [type(x) for x in sent_to(N2, out)] == [HeartbeatResponse]
