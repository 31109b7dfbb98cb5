"""Tests that data directories and settings from another cluster are rejected with a reason."""

from typing import Any

import pytest

from dkv._errors import ExitCode, FatalError, Misconfigured
from dkv._ids import ClusterSeed
from dkv._limits import SECOND
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import World


def test_disk_of_earlier_cluster_is_rejected_by_its_disk_id() -> None:
    world = World(seed=1)
    world.serve()
    assert world.put("n1", b"yesterday", b"").ok
    for name in world.names:
        world.crash(name)
    old_disk = world.nodes["n2"].disk
    for name in world.names:
        world.wipe(name)
    world.reset_history()
    world.serve()
    assert world.put("n1", b"today", b"").ok
    world.crash("n2")
    world.nodes["n2"].disk = old_disk
    world.start("n2")
    world.run_until(lambda: world.nodes["n2"].exit_error is not None)
    error = world.nodes["n2"].exit_error
    assert isinstance(error, FatalError)
    assert error.exit_code is ExitCode.DISK_REPLACED
    assert "/data/n2 appears to be from another installation of this cluster" in str(error)
    world.run_until(lambda: world.is_serving("n1", "n3"))
    for name in ("n1", "n3"):
        assert any(line.reason == "disk_replaced" for line in world.nodes[name].log_lines)
        assert world.put(name, b"today", b"").ok
        assert not world.get(name, b"yesterday").item


def test_disk_of_earlier_cluster_raises_no_term() -> None:
    world = World(seed=2)
    world.serve()
    for name in world.names:
        world.crash(name)
    old_disk = world.nodes["n2"].disk
    old_disk.hard_state = old_disk.hard_state._replace(term=old_disk.hard_state.term + 50)
    for name in world.names:
        world.wipe(name)
    world.reset_history()
    world.serve()
    world.crash("n2")
    world.nodes["n2"].disk = old_disk
    world.run_until(lambda: world.is_serving("n1", "n3"))
    term = max(world.nodes[name].raft.term for name in ("n1", "n3"))
    world.start("n2")
    world.run(5 * SECOND)
    assert max(world.nodes[name].raft.term for name in ("n1", "n3")) == term


# For each setting: a change to the node's configuration, and the expected error message.
# A `ClusterSeed` determines the cluster id: the CA key, cluster token and initial members.
RESTART_MISMATCHES: dict[str, tuple[dict[str, Any], str]] = {
    "token": (
        {"seed": ClusterSeed(b"", "other", ("n1", "n2", "n3"))},
        "but data directory /data/n2 was created with '",
    ),
    "name": ({"name": "n3"}, "/data/n2 belongs to node n2, not n3"),
}


@pytest.mark.parametrize("setting", RESTART_MISMATCHES)
def test_existing_data_directory_rejects_changed_settings(setting: str) -> None:
    world = World(seed=3)
    world.serve()
    world.crash("n2")
    changes, expected_message = RESTART_MISMATCHES[setting]
    spec = world.nodes["n2"].spec
    world.start_node("n2", update_spec(spec, **changes))
    error = world.nodes["n2"].exit_error
    assert isinstance(error, Misconfigured | FatalError)
    assert error.exit_code in (ExitCode.MISCONFIGURED, ExitCode.WRONG_DIRECTORY)
    assert expected_message in str(error)
    # The failed start must have left the directory usable.
    world.start_node("n2", spec)
    world.run_until(world.is_serving)


def test_initial_members_are_checked_only_until_bootstrap() -> None:
    """After the bootstrap, the log determines the membership."""
    world = World(seed=3)
    world.start("n2")
    world.run(SECOND)
    world.crash("n2")
    changes = {"seed": ClusterSeed(b"", "", ("n1", "n2", "n4"))}
    spec = world.nodes["n2"].spec
    world.start_node("n2", update_spec(spec, **changes))
    expected_message = "lists n1, n2, n4, but the members recorded in /data/n2 are n1, n2, n3"
    assert expected_message in str(world.nodes["n2"].exit_error)
    world.nodes["n2"].spec = spec
    world.serve()
    world.crash("n2")
    world.start_node("n2", update_spec(spec, **changes))
    world.run_until(world.is_serving)
    assert world.put("n2", b"k", b"v").ok


# For each setting: a change to the node's configuration, and what its peers must log.
BOOTSTRAP_MISMATCHES: dict[str, tuple[dict[str, Any], str]] = {
    "names": (
        {"seed": ClusterSeed(b"", "", ("n1", "n2"))},
        "--initial-cluster differs (peer: n1, n2",
    ),
    "token": (
        {"seed": ClusterSeed(b"", "other", ("n1", "n2", "n3"))},
        "--initial-cluster-token differs",
    ),
    "authority": (
        {"seed": ClusterSeed(b"another", "", ("n1", "n2", "n3"))},
        "certificates come from a different CA directory",
    ),
}


@pytest.mark.parametrize("setting", BOOTSTRAP_MISMATCHES)
def test_bootstrap_logs_which_settings_differ(setting: str) -> None:
    world = World(seed=4)
    changes, expected_message = BOOTSTRAP_MISMATCHES[setting]
    spec = world.nodes["n2"].spec
    world.start("n1", "n3")
    world.start_node("n2", update_spec(spec, **changes))
    world.run(10 * SECOND)
    # `invariants.leaders` records the leader of every term so far.
    assert world.invariants.leaders == {}
    messages = [
        line.message
        for name in ("n1", "n3")
        for line in world.nodes[name].log_lines
        if line.reason == "cluster_mismatch"
    ]
    assert any(
        "n2 belongs to a different cluster" in message and expected_message in message
        for message in messages
    ), messages
    assert any(line.reason == "cluster_mismatch" for line in world.nodes["n2"].log_lines)
    # A mismatch must not be mistaken for corruption.
    assert all(node.exit_error is None for node in world.nodes.values())
    world.wipe("n2")
    world.start_node("n2", spec)
    world.run_until(world.is_serving)
