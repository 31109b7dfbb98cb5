"""A disk with damaged data: its node ends, or serves correct data, and the others continue."""

from random import Random

import pytest

from dkv.errors import ExitCode, FatalError
from dkv.limits import SECOND
from tests.support.seeds import seeds
from tests.support.simulator.world import World
from tests.support.stores.corruption import CORRUPTIONS
from tests.support.stores.disk import LOG, STATE, WATERMARK

HARMLESS = {"slot"}  # the other slot is intact


def busy(seed: int) -> tuple[World, str, str]:
    """Return a world with some keys and a session, a follower, and another one."""
    world = World(seed)
    leader = world.serve()
    session = world.open_session(leader)
    for number in range(12):
        place = {"session": session, "first": number + 1, "lowest": number + 1}
        assert world.put(leader, b"%d" % (number % 5), b"of %d" % number, **place).ok
    world.run(5 * SECOND)  # state.db has it, even after slow syncs
    victim, other = (n for n in world.names if n != leader)
    return world, victim, other


def read_all(world: World, name: str, *, serializable: bool) -> None:
    """Read every key. The node must return what was written, or nothing."""
    for key in range(5):
        request = world.submit(name, "get", serializable=serializable, key=b"%d" % key)
        world.run(SECOND // 10)
        reply = world.get_outcome(request)
        if reply is not None and reply.ok:
            number = key + 5 * ((11 - key) // 5)
            assert (reply.item and reply.item.value) == b"of %d" % number
    for what in ({}, {"keys_only": True}):
        request = world.submit(name, "list", serializable=serializable, **what)
        world.run(SECOND // 10)
        reply = world.get_outcome(request)
        if reply is not None and reply.ok:
            assert [item[0] for item in reply.result[0]][:5] == [b"%d" % k for k in range(5)]


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("what", sorted(CORRUPTIONS))
def test_a_damaged_disk_is_refused_at_start(what: str, seed: int) -> None:
    world, victim, other = busy(seed)
    world.crash(victim)
    assert world.nodes[victim].disk.corrupt(what, Random(seed))
    world.invariants.tampered_nodes.add(victim)  # the damage may have removed its last entry
    world.start(victim)
    read_all(world, victim, serializable=True)
    ended = world.nodes[victim].exit_error
    assert (ended is None) == (what in HARMLESS), (what, ended)
    if isinstance(ended, FatalError):
        assert ended.exit_code is ExitCode.STORAGE_FAULT
    assert world.put(other, b"more", b"").ok


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("what", sorted(CORRUPTIONS))
def test_a_running_node_never_serves_damaged_data(what: str, seed: int) -> None:
    world, victim, other = busy(seed)
    assert world.nodes[victim].disk.corrupt(what, Random(seed))
    world.invariants.tampered_nodes.add(
        victim
    )  # it may acknowledge once more, not knowing of the loss
    read_all(world, victim, serializable=True)
    read_all(world, victim, serializable=False)
    assert world.put(other, b"more", b"").ok
    world.restart(victim)
    read_all(world, victim, serializable=True)
    ended = world.nodes[victim].exit_error
    assert ended is None or (
        isinstance(ended, FatalError) and ended.exit_code is ExitCode.STORAGE_FAULT
    )
    assert world.put(other, b"and more", b"").ok


@pytest.mark.parametrize("part", [LOG, STATE, WATERMARK])
@pytest.mark.parametrize("done", [False, True])
def test_a_node_ends_at_a_failing_sync_and_can_be_started_again(part: str, done: bool) -> None:
    world, victim, other = busy(7)
    disk = world.nodes[victim].disk
    disk.fail_sync(part, done=done)
    assert world.put(other, b"more", b"").ok
    world.run_until(lambda: world.nodes[victim].exit_error is not None)
    ended = world.nodes[victim].exit_error
    assert isinstance(ended, FatalError)
    assert ended.exit_code is ExitCode.DISK_UNWRITABLE
    world.start(victim)
    world.run_until(lambda: world.is_serving(victim))
    assert world.get(victim, b"more").item
    read_all(world, victim, serializable=False)


def test_a_node_ends_on_a_full_disk_and_can_be_started_when_there_is_space() -> None:
    world, victim, other = busy(8)
    world.nodes[victim].disk.full = True
    assert world.put(other, b"more", b"").ok
    world.run_until(lambda: world.nodes[victim].exit_error is not None)
    assert "the disk is full" in str(world.nodes[victim].exit_error)
    world.nodes[victim].disk.full = False
    world.start(victim)
    world.run_until(lambda: world.is_serving(victim))
    assert world.get(victim, b"more").item


def test_a_completely_rolled_back_disk_is_found_by_the_leaders_first_letter() -> None:
    world, victim, other = busy(9)
    image = world.nodes[victim].disk.copy()
    assert world.put(other, b"more", b"").ok
    world.run(2 * SECOND)
    world.crash(victim)
    world.nodes[victim].disk.roll_back(image)
    world.invariants.tampered_nodes.add(victim)
    world.start(victim)
    world.run_until(lambda: world.nodes[victim].exit_error is not None)
    assert "lost entries it had acknowledged" in str(world.nodes[victim].exit_error)
    world.start(victim)
    assert world.nodes[victim].actors is None  # its watermark remembers that
