"""Tests that losing disks, during or after bootstrap, never creates a second cluster.

Bootstrap commits the initial members with their disk ids (INITIAL_CONFIG), and completes once all
members have that entry. Until then, the error code is "bootstrapping".
"""

from functools import partial

import pytest

from dkv._errors import Code, EvictedError, ExitCode, FatalError
from dkv._limits import SECOND
from dkv_actors.core.messages.messages import AppendEntries, PreVote
from tests.simulation.scenarios.helpers import held_frames_to
from tests.support.seeds import seeds
from tests.support.simulator.world import Node, World


def get_fatal_error(node: Node) -> FatalError:
    assert isinstance(node.exit_error, FatalError), node.exit_error
    return node.exit_error


def read_log(node: Node) -> str:
    return "\n".join(line.message for line in node.log_lines)


def test_bootstrap_waits_for_all_initial_members() -> None:
    world = World(seed=1)
    world.start("n1", "n2")
    world.run(20 * SECOND)
    # `invariants.leaders` records the leader of every term so far.
    assert world.invariants.leaders == {}
    reply = world.put("n1", b"k", b"v")
    assert (reply.code, reply.applied) == ("bootstrapping", "no")
    assert "is waiting for n3" in reply.error_message
    world.start("n3")
    world.run_until(world.is_serving)
    assert not world.get("n1", b"k").item


@pytest.mark.parametrize("seed", seeds(4))
def test_wiped_node_cannot_form_majority_that_loses_acknowledged_write(seed: int) -> None:
    """The leader and one follower have a write. The follower is wiped and the leader isolated.

    Counted by name, the wiped node and the third node are a majority that lacks the write.
    """
    world = World(seed)
    leader = world.serve()
    third = "n3" if leader != "n3" else "n1"
    wiped = next(name for name in world.names if name not in (leader, third))
    world.partition(third)
    assert world.put(leader, b"k", b"acknowledged").ok
    terms = dict(world.invariants.leaders)
    world.wipe(wiped)
    world.heal()
    world.partition(leader)
    world.start(wiped)
    world.run_until(lambda: world.nodes[wiped].exit_error is not None)
    error = get_fatal_error(world.nodes[wiped])
    assert error.exit_code is ExitCode.DISK_REPLACED
    message = str(error)
    assert "is already a member of this cluster, but its data directory" in message
    assert f"/data/{wiped}" in message
    assert "Put the correct data directory back" in message
    # Emptying all directories would be safe only before the bootstrap has completed.
    assert "empty all data directories" not in message
    world.run(10 * SECOND)
    assert world.invariants.leaders == terms
    world.heal()
    world.run_until(world.is_serving)
    assert world.get(third, b"k").item.value == b"acknowledged"


def test_wiped_disks_elect_no_leader_among_themselves() -> None:
    world = World(seed=5)
    leader = world.serve()
    first, second = (name for name in world.names if name != leader)
    assert world.put(leader, b"k", b"v").ok
    terms = dict(world.invariants.leaders)
    world.partition(leader)
    world.wipe(first)
    world.wipe(second)
    # By name they are a majority, and no reachable node knows their old disk ids.
    world.start(first, second)
    world.run(20 * SECOND)
    assert world.invariants.leaders == terms
    assert not world.nodes[first].raft.config.has_initial_config


@pytest.mark.parametrize("seed", seeds(8))
def test_isolated_wiped_members_do_not_bootstrap_and_can_rejoin(seed: int) -> None:
    """Up to four of five initial members are wiped, partitioned off and restarted at random."""
    world = World(seed, ("n1", "n2", "n3", "n4", "n5"))
    assert world.put(world.serve(), b"k", b"v").ok
    wiped = world.rng.sample(world.names, 1 + seed % 4)
    for name in wiped:
        world.wipe(name)
    world.partition(*wiped)
    world.flush()  # Deliver the queued frames that the partition does not block.
    world.start(*wiped)
    for _ in range(6):
        world.run(world.rng.randrange(3 * SECOND))
        world.restart(world.rng.choice(wiped))
        assert not any(world.nodes[name].raft.config.has_initial_config for name in wiped)
    world.heal()
    world.run_until(lambda: all(world.nodes[name].exit_error for name in wiped))
    assert all(isinstance(world.nodes[name].exit_error, EvictedError) for name in wiped)
    if len(wiped) > 2:
        return  # The quorum is lost.
    survivor = next(name for name in world.names if name not in wiped)
    for name in wiped:
        world.create_joining_node(name)
        world.start(name)
        assert world.request_join(name, survivor) is Code.DISK_ID_MISMATCH
        world.call_admin(survivor, "member_replace", name=name)
        world.request_join(name, survivor)
        world.run_until(partial(world.is_serving, name))
        assert world.get(name, b"k").item.value == b"v"


@pytest.mark.parametrize("seed", seeds(3))
def test_first_leader_does_not_log_waiting_for_bootstrap(seed: int) -> None:
    world = World(seed)
    reasons = [line.reason for line in world.nodes[world.serve()].log_lines]
    assert "bootstrapping" not in reasons[reasons.index("leader") :]


def test_joining_node_does_not_log_waiting_for_bootstrap() -> None:
    world = World(seed=1)
    world.join("n4", world.serve())
    world.run_until(lambda: world.is_serving("n4"))
    assert "bootstrapping" not in [line.reason for line in world.nodes["n4"].log_lines]


def test_node_reports_lost_quorum_if_two_others_were_wiped() -> None:
    world = World(seed=6)
    world.serve()
    assert world.put("n3", b"k", b"v").ok
    world.run(SECOND)
    terms = dict(world.invariants.leaders)
    for name in ("n1", "n2"):
        world.wipe(name)
    world.restart("n3")
    world.start("n1", "n2")
    world.run_until(lambda: all(world.nodes[name].exit_error for name in ("n1", "n2")))
    assert {get_fatal_error(world.nodes[name]).exit_code for name in ("n1", "n2")} == {
        ExitCode.DISK_REPLACED
    }
    log = read_log(world.nodes["n3"])
    assert "QUORUM LOST: too many members have lost their data (n1, n2" in log
    errors = [line.message for line in world.nodes["n3"].log_lines if line.severity == "error"]
    assert any("QUORUM LOST" in message for message in errors)  # Errors are never suppressed.
    assert "Put their original data directories back" in log
    assert "empty all" not in log
    world.run(10 * SECOND)
    assert world.invariants.leaders == terms
    assert world.get("n3", b"k", serializable=True).item.value == b"v"


def commit_initial_config_on_two_nodes(seed: int) -> tuple[World, str, str, str]:
    """Commit INITIAL_CONFIG on two nodes while the third is partitioned.

    Returns:
        The world, the leader, the follower that has the entry, and the partitioned node.
    """
    world = World(seed)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, AppendEntries)
    world.start()
    world.run_until(lambda: world.leader() is not None)
    first = world.leader() or ""
    second, third = (name for name in world.names if name != first)
    world.partition(third)
    world.held_frames[:] = held_frames_to(world, second)
    world.release_held_frames()
    world.run_until(lambda: world.nodes[first].raft.commit_index == 2)
    return world, first, second, third


def test_bootstrap_completes_only_when_third_node_has_initial_config() -> None:
    world, first, second, third = commit_initial_config_on_two_nodes(seed=7)
    world.restart(first)
    world.peer_filter = lambda sender, _receiver, msg: (
        not (sender == first and isinstance(msg, PreVote))
    )
    world.run_until(lambda: world.leader() == second)
    world.run(5 * SECOND)
    raft = world.nodes[second].raft
    assert raft.commit_index > raft.config.initial_config_index > 0
    assert raft.config.bootstrapped_index == 0
    reply = world.put(second, b"k", b"v")
    assert (reply.code, reply.applied) == ("bootstrapping", "no")
    assert f"is waiting for {third}" in reply.error_message
    world.heal()
    world.run_until(world.is_serving)
    assert world.put(third, b"k", b"v").ok


def test_disk_lost_during_bootstrap_is_fixed_by_wiping_all_nodes() -> None:
    world, _first, _second, third = commit_initial_config_on_two_nodes(seed=8)
    world.wipe(third)
    world.heal()
    world.start(third)
    world.run_until(lambda: world.nodes[third].exit_error is not None)
    message = str(get_fatal_error(world.nodes[third]))
    assert "no writes were accepted; in that case, stop all nodes, empty their" in message
    for name in world.names:
        world.wipe(name)
    world.reset_history()  # Make the simulator's checks forget the old cluster.
    world.serve()
