"""--feature-level-max: while one member holds the level, the release before can come back.

The releases are this one and `tests.support.next_release`. tests/system/membership/test_downgrade.py goes
back to the real 0.4.0.
"""

from random import Random

import pytest

from dkv.limits import MS, SECOND, ClusterLimits
from dkv.messages.messages import HeartbeatResponse
from dkv.release import CURRENT_RELEASE, FEATURE_LEVEL_3, Release
from tests.simulation.scenarios.helpers import (
    PUT_NEW,
    SHORT_LOG,
    set_max_feature_level,
    wait_for_upgrade,
)
from tests.support.next_release import NEXT
from tests.support.seeds import seeds
from tests.support.simulator.load_clients import LoadClient, stop_and_verify
from tests.support.simulator.world import World


def restart(world: World, name: str, release: Release, level: int | None) -> None:
    set_max_feature_level(world, name, level)
    world.reinstall(name, release)
    world.run_until(world.is_serving)
    world.run(2 * SECOND)  # the level would rise within a few heartbeats


def said(world: World, name: str) -> list[str]:
    return [line.severity for line in world.nodes[name].log_lines if line.reason == "level_held"]


@pytest.mark.parametrize("seed", seeds(4))
def test_a_held_cluster_goes_back_under_load(seed: int) -> None:
    world = World(seed, limits=ClusterLimits(state_hash_entries=64), retention=SHORT_LOG)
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


@pytest.mark.parametrize("leads", [True, False], ids=["the leader", "a follower"])
def test_one_member_holds_the_level_until_it_lets_go(leads: bool) -> None:
    world = World(3)
    world.serve()
    for name, level in (("n1", CURRENT_RELEASE.level), ("n2", None), ("n3", NEXT.level + 1)):
        restart(world, name, NEXT, level)
    leader = "n1" if leads else "n2"
    if world.leader() != leader:
        world.call_admin(leader, "leader_transfer", name=leader)
    world.run(2 * SECOND)
    assert (world.leader(), world.feature_levels()) == (leader, {CURRENT_RELEASE.level})
    assert world.call_many("n2", PUT_NEW)[0].code == "unsupported"
    assert [said(world, name) for name in world.names] == [["info"], [], []]
    restart(world, "n1", NEXT, None)
    wait_for_upgrade(world)
    assert world.call_many("n2", PUT_NEW)[0].ok


def test_a_new_cluster_opens_at_the_level_that_is_held() -> None:
    world = World(4)
    set_max_feature_level(world, "n2", FEATURE_LEVEL_3)
    leader = world.serve()
    assert world.put(leader, b"k", b"v").ok
    for name in world.names:
        restart(world, name, Release(FEATURE_LEVEL_3, "0.4.0"), None)
    assert (world.feature_levels(), world.exits) == ({FEATURE_LEVEL_3}, [])
    assert world.get("n1", b"k").item.value == b"v"


def test_a_hold_that_comes_too_late_is_logged_and_changes_nothing() -> None:
    """The option may be in the settings of all nodes, so ending them would stop the cluster."""
    world = World(5)
    world.serve()
    for name in world.names:
        restart(world, name, CURRENT_RELEASE, FEATURE_LEVEL_3)
    world.call_admin("n1", "member_add", name="n4")  # a change of members writes the level again
    assert (world.feature_levels(), world.exits) == ({CURRENT_RELEASE.level}, [])
    assert all(said(world, name) == ["warning"] for name in ("n1", "n2", "n3"))
    assert world.call_many("n1", ("withdraw", 1))[0].ok


def test_the_offer_of_a_former_process_does_not_raise_the_level() -> None:
    """n3 comes back with a hold, and acknowledges entries while its heartbeats are lost."""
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
    world.peer_filter = lambda sender, _to, x: (sender, type(x)) != ("n3", HeartbeatResponse)
    set_max_feature_level(world, "n3", CURRENT_RELEASE.level)
    world.start("n3")
    assert world.put("n2", b"k", b"v").ok
    world.run(2 * SECOND)
    assert world.get("n3", b"k", serializable=True).item
    assert (world.leader(), world.feature_levels()) == ("n2", {CURRENT_RELEASE.level})
