"""Tests --feature-level-max, which keeps a downgrade to the previous release possible.

The feature level normally rises once all members are upgraded. These tests use the current release
and `tests.support.compatibility.next_release`. A downgrade of real nodes is tested in
tests/system/membership/test_downgrade.py.
"""

from random import Random

import pytest

from dkv._limits import MS, SECOND
from dkv._release import CURRENT_RELEASE, Release
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.messages import HeartbeatResponse
from tests.simulation.scenarios.helpers import (
    PUT_NEW,
    SHORT_LOG,
    set_max_feature_level,
    wait_for_upgrade,
)
from tests.support.compatibility.next_release import NEXT
from tests.support.seeds import seeds
from tests.support.simulator.load_clients import LoadClient, stop_and_verify
from tests.support.simulator.world import World


def restart(world: World, name: str, release: Release, level: int | None) -> None:
    set_max_feature_level(world, name, level)
    world.reinstall(name, release)
    world.run_until(world.is_serving)
    world.run(2 * SECOND)  # Without a cap, the level rises within a few heartbeats.


def get_cap_log_severities(world: World, name: str) -> list[str]:
    """Return the severities of the node's log lines about the capped feature level."""
    return [
        line.severity
        for line in world.nodes[name].log_lines
        if line.reason == "feature_level_capped"
    ]


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(4))
def test_capped_cluster_can_be_downgraded_under_load(seed: int) -> None:
    # Compare the replicas' state hashes every 64 entries. With `SHORT_LOG`, lagging members need
    # snapshots.
    world = World(seed, limits=StateLimits(state_hash_entries=64), retention=SHORT_LOG)
    rng = Random(seed)
    world.serve()
    clients = [LoadClient(world, number) for number in range(2)]
    for client in clients:
        client.start()
    for release, level in ((NEXT, CURRENT_RELEASE.level), (CURRENT_RELEASE, None)):
        for name in rng.sample(world.names, 3):
            world.crash(name)
            world.run(rng.randint(0, 800) * MS)
            set_max_feature_level(world, name, level)
            world.install(name, release)
            world.start(name)
            world.run_until(world.is_serving)
        world.run(SECOND)
        assert world.feature_levels() == {CURRENT_RELEASE.level}
    stop_and_verify(world, clients)
    assert world.exits == []


@pytest.mark.ci
@pytest.mark.parametrize("is_leader", [True, False], ids=["the leader", "a follower"])
def test_one_member_caps_level_until_option_is_removed(is_leader: bool) -> None:
    world = World(3)
    world.serve()
    for name, level in (("n1", CURRENT_RELEASE.level), ("n2", None), ("n3", NEXT.level + 1)):
        restart(world, name, NEXT, level)
    leader = "n1" if is_leader else "n2"
    if world.leader() != leader:
        world.call_admin(leader, "leader_transfer", name=leader)
    world.run(2 * SECOND)
    assert (world.leader(), world.feature_levels()) == (leader, {CURRENT_RELEASE.level})
    assert world.call_many("n2", PUT_NEW)[0].code == "unsupported"
    assert [get_cap_log_severities(world, name) for name in world.names] == [["info"], [], []]
    restart(world, "n1", NEXT, None)
    wait_for_upgrade(world)
    assert world.call_many("n2", PUT_NEW)[0].ok


def test_new_cluster_bootstraps_at_capped_level() -> None:
    world = World(4)
    for name in world.names:
        world.install(name, NEXT)
    set_max_feature_level(world, "n2", CURRENT_RELEASE.level)
    leader = world.serve()  # Start all nodes, and wait until they serve clients.
    assert world.put(leader, b"k", b"v").ok
    for name in world.names:
        restart(world, name, CURRENT_RELEASE, None)
    assert (world.feature_levels(), world.exits) == ({CURRENT_RELEASE.level}, [])
    assert world.get("n1", b"k").item.value == b"v"


def test_cap_below_current_level_is_logged_and_ignored() -> None:
    """All nodes may have the option, so exiting instead would stop the whole cluster."""
    world = World(5)
    for name in world.names:
        world.install(name, NEXT)
    world.serve()
    for name in world.names:
        restart(world, name, NEXT, CURRENT_RELEASE.level)
    # A membership change writes the level to the log again.
    world.call_admin("n1", "member_add", name="n4")
    assert (world.feature_levels(), world.exits) == ({NEXT.level}, [])
    assert all(get_cap_log_severities(world, name) == ["warning"] for name in ("n1", "n2", "n3"))
    assert world.call_many("n1", PUT_NEW)[0].ok


def test_level_reported_before_restart_does_not_raise_level() -> None:
    """n3 restarts with a cap, and acknowledges entries while its heartbeat responses are lost."""
    world = World(6)
    world.serve()
    for name, level in (("n1", CURRENT_RELEASE.level), ("n2", None), ("n3", None)):
        restart(world, name, NEXT, level)
    if world.leader() != "n2":
        world.call_admin("n2", "leader_transfer", name="n2")
    world.run(2 * SECOND)
    world.crash("n3")
    world.run(3 * SECOND)
    restart(world, "n1", NEXT, None)
    world.peer_filter = lambda sender, _receiver, msg: (
        (sender, type(msg)) != ("n3", HeartbeatResponse)
    )
    set_max_feature_level(world, "n3", CURRENT_RELEASE.level)
    world.start("n3")
    assert world.put("n2", b"k", b"v").ok
    world.run(2 * SECOND)
    assert world.get("n3", b"k", serializable=True).item
    assert (world.leader(), world.feature_levels()) == ("n2", {CURRENT_RELEASE.level})
