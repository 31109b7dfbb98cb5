"""The limits of the membership, and of what a leader remembers."""

from dataclasses import replace

import pytest

from dkv.errors import Code
from dkv.limits import MAX_MEMBERS, MAX_PROMOTION_LAG_ENTRIES
from dkv.messages.messages import HeartbeatResponse
from dkv.raft import membership
from dkv.raft.configuration import MAX_REMOVED_MEMBERS, Configuration, MemberRecord
from dkv.raft.roles import HEARTBEAT_HISTORY_LENGTH, Leader
from tests.support.raft_harness import CONFIG, N2, RaftHarness


def leading() -> tuple[RaftHarness, Leader]:
    harness = RaftHarness(1)
    harness.become_leader()
    harness.persist()
    assert isinstance(harness.raft.role, Leader)
    return harness, harness.raft.role


def test_a_full_cluster_invites_nobody() -> None:
    nearly_full = Configuration(tuple(MemberRecord(f"n{n}") for n in range(1, MAX_MEMBERS)))
    full = Configuration(membership.invite(nearly_full, MemberRecord("last")).records)
    with pytest.raises(membership.MembershipError) as refusal:
        membership.invite(full, MemberRecord("more"))
    assert refusal.value.code is Code.MEMBERS_FULL


def test_a_removal_forgets_the_oldest_of_too_many_removed_members() -> None:
    former = tuple(MemberRecord(f"old{n}", 100 + n) for n in range(MAX_REMOVED_MEMBERS))
    change = membership.remove(replace(CONFIG, removed=former), "n3")
    assert change.removed == (*former[1:], CONFIG.record("n3"))


def test_a_member_is_close_up_to_the_gap() -> None:
    harness, lead = leading()
    progress = lead.progress["n2"]
    progress.match_index = 1
    harness.raft.commit_index = 1 + MAX_PROMOTION_LAG_ENTRIES
    assert membership.is_learner_ready(harness.raft, progress)
    harness.raft.commit_index += 1
    assert not membership.is_learner_ready(harness.raft, progress)


def test_a_leader_cuts_a_long_version() -> None:
    harness, lead = leading()
    harness.receive(N2, HeartbeatResponse(harness.raft.term, 1, 0, 2, "9" * 65))
    assert lead.progress["n2"].status.release == (2, "9" * 64)


def test_a_very_old_letter_is_as_old_as_the_oldest_heartbeat_that_the_leader_remembers() -> None:
    harness, lead = leading()
    heartbeat_us = harness.raft.timing.heartbeat_us
    for _ in range(HEARTBEAT_HISTORY_LENGTH + 10):
        harness.wait(heartbeat_us)
        harness.receive(N2, HeartbeatResponse(harness.raft.term, lead.round, 0))
        harness.persist()
    assert (
        lead.request_age_us(harness.raft.now.us, sender_round=0)
        == (HEARTBEAT_HISTORY_LENGTH - 1) * heartbeat_us
    )
