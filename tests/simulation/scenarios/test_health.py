"""Tests that health and quorum checks count exactly the members that can persist a write."""

from random import Random
from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import MS, SECOND
from dkv._protocol.status import MemberList
from dkv_actors.core.health import STATE
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import CheckDisk, DiskPressure, StallChanged
from dkv_actors.core.timing import Timing
from dkv_services.admin.membership import preview
from dkv_services.admin.monitoring.health_checks import check_may_stop
from dkv_services.admin.monitoring.member_list import get_voters
from dkv_services.admin.monitoring.member_probe import poll_member_list
from tests.support.simulator.world import World


@pytest.mark.ci
@pytest.mark.parametrize("age_ms", [5, 90, 600, 1_500])
@pytest.mark.parametrize("leader_dies", ["never", "before", "meanwhile"])
def test_only_running_members_are_reported_alive(leader_dies: str, age_ms: int) -> None:
    """A follower crashes `age_ms` before the check. A new leader initially assumes it is alive."""
    world = World(seed=age_ms, names=("n1", "n2", "n3", "n4", "n5"))
    # `serve` starts the nodes, and returns the name of the leader.
    leader = world.serve()
    endpoint, follower = Random(age_ms).sample(sorted(set(world.names) - {leader}), 2)
    world.crash(follower)
    if leader_dies == "before":
        world.crash(leader)
    world.run(age_ms * MS)

    def list_members() -> dict[str, Any]:
        world.run_until(world.is_serving)
        member_list: MemberList = world.call_admin(endpoint, "member_list")
        if leader_dies == "meanwhile" and leader in world.running():
            world.crash(leader)
        return member_list

    member_list = poll_member_list(
        list_members,
        timeout_s=5,
        now_s=lambda: world.now_us / SECOND,
        sleep=lambda seconds: world.run(int(seconds * SECOND)),
    )
    assert {member.name for member in member_list.members if member.alive} == set(world.running())


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_may_stop_check_predicts_write_availability(size: int) -> None:
    world = World(seed=size, names=[f"n{number}" for number in range(size)])
    leader = world.serve()
    for name in sorted(set(world.names) - {leader}):
        quorum, problems, _warnings = check_may_stop(
            world.call_admin(leader, "member_list"), {name}
        )
        world.crash(name)
        is_written = world.call(leader, "put", {"ttl_ms": 500}, key=b"k", value=b"v").ok
        assert (quorum.margin >= 0, not problems) == (is_written, is_written)
        if not is_written:
            return
        world.run(2 * SECOND)
    raise AssertionError("the leader wrote alone")


# "hung log" and "hung state" are stalled writes to the Raft log and to state.db.
FAULTS = ("low disk", "full disk", "hung log", "hung state")


def inject_fault(world: World, name: str, fault: str) -> None:
    """Make a member unhealthy while it continues to respond to heartbeats."""
    if fault == "hung state":
        # Tell Raft that writes to state.db hang. `StallChanged("")` reports the recovery.
        world.deliver(name, Local.CONSENSUS, StallChanged(STATE))
    elif fault == "hung log":
        # The log's next fsync takes this long.
        world.nodes[name].stall_us = 1_000 * SECOND
    else:
        world.nodes[name].disk.pressure = (
            DiskPressure.LOW if fault == "low disk" else DiskPressure.CRITICAL
        )
        world.deliver(name, Local.LOG, CheckDisk())


def fetch_member_list(world: World, name: str) -> dict[str, Any]:
    return poll_member_list(
        lambda: world.call_admin(name, "member_list"),
        timeout_s=5,
        now_s=lambda: world.now_us / SECOND,
        sleep=lambda seconds: world.run(int(seconds * SECOND)),
    )


def no_check_relies_on_an_unhealthy_voter(seed: int, fault: str = "low disk") -> None:
    """Check that an unhealthy voter counts for no quorum, cannot lead, and is removable."""
    world = World(seed)
    leader = world.serve()
    unhealthy, other = sorted(set(world.names) - {leader})
    inject_fault(world, unhealthy, fault)
    # Append an entry, so that a hung log falls behind.
    world.open_session(leader)
    world.run(200 * MS)
    member_list = fetch_member_list(world, leader)
    for name in (leader, other):
        quorum, problems, _warnings = check_may_stop(member_list, {name})
        assert quorum.margin < 0
        assert unhealthy in problems[-1]
        steps = preview.plan_removal(member_list, name)
        assert steps[-1].quorum.margin < 0
        assert unhealthy in preview.plan_problem(member_list, steps, force=False)
        response = world.wait_for_admin_response(
            world.submit_admin(leader, "member_remove", name=name)
        )
        assert response.code == Code.QUORUM_AT_RISK
        assert unhealthy.encode() in response.result
    assert world.call_admin(leader, "leader_transfer", name=unhealthy) == Code.BAD_LEADER_TRANSFEREE
    assert world.call_admin(leader, "leader_transfer") == {"leader": other}
    assert check_may_stop(member_list, {unhealthy}).problems == []
    assert world.call_admin(other, "member_remove", name=unhealthy).removed == [unhealthy]
    assert world.put(other, b"k", b"v").ok


@pytest.mark.parametrize("fault", FAULTS)
def test_unhealthy_voter_is_not_counted_and_can_be_removed(fault: str) -> None:
    no_check_relies_on_an_unhealthy_voter(1, fault)


@pytest.mark.parametrize("fault", ["low disk", "hung state"])
def test_unhealthy_leader_does_not_count_itself(fault: str) -> None:
    world = World(seed=1, names=("n1",))
    world.serve()
    inject_fault(world, "n1", fault)
    world.run(SECOND)
    assert not get_voters(fetch_member_list(world, "n1"))["n1"].can_persist


@pytest.mark.parametrize("fault", ["low disk", "hung state"])
def test_learner_is_not_promoted_if_writes_would_then_stop(fault: str) -> None:
    world = World(seed=1, names=("n1",))
    world.join("n2", world.serve(), learner=True)
    inject_fault(world, "n2", fault)
    world.run(SECOND)
    assert world.call_admin("n1", "member_promote", name="n2") == Code.QUORUM_AT_RISK


def test_cluster_with_low_disks_can_migrate_to_new_member() -> None:
    world = World(seed=1, names=("n1",))
    inject_fault(world, world.serve(), "low disk")
    world.run(SECOND)
    world.join("n2", "n1")
    world.run_until(lambda: "n2" in world.nodes["n1"].raft.config.voters)
    assert world.call_admin("n1", "member_remove", name="n1").removed == ["n1"]
    world.run_until(lambda: world.leader() == "n2")
    assert world.put("n2", b"k", b"v").ok


@pytest.mark.ci
def test_slow_member_that_makes_progress_is_healthy() -> None:
    world = World(seed=1)
    leader = world.serve()
    slow = min(set(world.names) - {leader})
    world.nodes[slow].sync_us = (SECOND, SECOND + 1)
    for _ in range(40):
        assert world.put(leader, b"k", b"v").ok
        world.run(200 * MS)
        assert get_voters(world.call_admin(leader, "member_list"))[slow].can_persist


def stalled_leader_hands_over(seed: int) -> None:
    """Check that a leader with a hung state.db transfers leadership once a follower is healthy."""
    world = World(seed)
    leader = world.serve()
    followers = sorted(set(world.names) - {leader})
    for name in (*followers, leader):
        inject_fault(world, name, "hung state")
        world.run(SECOND)
    assert world.leader() == leader, "no other member would do better"
    world.deliver(followers[1], Local.CONSENSUS, StallChanged(""))
    world.run(SECOND)
    assert world.leader() == followers[1]
    (line,) = [line for line in world.nodes[leader].log_lines if line.reason == "disk_stalled"]
    assert "state.db" in line.message
    assert "this node is stalled on disk I/O" in line.message


def test_stalled_leader_transfers_leadership_and_logs_reason() -> None:
    stalled_leader_hands_over(1)


def test_leader_with_hung_log_hands_over_to_member_that_is_low_on_space() -> None:
    world = World(seed=1)
    leader = world.serve()
    for name in sorted(set(world.names) - {leader}):
        inject_fault(world, name, "low disk")
    world.run(SECOND)
    inject_fault(world, leader, "hung log")
    world.submit(leader, "delete", key=b"k")
    world.run_until(lambda: world.leader() not in (None, leader), 4 * SECOND)


def test_transfer_to_member_whose_log_hangs_ends_before_a_long_election_timeout() -> None:
    world = World(seed=1, timing=Timing(SECOND, 8 * SECOND, 16 * SECOND, 16 * SECOND))
    leader = world.serve()
    target = min(set(world.names) - {leader})
    inject_fault(world, target, "hung log")
    world.open_session(leader)
    start_us = world.now_us
    assert world.call_admin(leader, "leader_transfer", name=target) == Code.BAD_LEADER_TRANSFEREE
    assert world.now_us - start_us < 5 * SECOND
