"""Which membership changes are valid, and when the leader n1 makes them; see test_core.py."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from dkv._errors import Code
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.messages.address import Instant, Peer
from dkv_actors.core.messages.messages import AppendAccepted, HeartbeatResponse
from dkv_actors.core.raft import membership, transfer
from dkv_actors.core.raft.configuration import Configuration, MemberRecord
from dkv_actors.core.raft.membership import MembershipError
from dkv_actors.core.raft.roles import Leader
from tests.support.actors.raft_harness import CONFIG, N1, N2, N3, RaftHarness

N4 = Peer("n4", 14, 104)
LEARNER = MemberRecord("n4", N4.disk_id, is_voter=False)
INVITED = MemberRecord("n5", is_voter=False)
REMOVED = MemberRecord("n5", disk_id=15)
MIXED = replace(CONFIG, records=(*CONFIG.records, LEARNER, INVITED), removed=(REMOVED,))
CONTACT_DETAILS = {
    "peer_address": "host:2380",
    "client_address": "host:3000",
    "key": b"key",
    "certificate": b"certificate",
}


# -- Computing a change ----------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("change", "argument", "code"),
    [
        (membership.invite, MemberRecord("no/name"), Code.BAD_REQUEST),
        (membership.invite, MemberRecord("n2"), Code.MEMBER_EXISTS),
        (membership.join, REMOVED, Code.MEMBER_NOT_FOUND),
        (membership.promote, "n2", Code.MEMBER_NOT_LEARNER),
        (membership.promote, INVITED.name, Code.MEMBER_NOT_LEARNER),
    ],
)
def test_invalid_change_is_rejected(
    change: Callable[..., object], argument: object, code: Code
) -> None:
    with pytest.raises(MembershipError) as raised:
        change(MIXED, argument)
    assert raised.value.code is code


def test_only_a_voter_is_marked_as_replaceable_and_only_once() -> None:
    """On a learner, the same flag would ask for its promotion."""
    assert membership.allow_replacement(MIXED, LEARNER.name) is None
    change = membership.allow_replacement(MIXED, "n2")
    assert change is not None
    assert membership.allow_replacement(Configuration(change.records), "n2") is None


@pytest.mark.parametrize("field", CONTACT_DETAILS)
def test_update_changes_only_the_details_that_it_names(field: str) -> None:
    record = MemberRecord("n1", N1.disk_id)._replace(**CONTACT_DETAILS)
    config = Configuration((record,))
    new_detail = {field: CONTACT_DETAILS[field] * 2}
    change = membership.update(config, MemberRecord("n1")._replace(**new_detail))
    assert change is not None
    assert change.records == (record._replace(**new_detail),)
    assert membership.update(config, record) is None


# -- Proposing a change ----------------------------------------------------------------------------
def acknowledge(harness: RaftHarness, peer: Peer) -> None:
    last = harness.raft.log.last
    harness.receive(peer, AppendAccepted(harness.raft.term, last.index, last.checksum))


def create_leader(config: Configuration = CONFIG) -> tuple[RaftHarness, Leader]:
    """Return a leader whose first entry is committed, with the help of n2."""
    harness = RaftHarness(1, config=config)
    harness.become_leader()
    harness.persist()
    acknowledge(harness, N2)
    assert isinstance(harness.raft.role, Leader)
    return harness, harness.raft.role


def pass_time(harness: RaftHarness, us: int, *responding: Peer) -> None:
    """Let heartbeats go out, to which only some members respond."""
    raft = harness.raft
    for _ in range(us // raft.timing.heartbeat_us):
        harness.wait(raft.timing.heartbeat_us)
        response = HeartbeatResponse(raft.term, raft.role.round, 0, *CURRENT_RELEASE)
        for peer in responding:
            harness.receive(peer, response)


def test_change_may_follow_a_commit_at_once_but_not_interrupt_a_transfer() -> None:
    harness, leader = create_leader()
    raft = harness.raft
    for name in ("n4", "n5"):
        membership.propose_change(raft, leader, membership.invite(raft.config, MemberRecord(name)))
        harness.finish_turn()
        harness.persist()
        acknowledge(harness, N2)
    transfer.start(raft, leader, "n2")
    with pytest.raises(MembershipError, match="transfer"):
        membership.propose_change(raft, leader, membership.remove(raft.config, "n2"))


@pytest.mark.parametrize(("responding", "is_ready"), [((N2, N4), True), ((N2,), False)])
def test_learner_must_be_alive_to_be_ready(responding: tuple[Peer, ...], is_ready: bool) -> None:
    harness, leader = create_leader(MIXED)
    acknowledge(harness, N4)
    pass_time(harness, harness.raft.timing.step_down_us, *responding)
    assert membership.is_learner_ready(harness.raft, leader, leader.progress["n4"]) is is_ready


def test_learner_must_have_all_commits_if_no_heartbeat_is_recent() -> None:
    harness, leader = create_leader(MIXED)
    raft = harness.raft
    acknowledge(harness, N4)
    harness.propose(N1)
    harness.persist()
    acknowledge(harness, N2)
    raft.start_turn(Instant(raft.now.us + raft.timing.election_us_min + 1, 0))
    assert not membership.is_learner_ready(raft, leader, leader.progress["n4"])
    acknowledge(harness, N4)
    assert membership.is_learner_ready(raft, leader, leader.progress["n4"])


def test_promotion_waits_until_a_majority_of_the_new_voters_is_healthy() -> None:
    records = (*CONFIG.records, LEARNER._replace(promote=True))
    harness, _leader = create_leader(replace(CONFIG, records=records))
    raft = harness.raft
    pass_time(harness, raft.timing.step_down_us, N2)
    # With n3 down, the stalled n4 would be needed for every commit.
    harness.receive(N4, HeartbeatResponse(raft.term, 0, 0, *CURRENT_RELEASE, stalled="log"))
    acknowledge(harness, N4)
    pass_time(harness, raft.timing.heartbeat_us, N2)
    assert "n4" not in raft.config.voters
    pass_time(harness, 2 * raft.timing.heartbeat_us, N2, N4)
    assert "n4" in raft.config.voters


def test_feature_level_is_raised_only_when_every_member_has_reported_it() -> None:
    old_level = CURRENT_RELEASE.level - 1
    harness, _leader = create_leader(replace(CONFIG, feature_level=old_level))
    raft = harness.raft
    del raft.peers["n3"]  # The leader has never heard from it.
    pass_time(harness, 2 * raft.timing.heartbeat_us, N2)
    assert raft.config.feature_level == old_level
    raft.observe_peer(N3)
    old_response = HeartbeatResponse(raft.term, 0, 0, feature_level=old_level)
    harness.receive(N3, old_response)
    pass_time(harness, 2 * raft.timing.heartbeat_us, N2)
    assert raft.config.index == CONFIG.index
    pass_time(harness, 2 * raft.timing.heartbeat_us, N2, N3)
    assert raft.config.feature_level == CURRENT_RELEASE.level
