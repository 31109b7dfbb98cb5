"""Tests that the feature level rises only when all members run the new release."""

from typing import Any
from unittest.mock import patch

import msgpack
import pytest
from msgspec.structs import replace

from dkv._errors import Code, ExitCode, FatalError
from dkv._limits import SECOND
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.txn import TARGETS
from dkv._release import CURRENT_RELEASE, Release
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState
from dkv_actors.core.raft.configuration import pack_configuration, unpack_configuration
from tests.support.actors.replica import create_bootstrapped_replica
from tests.support.compatibility.next_release import NEXT
from tests.support.protocol.requests import txn
from tests.support.seeds import seeds
from tests.support.simulator.world import World


def create_world(seed: int, **releases: Release) -> World:
    """Create a cluster from a mapping of node name to release."""
    world = World(seed, tuple(releases))
    for name, release in releases.items():
        world.install(name, release)
    return world


def list_members(world: World, node: str) -> Any:
    return world.call_admin(node, "member_list")


def get_exit_code(world: World, name: str) -> ExitCode | None:
    error = world.nodes[name].exit_error
    return error.exit_code if isinstance(error, FatalError) else None


def start_upgraded_cluster(seed: int) -> tuple[World, str]:
    """Return a cluster whose last old node has just been upgraded, and its leader."""
    world = create_world(seed, n1=NEXT, n2=NEXT, n3=CURRENT_RELEASE)
    world.serve()
    world.reinstall("n3")
    world.run_until(lambda: world.feature_levels() == {NEXT.level} and world.is_serving())
    leader = world.leader()
    assert leader is not None
    return world, leader


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(3))
def test_level_stays_until_last_old_node_is_replaced(seed: int) -> None:
    world = create_world(seed, n1=NEXT, n2=NEXT, n3=CURRENT_RELEASE)
    leader = world.serve()
    world.run(2 * SECOND)
    assert world.feature_levels() == {CURRENT_RELEASE.level}
    assert all(world.put(name, b"k", b"v").ok for name in world.names)
    member_list = list_members(world, leader)
    assert member_list.feature_level == CURRENT_RELEASE.level
    assert [member.version for member in member_list.members] == [
        NEXT.version,
        NEXT.version,
        CURRENT_RELEASE.version,
    ]
    world.crash("n3")
    world.run(2 * SECOND)
    # The node may come back with the old release.
    assert world.feature_levels() == {CURRENT_RELEASE.level}
    world.install("n3", NEXT)
    world.start("n3")
    world.run_until(lambda: world.feature_levels() == {NEXT.level} and world.is_serving())
    assert list_members(world, "n3").feature_level == NEXT.level
    assert all(world.put(name, b"k", b"w").ok for name in world.names)
    for name in world.names:
        assert [line.reason for line in world.nodes[name].log_lines].count("feature_level") == 1


@pytest.mark.ci
def test_unreachable_member_blocks_level_increase_despite_earlier_report() -> None:
    world = create_world(5, n1=NEXT, n2=NEXT, n3=NEXT, n4=NEXT, n5=CURRENT_RELEASE)
    leader = world.serve()
    world.run(SECOND)  # All have reported their level.
    crashed_node = next(name for name in ("n1", "n2", "n3", "n4") if name != leader)
    world.crash(crashed_node)
    world.run(2 * SECOND)
    world.reinstall("n5")
    world.run(3 * SECOND)
    assert world.leader() == leader
    # The crashed node may come back with an older release.
    assert world.feature_levels() == {CURRENT_RELEASE.level}
    world.start(crashed_node)
    world.run_until(lambda: world.feature_levels() == {NEXT.level})


@pytest.mark.parametrize("seed", seeds(3))
def test_old_node_is_rejected_once_level_is_raised(seed: int) -> None:
    world, leader = start_upgraded_cluster(seed)
    follower = next(name for name in world.names if name != leader)
    world.run(SECOND)
    world.reinstall(follower, CURRENT_RELEASE)
    assert get_exit_code(world, follower) is ExitCode.UPGRADE_REQUIRED
    assert "install the version that the other members run" in str(world.nodes[follower].exit_error)
    # The failed start must have left the data directory usable.
    world.install(follower, NEXT)
    world.start(follower)
    world.run_until(world.is_serving)
    assert world.put(follower, b"k", b"v").ok


def test_downgraded_node_exits_when_it_learns_of_raised_level() -> None:
    world = create_world(3, n1=NEXT, n2=NEXT, n3=CURRENT_RELEASE)
    world.serve()
    world.call_admin("n1", "leader_transfer", name="n1")
    world.run_until(lambda: world.leader() == "n1" and world.is_serving())
    world.reinstall("n3")
    world.run_until(lambda: NEXT.level in world.feature_levels())
    assert world.nodes["n3"].raft.config.feature_level == CURRENT_RELEASE.level
    world.reinstall("n3", CURRENT_RELEASE)
    world.run_until(lambda: world.nodes["n3"].exit_error is not None)
    assert get_exit_code(world, "n3") is ExitCode.UPGRADE_REQUIRED
    world.install("n3", NEXT)
    world.start("n3")
    world.run_until(lambda: world.feature_levels() == {NEXT.level} and world.is_serving())


def test_joining_node_with_old_release_is_rejected() -> None:
    world, leader = start_upgraded_cluster(4)
    assert not isinstance(world.call_admin(leader, "member_add", name="n4"), Code)
    world.create_joining_node("n4")
    world.install("n4", CURRENT_RELEASE)
    world.start("n4")
    assert world.request_join("n4", leader) is Code.UPGRADE_REQUIRED
    # No data directory has been registered for the member.
    assert world.nodes[leader].raft.config.record("n4").disk_id == 0
    world.reinstall("n4")
    assert not isinstance(world.request_join("n4", leader), Code)
    world.run_until(lambda: "n4" in world.voters())
    assert world.feature_levels() == {NEXT.level}


def test_old_learner_blocks_level_increase_until_removed() -> None:
    world = create_world(5, n1=CURRENT_RELEASE, n2=CURRENT_RELEASE, n3=CURRENT_RELEASE)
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


def test_level_survives_log_truncation() -> None:
    """Once the entry is trimmed, the level is stored only in the hard state and in snapshots."""
    world, leader = start_upgraded_cluster(6)
    config = world.nodes[leader].raft.config
    hard_state = HardState(DIRECTORY_FORMAT, leader, 1, False, b"", b"").with_configuration(config)
    decoded_state = HardState(*msgpack.unpackb(hard_state.encode(), use_list=False))
    assert decoded_state.configuration() == config
    assert unpack_configuration(pack_configuration(config)) == config


@pytest.mark.parametrize("seed", seeds(4))
def test_new_cluster_bootstraps_at_level_of_its_members(seed: int) -> None:
    world = create_world(seed, n1=NEXT, n2=NEXT, n3=NEXT)
    leader = world.serve()
    # Only NEXT, a made-up future release, has the operation "put_new".
    assert world.call_many(leader, ("put_new", b"k", b"v"))[0].ok
    config = world.nodes[leader].raft.config
    # No configuration change was needed after the bootstrap.
    assert config.index == config.bootstrapped_index


def operation_waits_for_its_level(_seed: int) -> None:
    """This runs the current code, because mutations do not reach the next release's copy."""
    replica = create_bootstrapped_replica()
    with patch.dict(OPERATIONS, delete=replace(OPERATIONS["delete"], level=NEXT.level)):
        assert replica.execute("delete", key=b"k").code is Code.UNSUPPORTED
        replica.state.set_feature_level(NEXT.level)
        assert replica.execute("delete", key=b"k").code is Code.OK


def test_replica_rejects_operation_of_a_higher_level() -> None:
    operation_waits_for_its_level(1)


def target_waits_for_its_level(_seed: int) -> None:
    """Like `operation_waits_for_its_level`, for the target of a compare."""
    replica = create_bootstrapped_replica()
    _name, body = txn(("put", b"k", b"v"), when=[("lease", "=", 0, b"k")])
    with patch.dict(TARGETS, lease=TARGETS["lease"]._replace(level=NEXT.level)):
        assert replica.execute("txn", body=body).code is Code.UNSUPPORTED
        replica.state.set_feature_level(NEXT.level)
        assert replica.execute("txn", body=body).code is Code.OK


def test_replica_rejects_target_of_a_higher_level() -> None:
    target_waits_for_its_level(1)
