"""Rolling upgrades: what only newer nodes understand is not used until all nodes are new."""

from typing import Any

import msgpack
import pytest

from dkv.errors import Code, ExitCode
from dkv.limits import SECOND
from dkv.raft.configuration import pack_configuration, unpack_configuration
from dkv.release import CURRENT_RELEASE, Release
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState
from tests.simulation.scenarios.helpers import get_exit_code
from tests.support.next_release import NEXT
from tests.support.seeds import seeds
from tests.support.simulator.world import World


def world_of(seed: int, **releases: Release) -> World:
    world = World(seed, tuple(releases))
    for name, release in releases.items():
        world.install(name, release)
    return world


def survey(world: World, node: str) -> Any:
    return world.call_admin(node, "member_list")


def upgraded(seed: int) -> tuple[World, str]:
    """Return a cluster whose last old node, n3, has just been upgraded."""
    world = world_of(seed, n1=NEXT, n2=NEXT, n3=CURRENT_RELEASE)
    world.serve()
    world.reinstall("n3")
    world.run_until(lambda: world.feature_levels() == {NEXT.level} and world.is_serving())
    leader = world.leader()
    assert leader is not None
    return world, leader


@pytest.mark.parametrize("seed", seeds(6))
def test_the_level_stays_until_the_last_old_node_is_replaced(seed: int) -> None:
    world = world_of(seed, n1=NEXT, n2=NEXT, n3=CURRENT_RELEASE)
    leader = world.serve()
    world.run(2 * SECOND)
    assert world.feature_levels() == {CURRENT_RELEASE.level}
    assert all(world.put(n, b"k", b"v").ok for n in world.names)
    told = survey(world, leader)
    assert told["level"] == CURRENT_RELEASE.level
    assert [m["version"] for m in told["members"]] == [
        NEXT.version,
        NEXT.version,
        CURRENT_RELEASE.version,
    ]
    world.crash("n3")
    world.run(2 * SECOND)
    assert world.feature_levels() == {
        CURRENT_RELEASE.level
    }  # the node may come back with the old version
    world.install("n3", NEXT)
    world.start("n3")
    world.run_until(lambda: world.feature_levels() == {NEXT.level} and world.is_serving())
    assert survey(world, "n3")["level"] == NEXT.level
    assert all(world.put(n, b"k", b"w").ok for n in world.names)
    for name in world.names:
        assert [said.reason for said in world.nodes[name].log_lines].count("level") == 1


def test_a_silent_member_holds_the_level_back_although_it_had_reported_a_higher_one() -> None:
    world = world_of(5, n1=NEXT, n2=NEXT, n3=NEXT, n4=NEXT, n5=CURRENT_RELEASE)
    leader = world.serve()
    world.run(SECOND)  # all have reported their level
    silent = next(n for n in ("n1", "n2", "n3", "n4") if n != leader)
    world.crash(silent)
    world.run(2 * SECOND)
    world.reinstall("n5")
    world.run(3 * SECOND)
    assert (world.leader(), world.feature_levels()) == (
        leader,
        {CURRENT_RELEASE.level},
    )  # the silent one may come back older
    world.start(silent)
    world.run_until(lambda: world.feature_levels() == {NEXT.level})


@pytest.mark.parametrize("seed", seeds(3))
def test_an_old_node_is_refused_once_the_level_is_raised(seed: int) -> None:
    world, leader = upgraded(seed)
    gone = next(n for n in world.names if n != leader)
    world.run(SECOND)
    world.reinstall(gone, CURRENT_RELEASE)
    assert get_exit_code(world, gone) is ExitCode.NEWER_NEEDED
    assert "install the version that the other members run" in str(world.nodes[gone].exit_error)
    world.install(gone, NEXT)  # the refusal has changed nothing
    world.start(gone)
    world.run_until(world.is_serving)
    assert world.put(gone, b"k", b"v").ok


def test_a_downgraded_node_ends_when_it_learns_of_the_raised_level() -> None:
    world = world_of(3, n1=NEXT, n2=NEXT, n3=CURRENT_RELEASE)
    world.serve()
    world.call_admin("n1", "leader_transfer", name="n1")
    world.run_until(lambda: world.leader() == "n1" and world.is_serving())
    world.reinstall("n3")
    world.run_until(lambda: NEXT.level in world.feature_levels())
    assert world.nodes["n3"].raft.config.feature_level == CURRENT_RELEASE.level
    world.reinstall("n3", CURRENT_RELEASE)
    world.run_until(lambda: world.nodes["n3"].exit_error is not None)
    assert get_exit_code(world, "n3") is ExitCode.NEWER_NEEDED
    world.install("n3", NEXT)
    world.start("n3")
    world.run_until(lambda: world.feature_levels() == {NEXT.level} and world.is_serving())


def test_a_newcomer_with_an_old_version_is_refused() -> None:
    world, leader = upgraded(4)
    assert not isinstance(world.call_admin(leader, "member_add", name="n4"), Code)
    world.create_joining_node("n4")
    world.install("n4", CURRENT_RELEASE)
    world.start("n4")
    assert world.request_join("n4", leader) is Code.NEWER_NEEDED
    assert world.nodes[leader].raft.config.record("n4").disk_id == 0
    world.reinstall("n4")
    assert not isinstance(world.request_join("n4", leader), Code)
    world.run_until(lambda: "n4" in world.voters())
    assert world.feature_levels() == {NEXT.level}


def test_an_old_learner_holds_the_level_until_it_is_removed() -> None:
    world = world_of(5, n1=CURRENT_RELEASE, n2=CURRENT_RELEASE, n3=CURRENT_RELEASE)
    leader = world.serve()
    world.join("n4", leader, learner=True)
    for name in ("n1", "n2", "n3"):
        world.reinstall(name)
        world.run_until(world.is_serving)
    world.run(2 * SECOND)
    assert world.feature_levels() == {CURRENT_RELEASE.level}
    leader = world.leader() or ""
    assert not isinstance(world.call_admin(leader, "member_remove", name="n4"), Code)
    world.run_until(lambda: world.nodes[leader].raft.config.feature_level == NEXT.level)


def test_the_level_outlives_the_entry_that_raised_it() -> None:
    """After the log's head was cut, the hard state has it, and snapshots with the members."""
    world, leader = upgraded(6)
    config = world.nodes[leader].raft.config
    hard = HardState(DIRECTORY_FORMAT, leader, 1, False, b"", b"").with_configuration(config)
    kept = HardState(*msgpack.unpackb(hard.encode(), use_list=False))
    assert kept.configuration() == config
    assert unpack_configuration(pack_configuration(config)) == config


@pytest.mark.parametrize("seed", seeds(4))
def test_a_new_cluster_serves_its_first_client_at_the_level_of_its_members(seed: int) -> None:
    world = world_of(seed, n1=NEXT, n2=NEXT, n3=NEXT)
    leader = world.serve()
    assert world.call_many(leader, ("put_new", b"k", b"v"))[0].ok
    config = world.nodes[leader].raft.config
    assert config.index == config.bootstrapped_index
