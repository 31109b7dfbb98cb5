"""A replica whose state differs from the majority's stops, and the others continue. Without a
majority all continue, and people are told."""

import pytest

from dkv.errors import ExitCode, FatalError
from dkv.limits import SECOND, ClusterLimits
from dkv.messages.messages import StateHashed
from dkv.monitoring.health_rules import problem_seen_by_leader
from dkv.protocol.validation import Validator
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all

LIMITS = ClusterLimits(state_hash_entries=16)


def write(world: World, through: str, count: int) -> None:
    for number in range(count):
        assert world.put(through, b"%d" % number, b"a value of twenty by").ok


@pytest.mark.parametrize("victim", ["a follower", "the leader"])
def test_a_replica_that_applied_differently_stops_and_the_others_go_on(victim: str) -> None:
    world = World(seed=1, limits=LIMITS)
    leader = world.serve()
    name = leader if victim == "the leader" else next(n for n in world.names if n != leader)
    others = [n for n in world.names if n != name]
    world.invariants.tampered_nodes.add(name)
    world.run(SECOND)
    state = world.nodes[name].state
    smaller = LIMITS._replace(value_bytes_max=10)  # it refuses values that the others accept
    state.validator = Validator(smaller, state.feature_level)
    for number in range(40):
        world.submit(others[0], "put", key=b"%d" % number, value=b"a value of twenty by")
        world.run(SECOND // 10)
    world.run_until(lambda: world.nodes[name].exit_error is not None)
    fault = world.nodes[name].exit_error
    assert isinstance(fault, FatalError)
    assert fault.exit_code is ExitCode.DIVERGED
    assert "this replica's state differs from the majority's at entry" in str(fault)
    world.run_until(world.is_serving)
    write(world, others[0], 40)
    assert [n for n in others if world.nodes[n].exit_error] == []
    assert world.get(others[1], b"39").item
    world.start(name)  # its disk is marked, so a restart does not help
    again = world.nodes[name].exit_error
    assert isinstance(again, FatalError)
    assert again.exit_code is ExitCode.DIVERGED


def test_equal_replicas_are_compared_and_continue() -> None:
    world = World(seed=2, limits=LIMITS)
    leader = world.serve()
    write(world, leader, 100)
    world.run(SECOND)
    assert not any(node.exit_error for node in world.nodes.values())
    kinds = [e.kind for e in world.nodes[leader].disk.entries.values()]
    assert kinds.count(6) >= 5
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1


def spoil(world: World, *names: str) -> None:
    """Give each of these replicas a state hash of its own, durably."""
    world.invariants.tampered_nodes.update(world.names)
    world.run(SECOND)
    for number, name in enumerate(names, 1):
        world.nodes[name].state.state_hash += number
    write(world, names[0], 20)
    world.run(4 * SECOND)


def found(world: World) -> list[str]:
    """Return the members that differ for `health` and `status`. The leader's metric, its own status
    and its log must say the same."""
    world.run_until(world.is_serving)
    world.run(2 * SECOND)
    leader = world.leader()
    assert leader is not None
    members = world.call_admin(leader, "member_list")["members"]
    names = sorted(m["name"] for m in members if "Replicas differ" in problem_seen_by_leader(m))
    node = world.nodes[leader]
    assert node.actors is not None
    assert len(node.actors.consensus.status()["differing"]) == len(names)
    assert [*world.call(leader, "status").result["consensus"]["differing"]] == names
    said = [line for line in node.log_lines if line.reason.startswith("replicas_")]
    if names:
        assert (said[-1].severity, said[-1].reason) == ("error", "replicas_differ")
        assert ", ".join(names) in said[-1].message
    else:
        assert not said or said[-1].reason == "replicas_agree"
    return names


@pytest.mark.parametrize("seed", seeds(1))
def test_replicas_that_differ_without_a_majority_are_reported_by_every_leader(seed: int) -> None:
    world = World(seed, limits=LIMITS)
    world.serve()
    assert found(world) == []
    spoil(world, "n1", "n2")
    assert found(world) == ["n1", "n2", "n3"]
    world.peer_filter = lambda _sender, _to, msg: type(msg) is not StateHashed
    world.call_admin("n1", "leader_transfer")
    world.run(SECOND)
    world.peer_filter = accept_all  # the first reports to the new leader are lost
    assert found(world) == ["n1", "n2", "n3"]
    for name in world.names:
        world.restart(name)
    assert found(world) == ["n1", "n2", "n3"]
    assert not world.exits


@pytest.mark.parametrize("seed", seeds(1))
def test_two_voters_that_differ_are_reported_until_the_third_decides(seed: int) -> None:
    world = World(seed, limits=LIMITS)
    leader = world.serve()
    wrong, away = (name for name in world.names if name != leader)
    world.crash(away)
    spoil(world, wrong)
    assert found(world) == sorted((leader, wrong))
    world.start(away)
    world.run_until(lambda: bool(world.exits))
    assert world.exits == [(wrong, "diverged")]
    assert found(world) == []


def test_the_report_ends_when_the_voter_that_differs_is_removed() -> None:
    world = World(1, ("n1", "n2"), limits=LIMITS)
    leader = world.serve()
    wrong = next(name for name in world.names if name != leader)
    spoil(world, wrong)
    assert found(world) == ["n1", "n2"]
    world.call_admin(leader, "member_remove", name=wrong, force=True)
    world.run_until(lambda: bool(world.exits))
    assert found(world) == []


def test_replicas_are_still_compared_after_billions_of_writes() -> None:
    world = World(1, limits=LIMITS)
    world.serve()
    world.run(SECOND)
    world.invariants.tampered_nodes.update(world.names)
    for node in world.nodes.values():
        node.state.state_hash += 2**63
    spoil(world, "n1", "n2")
    assert found(world) == ["n1", "n2", "n3"]


def test_a_difference_is_not_logged_again_at_every_comparison() -> None:
    world = World(1, limits=LIMITS)
    leader = world.serve()
    spoil(world, "n1", "n2")
    said = world.nodes[leader].log_lines
    before = [line for line in said if line.reason.startswith("replicas_")]
    write(world, leader, 3 * LIMITS.state_hash_entries)
    assert [line for line in said if line.reason.startswith("replicas_")] == before


def test_a_voter_that_a_removal_leaves_outvoted_ends() -> None:
    world = World(1, ("n1", "n2", "n3", "n4"), limits=LIMITS)
    leader = world.serve()
    removed, outvoted, _sound = (name for name in world.names if name != leader)
    spoil(world, removed, outvoted)
    assert found(world) == [*world.names]
    world.call_admin(leader, "member_remove", name=removed, force=True)
    world.run(5 * SECOND)
    assert (outvoted, "diverged") in world.exits
