"""Tests that a node with a corrupt or failing disk exits rather than serve incorrect data."""

from random import Random

import pytest

from dkv._errors import ExitCode, FatalError
from dkv._limits import SECOND
from tests.support.protocol.requests import session_header
from tests.support.protocol.results import parse_list
from tests.support.seeds import seeds
from tests.support.simulator.world import World
from tests.support.stores.corruption import CORRUPTIONS
from tests.support.stores.disk import LOG, STATE, WATERMARK

# The watermark file stores its record in two slots, and one intact slot is enough.
HARMLESS_CORRUPTIONS = {"slot"}


def start_with_data(seed: int) -> tuple[World, str, str]:
    """Return a cluster with some keys and a session, and its two followers."""
    world = World(seed)
    leader = world.serve()
    session = world.open_session(leader)
    for number in range(12):
        header = session_header(session, sequence=number + 1, lowest_sequence=number + 1)
        assert world.put(leader, b"%d" % (number % 5), b"of %d" % number, **header).ok
    world.run(5 * SECOND)  # Wait for the commit to state.db, even if fsync is slow.
    victim, other = (name for name in world.names if name != leader)
    return world, victim, other


def read_all(world: World, name: str, *, serializable: bool) -> None:
    """Read every key, and check that each successful read returns the latest value."""
    for key in range(5):
        request = world.submit(name, "get", serializable=serializable, key=b"%d" % key)
        world.run(SECOND // 10)
        reply = world.get_outcome(request)
        if reply is not None and reply.ok:
            # The last of the 12 writes in `start_with_data` that went to this key.
            number = key + 5 * ((11 - key) // 5)
            assert (reply.item and reply.item.value) == b"of %d" % number
    for options in ({}, {"keys_only": True}):
        request = world.submit(name, "list", serializable=serializable, **options)
        world.run(SECOND // 10)
        reply = world.get_outcome(request)
        if reply is not None and reply.ok:
            assert parse_list(reply).keys[:5] == [b"%d" % key for key in range(5)]


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("corruption", sorted(CORRUPTIONS))
def test_corrupt_disk_is_rejected_at_start(corruption: str, seed: int) -> None:
    world, victim, other = start_with_data(seed)
    world.crash(victim)
    assert world.nodes[victim].disk.corrupt(corruption, Random(seed))
    # The corruption may remove an acknowledged entry, so skip the invariant checks.
    world.invariants.tampered_nodes.add(victim)
    world.start(victim)
    read_all(world, victim, serializable=True)
    error = world.nodes[victim].exit_error
    assert (error is None) == (corruption in HARMLESS_CORRUPTIONS), (corruption, error)
    if isinstance(error, FatalError):
        assert error.exit_code is ExitCode.STORAGE_FAULT
    assert world.put(other, b"more", b"").ok


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("corruption", sorted(CORRUPTIONS))
def test_running_node_never_serves_corrupt_data(corruption: str, seed: int) -> None:
    world, victim, other = start_with_data(seed)
    assert world.nodes[victim].disk.corrupt(corruption, Random(seed))
    # The node may acknowledge more entries before it notices the corruption.
    world.invariants.tampered_nodes.add(victim)
    read_all(world, victim, serializable=True)
    read_all(world, victim, serializable=False)
    assert world.put(other, b"more", b"").ok
    world.restart(victim)
    read_all(world, victim, serializable=True)
    error = world.nodes[victim].exit_error
    assert error is None or (
        isinstance(error, FatalError) and error.exit_code is ExitCode.STORAGE_FAULT
    )
    assert world.put(other, b"and more", b"").ok


@pytest.mark.ci
@pytest.mark.parametrize("file", [LOG, STATE, WATERMARK])
@pytest.mark.parametrize("is_data_written", [False, True])
def test_node_exits_on_fsync_failure_and_can_restart(file: str, is_data_written: bool) -> None:
    world, victim, other = start_with_data(7)
    disk = world.nodes[victim].disk
    disk.fail_sync(file, done=is_data_written)
    assert world.put(other, b"more", b"").ok
    world.run_until(lambda: world.nodes[victim].exit_error is not None)
    error = world.nodes[victim].exit_error
    assert isinstance(error, FatalError)
    assert error.exit_code is ExitCode.DISK_UNWRITABLE
    world.start(victim)
    world.run_until(lambda: world.is_serving(victim))
    assert world.get(victim, b"more").item
    read_all(world, victim, serializable=False)


def test_node_exits_on_full_disk_and_can_restart_with_space() -> None:
    world, victim, other = start_with_data(8)
    world.nodes[victim].disk.full = True
    assert world.put(other, b"more", b"").ok
    world.run_until(lambda: world.nodes[victim].exit_error is not None)
    assert "free up disk space" in str(world.nodes[victim].exit_error)
    world.nodes[victim].disk.full = False
    world.start(victim)
    world.run_until(lambda: world.is_serving(victim))
    assert world.get(victim, b"more").item


@pytest.mark.ci
def test_full_rollback_is_detected_from_leaders_first_message() -> None:
    world, victim, other = start_with_data(9)
    image = world.nodes[victim].disk.copy()
    assert world.put(other, b"more", b"").ok
    world.run(2 * SECOND)
    world.crash(victim)
    world.nodes[victim].disk.roll_back(image)
    world.invariants.tampered_nodes.add(victim)
    world.start(victim)
    world.run_until(lambda: world.nodes[victim].exit_error is not None)
    assert "lost acknowledged log entries" in str(world.nodes[victim].exit_error)
    world.start(victim)
    # The node has recorded the loss on disk, so it refuses to start.
    assert world.nodes[victim].actors is None
