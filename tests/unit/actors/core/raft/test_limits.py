"""Limits on cluster membership and on the state that a leader keeps.

`RaftHarness(*terms)` is node n1 of three, with a fixed first log entry followed by entries of these
terms. `membership.invite` adds a member that has not joined yet.
"""

from dataclasses import replace

import pytest

from dkv._errors import Code
from dkv._limits import MAX_MEMBERS
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.messages import HeartbeatResponse
from dkv_actors.core.raft import membership
from dkv_actors.core.raft.configuration import MAX_REMOVED_MEMBERS, Configuration, MemberRecord
from dkv_actors.core.raft.roles import HEARTBEAT_HISTORY_LENGTH, Leader
from tests.support.actors.raft_harness import CONFIG, N2, RaftHarness


def create_leader() -> tuple[RaftHarness, Leader]:
    harness = RaftHarness(1)
    harness.become_leader()
    harness.persist()
    assert isinstance(harness.raft.role, Leader)
    return harness, harness.raft.role


def test_full_cluster_rejects_new_member() -> None:
    nearly_full = Configuration(tuple(MemberRecord(f"n{n}") for n in range(1, MAX_MEMBERS)))
    full = Configuration(membership.invite(nearly_full, MemberRecord("last")).records)
    with pytest.raises(membership.MembershipError) as raised:
        membership.invite(full, MemberRecord("more"))
    assert raised.value.code is Code.TOO_MANY_MEMBERS


def test_removed_member_list_drops_oldest_when_full() -> None:
    removed_members = tuple(MemberRecord(f"old{n}", 100 + n) for n in range(MAX_REMOVED_MEMBERS))
    change = membership.remove(replace(CONFIG, removed=removed_members), "n3")
    assert change.removed == (*removed_members[1:], CONFIG.record("n3"))


def test_learner_is_promotable_if_it_lags_by_less_than_an_election_timeout() -> None:
    harness, leader = create_leader()
    raft = harness.raft
    progress = leader.progress["n2"]
    progress.match_index = 10
    leader.record_periodic_heartbeat(raft.now.us + 1, commit_index=10)
    leader.record_periodic_heartbeat(raft.now.us + 2, commit_index=10_000)
    raft.commit_index = 10_000
    raft.start_turn(Instant(raft.now.us + 1 + raft.timing.election_us_min, 0))
    assert membership.is_learner_ready(raft, leader, progress)
    raft.start_turn(Instant(raft.now.us + 1, 0))
    assert not membership.is_learner_ready(raft, leader, progress)


def test_leader_truncates_long_version_string() -> None:
    harness, leader = create_leader()
    harness.receive(
        N2,
        HeartbeatResponse(
            term=harness.raft.term, round=1, disk_pressure=0, feature_level=2, version="9" * 65
        ),
    )
    # `release` pairs the highest feature level that the member supports with the version string of
    # its software.
    assert leader.progress["n2"].status.release == (2, "9" * 64)


def test_request_age_is_capped_by_heartbeat_history() -> None:
    """A forwarded request carries the number (round) of the last heartbeat that its sender saw.

    The leader estimates the request's age from when it sent its heartbeats, but it remembers only
    the most recent ones.
    """
    harness, leader = create_leader()
    heartbeat_us = harness.raft.timing.heartbeat_us
    for _ in range(HEARTBEAT_HISTORY_LENGTH + 10):
        harness.wait(heartbeat_us)
        harness.receive(
            N2, HeartbeatResponse(term=harness.raft.term, round=leader.round, disk_pressure=0)
        )
        harness.persist()
    assert (
        leader.request_age_us(harness.raft.now.us, sender_round=0)
        == (HEARTBEAT_HISTORY_LENGTH - 1) * heartbeat_us
    )
