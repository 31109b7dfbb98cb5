"""`dkvctl health`, previews and the leader count exactly the members that can persist a write."""

from random import Random
from typing import Any

import pytest

from dkv.admin.membership import preview
from dkv.errors import Code, RequestError
from dkv.health import STATE
from dkv.limits import MS, SECOND
from dkv.messages.address import Local
from dkv.messages.messages import CheckDisk, DiskPressure, StallChanged
from dkv.monitoring.health_checks import check_may_stop
from dkv.monitoring.member_list import get_voters
from dkv.monitoring.member_probe import poll_member_list
from tests.support.simulator.world import World


@pytest.mark.parametrize("age_ms", [5, 90, 600, 1_500])
@pytest.mark.parametrize("leader_dies", ["never", "before", "meanwhile"])
def test_the_members_that_are_called_alive_are_those_that_run(
    leader_dies: str, age_ms: int
) -> None:
    """A follower dies `age_ms` before the command. A new leader begins as if it had heard it."""
    world = World(seed=age_ms, names=("n1", "n2", "n3", "n4", "n5"))
    leader = world.serve()
    asked, follower = Random(age_ms).sample(sorted(set(world.names) - {leader}), 2)
    world.crash(follower)
    if leader_dies == "before":
        world.crash(leader)
    world.run(age_ms * MS)

    def ask() -> dict[str, Any]:
        world.run_until(world.is_serving)
        survey: dict[str, Any] = world.call_admin(asked, "member_list")
        if leader_dies == "meanwhile" and leader in world.running():
            world.crash(leader)
        return survey

    survey = poll_member_list(
        ask,
        timeout_s=5,
        now_s=lambda: world.now_us / SECOND,
        sleep=lambda seconds: world.run(int(seconds * SECOND)),
    )
    assert {m["name"] for m in survey["members"] if m["alive"]} == set(world.running())


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_members_may_stop_exactly_as_long_as_writes_go_on_without_them(size: int) -> None:
    world = World(seed=size, names=[f"n{number}" for number in range(size)])
    leader = world.serve()
    for name in sorted(set(world.names) - {leader}):
        quorum, problems = check_may_stop(world.call_admin(leader, "member_list"), {name})
        world.crash(name)
        is_written = world.call(leader, "put", {"ttl_ms": 500}, key=b"k", value=b"v").ok
        assert (quorum.margin >= 0, not problems) == (is_written, is_written)
        if not is_written:
            return
        world.run(2 * SECOND)
    raise AssertionError("the leader wrote alone")


FAULTS = ("low disk", "full disk", "hung log", "hung state")


def inject(world: World, name: str, fault: str) -> None:
    """The member goes on answering heartbeats. It does not report a hung log, as in version 0.4."""
    if fault == "hung state":
        world.deliver(name, Local.CONSENSUS, StallChanged(STATE))
    elif fault == "hung log":
        world.nodes[name].stall_us = 1_000 * SECOND
    else:
        world.nodes[name].disk.pressure = 1 if fault == "low disk" else DiskPressure.CRITICAL
        world.deliver(name, Local.LOG, CheckDisk())


def survey_of(world: World, name: str) -> dict[str, Any]:
    return poll_member_list(
        lambda: world.call_admin(name, "member_list"),
        timeout_s=5,
        now_s=lambda: world.now_us / SECOND,
        sleep=lambda seconds: world.run(int(seconds * SECOND)),
    )


def no_check_relies_on_an_unhealthy_voter(seed: int, fault: str = "low disk") -> None:
    world = World(seed)
    leader = world.serve()
    sick, other = sorted(set(world.names) - {leader})
    inject(world, sick, fault)
    world.open_session(leader)
    world.run(200 * MS)
    survey = survey_of(world, leader)
    for name in (leader, other):
        quorum, problems = check_may_stop(survey, {name})
        assert quorum.margin < 0
        assert sick in problems[-1]
        steps = preview.plan_removal(survey, name)
        assert steps[-1].quorum.margin < 0
        assert sick in preview.plan_problem(survey, steps, force=False)
        refusal = world.wait_for_admin_response(
            world.submit_admin(leader, "member_remove", name=name)
        )
        assert refusal.code == Code.QUORUM_AT_RISK
        assert sick.encode() in refusal.result
    assert world.call_admin(leader, "leader_transfer", name=sick) == Code.SUCCESSOR_UNFIT
    assert world.call_admin(leader, "leader_transfer") == {"leader": other}
    assert check_may_stop(survey, {sick}).problems == []
    assert world.call_admin(other, "member_remove", name=sick)["removed"] == [sick]
    assert world.put(other, b"k", b"v").ok


@pytest.mark.parametrize("fault", FAULTS)
def test_no_check_relies_on_an_unhealthy_voter_and_it_can_be_removed(fault: str) -> None:
    no_check_relies_on_an_unhealthy_voter(1, fault)


@pytest.mark.parametrize("fault", ["low disk", "hung state"])
def test_an_unhealthy_leader_does_not_count_itself(fault: str) -> None:
    world = World(seed=1, names=("n1",))
    world.serve()
    inject(world, "n1", fault)
    world.run(SECOND)
    assert not get_voters(survey_of(world, "n1"))["n1"].can_persist


@pytest.mark.parametrize("fault", ["low disk", "hung state"])
def test_a_learner_is_not_promoted_if_writes_would_then_stop(fault: str) -> None:
    world = World(seed=1, names=("n1",))
    world.join("n2", world.serve(), learner=True)
    inject(world, "n2", fault)
    world.run(SECOND)
    assert world.call_admin("n1", "member_promote", name="n2") == Code.QUORUM_AT_RISK


def test_a_cluster_whose_disks_are_all_low_can_move_to_larger_ones() -> None:
    world = World(seed=1, names=("n1",))
    inject(world, world.serve(), "low disk")
    world.run(SECOND)
    world.join("n2", "n1")
    world.run_until(lambda: "n2" in world.nodes["n1"].raft.config.voters)
    assert world.call_admin("n1", "member_remove", name="n1")["removed"] == ["n1"]
    world.run_until(lambda: world.leader() == "n2")
    assert world.put("n2", b"k", b"v").ok


def test_dkvctl_checks_the_quorum_for_an_older_leader() -> None:
    members = [
        {"name": name, "role": "voter", "alive": True, "space_level": int(name == "n3")}
        for name in ("n1", "n2", "n3")
    ]
    survey = {"leader": "n1", "members": members}
    preview.check_for_older_leader(survey, *preview.plan_removal(survey, "n3"))
    with pytest.raises(RequestError, match="n3 has a disk"):
        preview.check_for_older_leader(survey, *preview.plan_removal(survey, "n2"))


def test_a_slow_member_that_makes_progress_is_healthy() -> None:
    world = World(seed=1)
    leader = world.serve()
    slow = min(set(world.names) - {leader})
    world.nodes[slow].sync_us = (SECOND, SECOND + 1)
    for _ in range(40):
        assert world.put(leader, b"k", b"v").ok
        world.run(200 * MS)
        assert get_voters(world.call_admin(leader, "member_list"))[slow].can_persist


def stalled_leader_hands_over(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    followers = sorted(set(world.names) - {leader})
    for name in (*followers, leader):
        inject(world, name, "hung state")
        world.run(SECOND)
    assert world.leader() == leader, "no other member would do better"
    world.deliver(followers[1], Local.CONSENSUS, StallChanged(""))
    world.run(SECOND)
    assert world.leader() == followers[1]
    (line,) = [line for line in world.nodes[leader].log_lines if line.reason == "disk_stalled"]
    assert "state.db" in line.message


def test_a_stalled_leader_hands_over_to_a_healthy_voter_and_logs_why() -> None:
    stalled_leader_hands_over(1)
