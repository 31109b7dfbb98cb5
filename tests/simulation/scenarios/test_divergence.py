"""Tests the detection of diverged replicas by comparing state hashes.

A replica that differs from the majority exits, and the others continue. If no hash has a majority,
all replicas continue and the leader reports the divergence.
"""

import pytest

from dkv._errors import ExitCode, FatalError
from dkv._limits import SECOND, RequestLimits
from dkv._protocol.status import NodeStatus
from dkv._protocol.validation import Validator
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.messages import StateHashed
from dkv_services.admin.monitoring.health_rules import problem_seen_by_leader
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all

# Compare the state hashes every 16 log entries.
LIMITS = StateLimits(state_hash_entries=16)


def write(world: World, endpoint: str, count: int) -> None:
    for number in range(count):
        assert world.put(endpoint, b"%d" % number, b"a twenty-byte value.").ok


@pytest.mark.parametrize("victim", ["a follower", "the leader"])
def test_diverged_replica_exits_and_others_continue(victim: str) -> None:
    world = World(seed=1, limits=LIMITS)
    # `serve` starts the nodes, and returns the name of the leader.
    leader = world.serve()
    name = (
        leader if victim == "the leader" else next(name for name in world.names if name != leader)
    )
    others = [n for n in world.names if n != name]
    # Nodes in `tampered_nodes` are exempt from the simulator's checks of disk and state.
    world.invariants.tampered_nodes.add(name)
    world.run(SECOND)
    state = world.nodes[name].state
    # With a lower limit, this replica rejects values that the others accept.
    lower_limits = RequestLimits(value_bytes_max=10)
    # The feature level stays the same.
    state.validator = Validator(lower_limits, state.feature_level)
    for number in range(40):
        world.submit(others[0], "put", key=b"%d" % number, value=b"a twenty-byte value.")
        world.run(SECOND // 10)
    world.run_until(lambda: world.nodes[name].exit_error is not None)
    error = world.nodes[name].exit_error
    assert isinstance(error, FatalError)
    assert error.exit_code is ExitCode.DIVERGED
    assert "data differs from that of the majority of members (detected at log entry" in str(error)
    world.run_until(world.is_serving)
    write(world, others[0], 40)
    assert [name for name in others if world.nodes[name].exit_error] == []
    assert world.get(others[1], b"39").item
    world.start(name)  # The divergence is recorded on disk, so a restart fails too.
    restart_error = world.nodes[name].exit_error
    assert isinstance(restart_error, FatalError)
    assert restart_error.exit_code is ExitCode.DIVERGED


def test_equal_replicas_are_compared_and_continue() -> None:
    world = World(seed=2, limits=LIMITS)
    leader = world.serve()
    write(world, leader, 100)
    world.run(SECOND)
    assert not any(node.exit_error for node in world.nodes.values())
    kinds = [entry.kind for entry in world.nodes[leader].disk.entries.values()]
    assert kinds.count(EntryKind.STATE_HASH) >= 5
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1


def corrupt_state_hash(world: World, *names: str) -> None:
    """Give each of these replicas a different state hash, and wait until it is durable."""
    world.invariants.tampered_nodes.update(world.names)
    world.run(SECOND)
    for number, name in enumerate(names, 1):
        world.nodes[name].state.state_hash += number
    write(world, names[0], 20)
    world.run(4 * SECOND)


def get_diverged_members(world: World) -> list[str]:
    """Return the members that `dkvctl health` and `dkvctl status` report as diverged.

    Also checks that the leader's metric, status and log agree.
    """
    world.run_until(world.is_serving)
    world.run(2 * SECOND)
    leader = world.leader()
    assert leader is not None
    members = world.call_admin(leader, "member_list").members
    names = sorted(
        member.name
        for member in members
        if "#dkvreplicasdiverged" in problem_seen_by_leader(member)
    )
    node = world.nodes[leader]
    assert node.actors is not None
    assert len(node.actors.consensus.status().diverged_voters) == len(names)
    assert [
        *NodeStatus.from_wire(world.call(leader, "status").result).consensus.diverged_voters
    ] == names
    log_lines = [line for line in node.log_lines if line.reason.startswith("replicas_")]
    if names:
        assert (log_lines[-1].severity, log_lines[-1].reason) == ("error", "replicas_diverged")
        assert ", ".join(names) in log_lines[-1].message
    else:
        assert not log_lines or log_lines[-1].reason == "replicas_consistent"
    return names


@pytest.mark.parametrize("seed", seeds(1))
def test_divergence_without_majority_is_reported_by_every_leader(seed: int) -> None:
    world = World(seed, limits=LIMITS)
    world.serve()
    assert get_diverged_members(world) == []
    corrupt_state_hash(world, "n1", "n2")
    assert get_diverged_members(world) == ["n1", "n2", "n3"]
    world.peer_filter = lambda _sender, _receiver, msg: type(msg) is not StateHashed
    world.call_admin("n1", "leader_transfer")
    world.run(SECOND)
    world.peer_filter = accept_all  # The first reports to the new leader are lost.
    assert get_diverged_members(world) == ["n1", "n2", "n3"]
    for name in world.names:
        world.restart(name)
    assert get_diverged_members(world) == ["n1", "n2", "n3"]
    assert not world.exits


@pytest.mark.parametrize("seed", seeds(1))
def test_divergence_of_two_voters_is_reported_until_third_breaks_tie(seed: int) -> None:
    world = World(seed, limits=LIMITS)
    leader = world.serve()
    diverged_node, offline_node = (name for name in world.names if name != leader)
    world.crash(offline_node)
    corrupt_state_hash(world, diverged_node)
    assert get_diverged_members(world) == sorted((leader, diverged_node))
    world.start(offline_node)
    world.run_until(lambda: bool(world.exits))
    assert world.exits == [(diverged_node, "diverged")]
    assert get_diverged_members(world) == []


def test_divergence_report_clears_when_diverged_voter_is_removed() -> None:
    world = World(1, ("n1", "n2"), limits=LIMITS)
    leader = world.serve()
    diverged_node = next(name for name in world.names if name != leader)
    corrupt_state_hash(world, diverged_node)
    assert get_diverged_members(world) == ["n1", "n2"]
    world.call_admin(leader, "member_remove", name=diverged_node, force=True)
    world.run_until(lambda: bool(world.exits))
    assert get_diverged_members(world) == []


def test_replicas_are_still_compared_after_billions_of_writes() -> None:
    world = World(1, limits=LIMITS)
    world.serve()
    world.run(SECOND)
    world.invariants.tampered_nodes.update(world.names)
    for node in world.nodes.values():
        # The hash is a running sum, so it takes that many writes to become this large.
        node.state.state_hash += 2**63
    corrupt_state_hash(world, "n1", "n2")
    assert get_diverged_members(world) == ["n1", "n2", "n3"]


def test_divergence_is_logged_only_once() -> None:
    world = World(1, limits=LIMITS)
    leader = world.serve()
    corrupt_state_hash(world, "n1", "n2")
    log_lines = world.nodes[leader].log_lines
    before = [line for line in log_lines if line.reason.startswith("replicas_")]
    write(world, leader, 3 * LIMITS.state_hash_entries)
    assert [line for line in log_lines if line.reason.startswith("replicas_")] == before


def test_diverged_voter_exits_when_removal_puts_it_in_minority() -> None:
    world = World(1, ("n1", "n2", "n3", "n4"), limits=LIMITS)
    leader = world.serve()
    removed, outvoted, _healthy = (name for name in world.names if name != leader)
    corrupt_state_hash(world, removed, outvoted)
    assert get_diverged_members(world) == [*world.names]
    world.call_admin(leader, "member_remove", name=removed, force=True)
    world.run(5 * SECOND)
    assert (outvoted, "diverged") in world.exits
