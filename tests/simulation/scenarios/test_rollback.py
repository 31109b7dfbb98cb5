"""A disk that has lost what it promised is found, by its watermark or by other members.

Causes are a controller that lied about a sync, a volume restored from a backup, or a lost file.
SQLite opens such files without an error.
"""

from collections.abc import Callable
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from dkv.errors import Code, ExitCode, FatalError
from dkv.limits import SECOND, ClusterLimits, LogRetention
from dkv.messages.entries import LogPosition
from dkv.messages.messages import AppendEntries, Heartbeat, InstallSnapshot, PreVote
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all
from tests.support.stores import SimDisk


class Scene(NamedTuple):
    world: World
    victim: str
    earlier: SimDisk  # the disk before the last writes that it acknowledged
    latest: SimDisk


def scene(seed: int) -> Scene:
    """Return a follower that is down, with its present disk and an earlier image of it."""
    world = World(seed)
    leader = world.serve()
    victim, other = (n for n in world.names if n != leader)
    for number in range(5):
        assert world.put(leader, b"early/%d" % number, b"").ok
    world.run(2 * SECOND)
    world.crash(victim)
    earlier = world.nodes[victim].disk.copy()
    world.start(victim)
    world.run_until(world.is_serving)
    world.pause(other)
    for number in range(5):
        assert world.put(leader, b"late/%d" % number, b"").ok  # needs the victim's acknowledgement
    world.resume(other)
    world.run(2 * SECOND)
    assert world.leader() == leader
    world.crash(victim)
    return Scene(world, victim, earlier, world.nodes[victim].disk.copy())


def refused_with(found: Scene, disk: SimDisk) -> str:
    """Start the victim on this disk twice. It must refuse with this text, and the others
    continue."""
    world = found.world
    victim = found.victim
    world.invariants.tampered_nodes.add(victim)
    world.nodes[victim].disk = disk
    words = ""
    for _ in range(2):
        world.start(victim)
        world.run_until(lambda: world.nodes[victim].exit_error is not None, 3 * SECOND)
        fault = world.nodes[victim].exit_error
        assert isinstance(fault, FatalError)
        assert fault.exit_code is ExitCode.STORAGE_FAULT
        words = words or str(fault)
    for name in world.running():
        assert world.get(name, b"late/4").item
    assert world.put(world.running()[0], b"more", b"").ok
    return words


def test_an_intact_disk_is_accepted() -> None:
    found = scene(1)
    found.world.nodes[found.victim].disk = found.latest
    found.world.start(found.victim)
    found.world.run_until(found.world.is_serving)
    assert found.world.get(found.victim, b"late/4").item


def test_a_log_rolled_back_is_found_by_its_watermark() -> None:
    found = scene(2)
    disk = found.latest
    disk.hard_state = found.earlier.hard_state
    disk.entries = found.earlier.entries
    disk.meta = found.earlier.meta
    assert "shows that it had entry" in refused_with(found, disk)


def test_a_log_without_its_last_acknowledged_entry_is_found_by_its_watermark() -> None:
    found = scene(3)
    disk = found.latest
    disk.meta = found.earlier.meta
    disk.entries.pop(max(disk.entries))
    assert "acknowledged entries are lost" in refused_with(found, disk)


def test_a_log_without_an_entry_in_the_middle_is_damaged() -> None:
    found = scene(4)
    found.latest.entries.pop(4)
    assert "entry 4 of the log is missing or damaged" in refused_with(found, found.latest)


def test_a_flipped_bit_in_the_last_entry_is_damage_and_not_a_torn_write() -> None:
    found = scene(5)
    last = max(found.latest.entries)
    entry = found.latest.entries[last]
    found.latest.entries[last] = replace(entry, payload=entry.payload[:-1] + b"\x01")
    assert f"entry {last} of the log is missing or damaged" in refused_with(found, found.latest)


def test_a_forgotten_term_and_vote_are_found_by_the_watermark() -> None:
    found = scene(6)
    disk = found.latest
    assert disk.hard_state is not None
    disk.hard_state = disk.hard_state._replace(term=disk.hard_state.term - 1, voted_for=0)
    assert "older than those in the file 'watermark'" in refused_with(found, disk)


def test_a_log_without_its_watermark_is_refused() -> None:
    found = scene(7)
    found.latest.slots = [None, None]
    assert "cannot tell whether its log" in refused_with(found, found.latest)


def test_a_watermark_without_its_log_is_refused() -> None:
    found = scene(8)
    disk = SimDisk()
    disk.slots = found.latest.slots
    assert "the log is gone, but the file 'watermark' shows" in refused_with(found, disk)


def test_a_completely_rolled_back_disk_is_found_by_the_leaders_match() -> None:
    """Log, watermark and state.db of one earlier moment fit each other."""
    found = scene(9)
    words = refused_with(found, found.earlier)
    assert "this disk lost entries it had acknowledged" in words
    for name in found.world.running():
        found.world.crash(name)
    found.world.start(found.victim)  # no member runs, but its own watermark knows by now
    assert "shows that it had entry" in str(found.world.nodes[found.victim].exit_error)


# -- with another leader -------------------------------------------------------------------------
def move_leadership(world: World) -> None:
    leader = world.leader() or ""
    transferee = next(n for n in world.running() if n != leader)
    assert world.call_admin(leader, "leader_transfer", name=transferee) == {"leader": transferee}
    world.run_until(world.is_serving)


def restart_the_others(world: World) -> None:
    for name in world.running():
        world.restart(name)
    world.run_until(world.is_serving)


@pytest.mark.parametrize("meanwhile", [move_leadership, restart_the_others])
@pytest.mark.parametrize("seed", seeds(4))
def test_a_completely_rolled_back_disk_is_found_by_a_later_leader(
    seed: int, meanwhile: Callable[[World], None]
) -> None:
    found = scene(seed)
    meanwhile(found.world)
    assert "this disk lost entries it had acknowledged" in refused_with(found, found.earlier)


@pytest.mark.parametrize("seed", seeds(4))
def test_a_rolled_back_disk_of_the_leader_is_found(seed: int) -> None:
    world = World(seed)
    first = world.serve()
    world.crash(first)
    earlier = world.nodes[first].disk.copy()
    world.start(first)
    world.run_until(world.is_serving)
    world.call_admin(world.leader() or "", "leader_transfer", name=first)
    world.run_until(world.is_serving)
    assert world.leader() == first
    for number in range(5):
        assert world.put(first, b"late/%d" % number, b"").ok
    world.run(SECOND)
    world.crash(first)
    world.run_until(world.is_serving)
    assert "this disk lost" in refused_with(Scene(world, first, earlier, earlier), earlier)


def crowd(seed: int) -> tuple[World, str, str, list[str], SimDisk]:
    """Of five nodes, two are down while the leader, `victim` and `witness` write. Returns also an
    image of the victim's disk from before."""
    world = World(seed, [f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    victim, witness, *away = (n for n in world.names if n != leader)
    world.run(SECOND)
    world.crash(victim)
    earlier = world.nodes[victim].disk.copy()
    world.start(victim)
    world.run_until(world.is_serving)
    for name in away:
        world.crash(name)
    for number in range(5):
        assert world.put(leader, b"late/%d" % number, b"").ok
    world.run(SECOND)
    return world, victim, witness, away, earlier


@pytest.mark.parametrize("seed", seeds(6))
def test_a_rolled_back_disk_elects_no_leader_with_nodes_that_were_away(seed: int) -> None:
    """Together they are a majority without the last writes. But one of them has heard how far that
    disk was, and says so before anybody votes."""
    world, victim, witness, away, earlier = crowd(seed)
    leader = world.leader() or ""
    heard = away[0]
    world.peer_filter = lambda _a, b, x: b != heard or not isinstance(x, AppendEntries)
    world.start(heard)  # it hears heartbeats, but gets no entry
    world.run(3 * SECOND)
    world.crash(heard)
    for name in (leader, victim, witness):
        world.crash(name)
    world.peer_filter = accept_all
    world.invariants.tampered_nodes.add(victim)
    world.nodes[victim].disk = earlier
    world.start(victim, *away)
    world.run_until(lambda: world.nodes[victim].exit_error is not None)
    world.run(5 * SECOND)
    assert world.leader() is None
    world.start(leader)
    world.run_until(lambda: world.is_serving(leader, *away))
    assert world.get(heard, b"late/4").item


@pytest.mark.parametrize("seed", seeds(4))
def test_new_replaced_and_lagging_disks_are_not_taken_for_rolled_back(seed: int) -> None:
    world = World(seed, retention=LogRetention(4, 8, 1))
    leader = world.serve()
    away, lost = (n for n in world.names if n != leader)
    world.crash(away)
    for number in range(20):
        assert world.put(leader, b"%d" % number, b"").ok
    world.run(SECOND)
    world.start(away)
    world.run_until(world.is_serving)
    world.run(SECOND)  # the removal is refused until `away` has installed its snapshot
    world.wipe(lost)
    assert not isinstance(world.call_admin(leader, "member_remove", name=lost), Code)
    for name in (lost, "n4"):
        assert not isinstance(world.join(name, leader), Code)
        world.run_until(lambda name=name: name in world.voters())  # type: ignore[misc]
    for name in world.names:
        world.restart(name)
        world.run_until(world.is_serving)
    assert [n for n in world.names if world.nodes[n].exit_error] == []


@pytest.mark.parametrize("seed", [10, 11, 12])
def test_a_rolled_back_disk_neither_acknowledges_nor_votes_before_it_is_found(
    seed: int,
) -> None:
    """The third node is cut off, so the leader and this disk alone could lose an acknowledged
    write. The leader's first letter carries the disk's match index."""
    found = scene(seed)
    world = found.world
    victim = found.victim
    leader = world.leader() or ""
    third = next(n for n in world.names if n not in (leader, victim))
    world.partition(third)
    world.invariants.tampered_nodes.add(victim)
    world.nodes[victim].disk = found.earlier
    world.start(victim)
    world.run_until(lambda: world.nodes[victim].exit_error is not None, 3 * SECOND)
    world.run(3 * SECOND)
    assert set(world.invariants.leaders.values()) == {leader}
    world.heal()
    world.run_until(lambda: world.is_serving(leader, third))
    assert world.get(third, b"late/4").item


@pytest.mark.parametrize("seed", seeds(3))
def test_a_snapshot_does_not_hide_that_a_disk_was_put_back(seed: int) -> None:
    """The offer of a snapshot arrives before any letter that says what the disk must hold."""
    world = World(seed, retention=LogRetention(tail=4, entries=8, step=4))
    leader = world.serve()
    victim = next(n for n in world.names if n != leader)
    earlier = world.nodes[victim].disk.copy()
    assert world.put(leader, b"late", b"").ok
    world.run(2 * SECOND)
    world.crash(victim)
    world.restart(leader)  # the next leader probes, so its log's base passes what it has sent
    world.run_until(world.is_serving)
    for _ in range(20):
        assert world.put(leader, b"more", b"").ok
        world.run(SECOND // 2)
    world.invariants.tampered_nodes.add(victim)
    world.nodes[victim].disk = earlier
    sent: set[type] = set()

    def passes(sender: str, to: str, msg: object) -> bool:
        sent.add(type(msg))
        return victim not in (sender, to) or not isinstance(
            msg, AppendEntries | Heartbeat | PreVote
        )

    world.peer_filter = passes
    world.start(victim)
    world.run(3 * SECOND)
    assert InstallSnapshot in sent
    world.peer_filter = accept_all
    world.run(SECOND)
    assert "lost entries it had acknowledged" in str(world.nodes[victim].exit_error)


def test_a_state_newer_than_its_log_is_refused() -> None:
    found = scene(13)
    disk = found.earlier  # log and watermark of an earlier moment
    disk.meta = found.latest.meta
    disk.sessions = found.latest.sessions
    disk.versions = found.latest.versions
    assert "was replaced by a copy from another time" in refused_with(found, disk)


def test_a_state_of_another_directory_is_refused() -> None:
    found = scene(14)
    assert found.latest.meta is not None
    found.latest.meta = found.latest.meta._replace(disk_id=found.latest.meta.disk_id + 1)
    assert "different data directories" in refused_with(found, found.latest)


def test_a_state_older_than_the_base_of_its_log_is_refused() -> None:
    world = World(seed=15, limits=ClusterLimits())
    leader = world.serve()
    victim = next(n for n in world.names if n != leader)
    world.crash(victim)
    earlier = world.nodes[victim].disk.copy()
    world.start(victim)
    world.run_until(world.is_serving)
    for number in range(1_400):
        assert world.put(leader, b"%d" % (number % 10), b"").ok
    world.run(3 * SECOND)
    world.crash(victim)
    disk = world.nodes[victim].disk
    assert disk.hard_state is not None
    assert disk.hard_state.base > LogPosition(256, 0, b"")
    latest = disk.copy()
    disk.meta = earlier.meta
    disk.versions = earlier.versions
    world.put(leader, b"late/4", b"")
    words = refused_with(Scene(world, victim, earlier, latest), disk)
    assert f"the log begins after entry {disk.hard_state.base.index}" in words
