"""Data directories and settings that do not belong to this cluster are refused with a reason."""

from typing import Any

import pytest

from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.ids import ClusterSeed
from dkv.limits import SECOND, ClusterLimits
from tests.support.simulator.plans import update_plan
from tests.support.simulator.world import World


def test_a_disk_of_an_earlier_cluster_is_refused_by_its_disk_id() -> None:
    world = World(seed=1)
    world.serve()
    assert world.put("n1", b"yesterday", b"").ok
    for name in world.names:
        world.crash(name)
    yesterday = world.nodes["n2"].disk
    for name in world.names:
        world.wipe(name)
    world.reset_history()
    world.serve()
    assert world.put("n1", b"today", b"").ok
    world.crash("n2")
    world.nodes["n2"].disk = yesterday
    world.start("n2")
    world.run_until(lambda: world.nodes["n2"].exit_error is not None)
    fault = world.nodes["n2"].exit_error
    assert isinstance(fault, FatalError)
    assert fault.exit_code is ExitCode.DISK_REPLACED
    assert "/data/n2 holds an earlier or another formation of this cluster" in str(fault)
    world.run_until(lambda: world.is_serving("n1", "n3"))
    for name in ("n1", "n3"):
        assert any(s.reason == "disk_replaced" for s in world.nodes[name].log_lines)
        assert world.put(name, b"today", b"").ok
        assert not world.get(name, b"yesterday").item


def test_a_disk_of_an_earlier_cluster_raises_no_term() -> None:
    world = World(seed=2)
    world.serve()
    for name in world.names:
        world.crash(name)
    yesterday = world.nodes["n2"].disk
    yesterday.hard_state = yesterday.hard_state._replace(term=yesterday.hard_state.term + 50)  # type: ignore[union-attr]
    for name in world.names:
        world.wipe(name)
    world.reset_history()
    world.serve()
    world.crash("n2")
    world.nodes["n2"].disk = yesterday
    world.run_until(lambda: world.is_serving("n1", "n3"))
    term = max(world.nodes[n].raft.term for n in ("n1", "n3"))
    world.start("n2")
    world.run(5 * SECOND)
    assert max(world.nodes[n].raft.term for n in ("n1", "n3")) == term


OTHER_PLANS: dict[str, tuple[dict[str, Any], str]] = {
    "token": (
        {"seed": ClusterSeed(b"", "other", ("n1", "n2", "n3"))},
        "/data/n2 belongs to a cluster with another --initial-cluster-token",
    ),
    "limits": (
        {"limits": ClusterLimits(value_bytes_max=1000)},
        "--value-bytes-max is 1000, but the cluster was created with 1572864",
    ),
    "name": ({"name": "n3"}, "/data/n2 is the data directory of n2, not of n3"),
}


@pytest.mark.parametrize("what", OTHER_PLANS)
def test_a_known_directory_with_other_settings_is_refused(what: str) -> None:
    world = World(seed=3)
    world.serve()
    world.crash("n2")
    changes, words = OTHER_PLANS[what]
    plan = world.nodes["n2"].plan
    world.start_node("n2", update_plan(plan, **changes))
    found = world.nodes["n2"].exit_error
    assert isinstance(found, Misconfigured | FatalError)
    assert found.exit_code in (ExitCode.MISCONFIGURED, ExitCode.WRONG_DIRECTORY)
    assert words in str(found)
    world.start_node("n2", plan)  # the attempt has changed nothing
    world.run_until(world.is_serving)


def test_initial_names_are_compared_only_until_the_cluster_has_formed() -> None:
    """Afterwards the members are those in the log, and they change."""
    world = World(seed=3)
    world.start("n2")
    world.run(SECOND)
    world.crash("n2")
    others = {"seed": ClusterSeed(b"", "", ("n1", "n2", "n4"))}
    plan = world.nodes["n2"].plan
    world.start_node("n2", update_plan(plan, **others))
    words = "names n1, n2, n4, but the cluster in /data/n2 has the members n1, n2, n3"
    assert words in str(world.nodes["n2"].exit_error)
    world.nodes["n2"].plan = plan
    world.serve()
    world.crash("n2")
    world.start_node("n2", update_plan(plan, **others))
    world.run_until(world.is_serving)
    assert world.put("n2", b"k", b"v").ok


OTHER_FOUNDINGS: dict[str, tuple[dict[str, Any], str]] = {
    "names": (
        {"seed": ClusterSeed(b"", "", ("n1", "n2"))},
        "its --initial-cluster names n1, n2",
    ),
    "token": (
        {"seed": ClusterSeed(b"", "other", ("n1", "n2", "n3"))},
        "its --initial-cluster-token differs",
    ),
    "authority": (
        {"seed": ClusterSeed(b"another", "", ("n1", "n2", "n3"))},
        "its certificates are of another authority",
    ),
    "limits": (
        {"limits": ClusterLimits(key_bytes_max=100)},
        "its --key-bytes-max is 100, ours 4096",
    ),
}


@pytest.mark.parametrize("what", OTHER_FOUNDINGS)
def test_an_empty_node_with_other_settings_is_told_which_ones_differ(what: str) -> None:
    world = World(seed=4)
    changes, words = OTHER_FOUNDINGS[what]
    plan = world.nodes["n2"].plan
    world.start("n1", "n3")
    world.start_node("n2", update_plan(plan, **changes))
    world.run(10 * SECOND)
    assert world.invariants.leaders == {}
    said = [
        s.message for n in ("n1", "n3") for s in world.nodes[n].log_lines if s.reason == "misfit"
    ]
    assert any("n2 belongs to another cluster" in x and words in x for x in said), said
    assert any(s.reason == "misfit" for s in world.nodes["n2"].log_lines)
    assert all(
        node.exit_error is None for node in world.nodes.values()
    )  # no disk is called damaged
    world.wipe("n2")
    world.start_node("n2", plan)
    world.run_until(world.is_serving)
