"""There is one cluster and never two, whatever disks are lost while it forms or later."""

from functools import partial

import pytest

from dkv.errors import Code, EvictedError, ExitCode, FatalError
from dkv.limits import SECOND
from dkv.messages.messages import AppendEntries, PreVote
from tests.support.seeds import seeds
from tests.support.simulator.world import Node, World


def ended(node: Node) -> tuple[ExitCode, str]:
    assert isinstance(node.exit_error, FatalError), node.exit_error
    return node.exit_error.exit_code, str(node.exit_error)


def warnings(node: Node) -> str:
    return "\n".join(say.message for say in node.log_lines)


def test_two_of_three_nodes_do_not_form_a_cluster_and_name_the_missing_one() -> None:
    world = World(seed=1)
    world.start("n1", "n2")
    world.run(20 * SECOND)
    assert world.invariants.leaders == {}
    reply = world.put("n1", b"k", b"v")
    assert (reply.code, reply.applied) == ("forming", "no")
    assert "it waits for n3" in reply.error["words"]
    world.start("n3")
    world.run_until(world.is_serving)
    assert not world.get("n1", b"k").item


@pytest.mark.parametrize("seed", seeds(4))
def test_a_disk_wiped_after_an_acknowledgement_founds_no_second_cluster(seed: int) -> None:
    """n1 and n2 have acknowledged a write. n2 is wiped, and n1 is cut off. n3 and the empty n2 are
    a majority by name, but do not have the write."""
    world = World(seed)
    leader = world.serve()
    third = "n3" if leader != "n3" else "n1"
    wiped = next(n for n in world.names if n not in (leader, third))
    world.partition(third)
    assert world.put(leader, b"k", b"acknowledged").ok
    terms = dict(world.invariants.leaders)
    world.wipe(wiped)
    world.heal()
    world.partition(leader)
    world.start(wiped)
    world.run_until(lambda: world.nodes[wiped].exit_error is not None)
    ending, words = ended(world.nodes[wiped])
    assert ending is ExitCode.DISK_REPLACED
    assert "DiskReplaced" in words
    assert f"/data/{wiped}" in words
    assert "Put the old data directory back" in words
    assert "empty all data directories" not in words  # because this cluster has opened
    world.run(10 * SECOND)
    assert world.invariants.leaders == terms
    world.heal()
    world.run_until(world.is_serving)
    assert world.get(third, b"k").item.value == b"acknowledged"


def test_wiped_disks_elect_no_leader_among_themselves() -> None:
    world = World(seed=5)
    leader = world.serve()
    one, two = (n for n in world.names if n != leader)
    assert world.put(leader, b"k", b"v").ok
    terms = dict(world.invariants.leaders)
    world.partition(leader)
    world.wipe(one)
    world.wipe(two)
    world.start(one, two)  # a majority by name, and nobody can contradict them
    world.run(20 * SECOND)
    assert world.invariants.leaders == terms
    assert not world.nodes[one].raft.config.is_formed


@pytest.mark.parametrize("seed", seeds(8))
def test_wiped_founders_that_are_cut_off_form_no_cluster_and_can_join_later(seed: int) -> None:
    """Any founders but one are wiped, and restart at random where they hear only each other."""
    world = World(seed, ("n1", "n2", "n3", "n4", "n5"))
    assert world.put(world.serve(), b"k", b"v").ok
    wiped = world.rng.sample(world.names, 1 + seed % 4)
    for name in wiped:
        world.wipe(name)
    world.partition(*wiped)
    world.flush()
    world.start(*wiped)
    for _ in range(6):
        world.run(world.rng.randrange(3 * SECOND))
        world.restart(world.rng.choice(wiped))
        assert not any(world.nodes[name].raft.config.is_formed for name in wiped)
    world.heal()
    world.run_until(lambda: all(world.nodes[name].exit_error for name in wiped))
    assert all(isinstance(world.nodes[name].exit_error, EvictedError) for name in wiped)
    if len(wiped) > 2:
        return  # the quorum is lost
    kept = next(name for name in world.names if name not in wiped)
    for name in wiped:
        world.create_joining_node(name)
        world.start(name)
        assert world.request_join(name, kept) is Code.ANOTHER_DISK
        world.call_admin(kept, "member_replace", name=name)
        world.request_join(name, kept)
        world.run_until(partial(world.is_serving, name))
        assert world.get(name, b"k").item.value == b"v"


@pytest.mark.parametrize("seed", seeds(3))
def test_the_first_leader_does_not_say_that_it_waits_for_those_who_elected_it(seed: int) -> None:
    world = World(seed)
    reasons = [line.reason for line in world.nodes[world.serve()].log_lines]
    assert "forming" not in reasons[reasons.index("leader") :]


def test_a_node_that_joins_does_not_say_that_the_cluster_is_forming() -> None:
    world = World(seed=1)
    world.join("n4", world.serve())
    world.run_until(lambda: world.is_serving("n4"))
    assert "forming" not in [line.reason for line in world.nodes["n4"].log_lines]


def test_a_node_reports_a_lost_quorum_if_the_two_others_were_wiped() -> None:
    world = World(seed=6)
    world.serve()
    assert world.put("n3", b"k", b"v").ok
    world.run(SECOND)
    terms = dict(world.invariants.leaders)
    for name in ("n1", "n2"):
        world.wipe(name)
    world.restart("n3")
    world.start("n1", "n2")
    world.run_until(lambda: all(world.nodes[n].exit_error for n in ("n1", "n2")))
    assert {ended(world.nodes[n])[0] for n in ("n1", "n2")} == {ExitCode.DISK_REPLACED}
    said = warnings(world.nodes["n3"])
    assert "QUORUM LOST: the disks of n1, n2" in said
    errors = [s.message for s in world.nodes["n3"].log_lines if s.severity == "error"]
    assert any("QUORUM LOST" in words for words in errors)  # errors are never suppressed
    assert "Put the old data directories back" in said
    assert "empty all" not in said
    world.run(10 * SECOND)
    assert world.invariants.leaders == terms
    assert world.get("n3", b"k", serializable=True).item.value == b"v"


def formed_on_two(seed: int) -> tuple[World, str, str, str]:
    """Let two nodes commit FORMED while the third is cut off and has not seen it."""
    world = World(seed)
    world.peer_filter = lambda _a, _b, x: not isinstance(x, AppendEntries)
    world.start()
    world.run_until(lambda: world.leader() is not None)
    first = world.leader() or ""
    second, third = (n for n in world.names if n != first)
    world.partition(third)
    world.held_frames[:] = [frame for frame in world.held_frames if frame[1] == second]
    world.release_held_frames()
    world.run_until(lambda: world.nodes[first].raft.commit_index == 2)
    return world, first, second, third


def test_a_cluster_formed_on_two_of_three_nodes_opens_when_the_third_has_joined() -> None:
    world, first, second, third = formed_on_two(seed=7)
    world.restart(first)
    world.peer_filter = lambda a, _b, x: not (a == first and isinstance(x, PreVote))
    world.run_until(lambda: world.leader() == second)
    world.run(5 * SECOND)
    raft = world.nodes[second].raft
    assert raft.commit_index > raft.config.initial_config_index > 0
    assert raft.config.bootstrapped_index == 0
    reply = world.put(second, b"k", b"v")
    assert (reply.code, reply.applied) == ("forming", "no")
    assert f"it waits for {third}" in reply.error["words"]
    world.heal()
    world.run_until(world.is_serving)
    assert world.put(third, b"k", b"v").ok


def test_a_disk_lost_before_the_cluster_opened_is_repaired_by_emptying_all() -> None:
    world, _first, _second, third = formed_on_two(seed=8)
    world.wipe(third)
    world.heal()
    world.start(third)
    world.run_until(lambda: world.nodes[third].exit_error is not None)
    assert "nothing was acknowledged: stop all nodes and empty all" in ended(world.nodes[third])[1]
    for name in world.names:
        world.wipe(name)
    world.reset_history()
    world.serve()
