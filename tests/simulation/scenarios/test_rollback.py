"""Tests the detection of a disk that has lost acknowledged data.

Causes include a controller that ignores fsync, a volume restored from a backup, and a lost file.
SQLite opens such files without an error. The loss is detected either by the watermark or by the
other members.
"""

from collections.abc import Callable
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from dkv._errors import Code, ExitCode, FatalError
from dkv._limits import SECOND
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.entries import LogPosition
from dkv_actors.core.messages.messages import AppendEntries, Heartbeat, InstallSnapshot, PreVote
from dkv_actors.core.raft.settings import LogRetention
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all
from tests.support.stores import SimDisk


class Scenario(NamedTuple):
    """A cluster with a crashed node, and two images of that node's disk."""

    world: World
    victim: str
    old_disk: SimDisk  # The disk before the last writes that it acknowledged.
    current_disk: SimDisk


def create_scenario(seed: int) -> Scenario:
    """Crash a follower after it has acknowledged writes that an earlier disk image lacks."""
    world = World(seed)
    leader = world.serve()
    victim, other = (name for name in world.names if name != leader)
    for number in range(5):
        assert world.put(leader, b"early/%d" % number, b"").ok
    world.run(2 * SECOND)
    world.crash(victim)
    old_disk = world.nodes[victim].disk.copy()
    world.start(victim)
    world.run_until(world.is_serving)
    world.pause(other)
    for number in range(5):
        assert world.put(leader, b"late/%d" % number, b"").ok  # Needs the victim's acknowledgement.
    world.resume(other)
    world.run(2 * SECOND)
    disk = world.nodes[victim].disk
    world.run_until(lambda: disk.meta.applied_index > old_disk.last_index)
    world.run_until(lambda: not disk.state.committing)
    assert world.leader() == leader
    world.crash(victim)
    return Scenario(world, victim, old_disk, world.nodes[victim].disk.copy())


def expect_storage_fault(scenario: Scenario, disk: SimDisk) -> str:
    """Check that the victim twice refuses to run on `disk`, and return the first error message.

    Also checks that the other nodes continue to serve.
    """
    world = scenario.world
    victim = scenario.victim
    # Nodes in `tampered_nodes` are exempt from the simulator's checks of disk and state.
    world.invariants.tampered_nodes.add(victim)
    world.nodes[victim].disk = disk
    message = ""
    for _ in range(2):
        world.start(victim)
        world.run_until(lambda: world.nodes[victim].exit_error is not None, 3 * SECOND)
        error = world.nodes[victim].exit_error
        assert isinstance(error, FatalError)
        assert error.exit_code is ExitCode.STORAGE_FAULT
        message = message or str(error)
    for name in world.running():
        assert world.get(name, b"late/4").item
    assert world.put(world.running()[0], b"more", b"").ok
    return message


def test_intact_disk_is_accepted() -> None:
    scenario = create_scenario(1)
    scenario.world.nodes[scenario.victim].disk = scenario.current_disk
    scenario.world.start(scenario.victim)
    scenario.world.run_until(scenario.world.is_serving)
    assert scenario.world.get(scenario.victim, b"late/4").item


def test_log_rolled_back_is_detected_by_its_watermark() -> None:
    scenario = create_scenario(2)
    disk = scenario.current_disk
    disk.hard_state = scenario.old_disk.hard_state
    disk.entries = scenario.old_disk.entries
    disk.meta = scenario.old_disk.meta
    assert "previously stored entry" in expect_storage_fault(scenario, disk)


def test_log_without_its_last_acknowledged_entry_is_detected_by_its_watermark() -> None:
    scenario = create_scenario(3)
    disk = scenario.current_disk
    disk.meta = scenario.old_disk.meta
    disk.entries.pop(max(disk.entries))
    assert "the Raft log is truncated" in expect_storage_fault(scenario, disk)


def test_log_with_missing_entry_is_corrupt() -> None:
    scenario = create_scenario(4)
    scenario.current_disk.entries.pop(4)
    message = expect_storage_fault(scenario, scenario.current_disk)
    assert "entry 4 is missing or corrupt" in message


def test_flipped_bit_in_last_entry_is_corruption_not_torn_write() -> None:
    scenario = create_scenario(5)
    last = max(scenario.current_disk.entries)
    entry = scenario.current_disk.entries[last]
    scenario.current_disk.entries[last] = replace(entry, payload=entry.payload[:-1] + b"\x01")
    message = expect_storage_fault(scenario, scenario.current_disk)
    assert f"entry {last} is missing or corrupt" in message


def test_forgotten_term_and_vote_are_detected_by_watermark() -> None:
    scenario = create_scenario(6)
    disk = scenario.current_disk
    assert disk.hard_state is not None
    disk.hard_state = disk.hard_state._replace(term=disk.hard_state.term - 1, voted_for=0)
    assert "older than the ones that this node last recorded" in expect_storage_fault(
        scenario, disk
    )


def test_log_without_its_watermark_is_rejected() -> None:
    scenario = create_scenario(7)
    # The watermark file stores its record in two slots.
    scenario.current_disk.slots = [None, None]
    assert "cannot verify that the Raft log" in expect_storage_fault(
        scenario, scenario.current_disk
    )


def test_watermark_without_its_log_is_rejected() -> None:
    scenario = create_scenario(8)
    disk = SimDisk()
    disk.slots = scenario.current_disk.slots
    assert "is missing or empty, but this node has stored" in expect_storage_fault(scenario, disk)


def test_full_rollback_is_detected_by_leaders_match_index() -> None:
    """The log, watermark and state.db are consistent, so the node cannot detect this alone."""
    scenario = create_scenario(9)
    message = expect_storage_fault(scenario, scenario.old_disk)
    assert "this node has lost acknowledged log entries" in message
    for name in scenario.world.running():
        scenario.world.crash(name)
    # No other member is running, but the watermark has recorded the loss.
    scenario.world.start(scenario.victim)
    assert "previously stored entry" in str(scenario.world.nodes[scenario.victim].exit_error)


# -- With another leader ---------------------------------------------------------------------------
def move_leadership(world: World) -> None:
    leader = world.leader() or ""
    transferee = next(name for name in world.running() if name != leader)
    assert world.call_admin(leader, "leader_transfer", name=transferee) == {"leader": transferee}
    world.run_until(world.is_serving)


def restart_the_others(world: World) -> None:
    for name in world.running():
        world.restart(name)
    world.run_until(world.is_serving)


@pytest.mark.parametrize("change_leader", [move_leadership, restart_the_others])
@pytest.mark.parametrize("seed", seeds(4))
def test_completely_rolled_back_disk_is_detected_by_later_leader(
    seed: int, change_leader: Callable[[World], None]
) -> None:
    scenario = create_scenario(seed)
    change_leader(scenario.world)
    message = expect_storage_fault(scenario, scenario.old_disk)
    assert "this node has lost acknowledged log entries" in message


@pytest.mark.parametrize("seed", seeds(4))
def test_rolled_back_disk_of_leader_is_detected(seed: int) -> None:
    world = World(seed)
    first = world.serve()
    world.crash(first)
    old_disk = world.nodes[first].disk.copy()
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
    message = expect_storage_fault(Scenario(world, first, old_disk, old_disk), old_disk)
    assert "this node has lost" in message


def write_with_two_nodes_down(seed: int) -> tuple[World, str, str, list[str], SimDisk]:
    """Write to a five-node cluster while two nodes are down.

    Returns:
        The world, the two followers that have the writes, the two nodes that are down, and an
        image of the first follower's disk from before the writes.
    """
    world = World(seed, [f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    victim, intact_follower, *offline_nodes = (name for name in world.names if name != leader)
    world.run(SECOND)
    world.crash(victim)
    old_disk = world.nodes[victim].disk.copy()
    world.start(victim)
    world.run_until(world.is_serving)
    for name in offline_nodes:
        world.crash(name)
    for number in range(5):
        assert world.put(leader, b"late/%d" % number, b"").ok
    world.run(SECOND)
    return world, victim, intact_follower, offline_nodes, old_disk


@pytest.mark.parametrize("seed", seeds(6))
def test_rolled_back_disk_cannot_elect_leader_with_lagging_nodes(seed: int) -> None:
    """Together these nodes are a majority that lacks the last writes.

    One lagging node knows from heartbeats what the disk had acknowledged, and reports that before
    any node votes.
    """
    world, victim, intact_follower, offline_nodes, old_disk = write_with_two_nodes_down(seed)
    leader = world.leader() or ""
    informed_node = offline_nodes[0]
    world.peer_filter = lambda _sender, receiver, msg: (
        receiver != informed_node or not isinstance(msg, AppendEntries)
    )
    world.start(informed_node)  # This node receives heartbeats but no entries.
    world.run(3 * SECOND)
    world.crash(informed_node)
    for name in (leader, victim, intact_follower):
        world.crash(name)
    world.peer_filter = accept_all
    world.invariants.tampered_nodes.add(victim)
    world.nodes[victim].disk = old_disk
    world.start(victim, *offline_nodes)
    world.run_until(lambda: world.nodes[victim].exit_error is not None)
    world.run(5 * SECOND)
    assert world.leader() is None
    world.start(leader)
    world.run_until(lambda: world.is_serving(leader, *offline_nodes))
    assert world.get(informed_node, b"late/4").item


@pytest.mark.parametrize("seed", seeds(4))
def test_new_replaced_and_lagging_disks_are_not_mistaken_for_rollback(seed: int) -> None:
    # Keep only 4 to 8 old log entries, so that a member that is further behind needs a snapshot.
    world = World(seed, retention=LogRetention(catch_up_entries=4, entries=8, step=1))
    leader = world.serve()
    offline_node, wiped_node = (name for name in world.names if name != leader)
    world.crash(offline_node)
    for number in range(20):
        assert world.put(leader, b"%d" % number, b"").ok
    world.run(SECOND)
    world.start(offline_node)
    world.run_until(world.is_serving)
    # The removal is rejected until the lagging node has installed its snapshot.
    world.run(SECOND)
    world.wipe(wiped_node)
    assert not isinstance(world.call_admin(leader, "member_remove", name=wiped_node), Code)
    for name in (wiped_node, "n4"):
        assert not isinstance(world.join(name, leader), Code)
        world.run_until(lambda name=name: name in world.voters())
    for name in world.names:
        world.restart(name)
        world.run_until(world.is_serving)
    assert [name for name in world.names if world.nodes[name].exit_error] == []


@pytest.mark.ci
@pytest.mark.parametrize("seed", [10, 11, 12])
def test_rolled_back_disk_neither_acknowledges_nor_votes_before_it_is_detected(
    seed: int,
) -> None:
    """With the third node partitioned, relying on this disk could lose an acknowledged write.

    The leader's first message carries the disk's match index, which prevents that.
    """
    scenario = create_scenario(seed)
    world = scenario.world
    victim = scenario.victim
    leader = world.leader() or ""
    third = next(name for name in world.names if name not in (leader, victim))
    world.partition(third)
    world.invariants.tampered_nodes.add(victim)
    world.nodes[victim].disk = scenario.old_disk
    world.start(victim)
    world.run_until(lambda: world.nodes[victim].exit_error is not None, 3 * SECOND)
    world.run(3 * SECOND)
    # `invariants.leaders` records the leader of every term so far.
    assert set(world.invariants.leaders.values()) == {leader}
    world.heal()
    world.run_until(lambda: world.is_serving(leader, third))
    assert world.get(third, b"late/4").item


@pytest.mark.parametrize("seed", seeds(3))
def test_snapshot_does_not_mask_rollback(seed: int) -> None:
    """InstallSnapshot arrives before any message that carries the disk's acknowledged index."""
    world = World(seed, retention=LogRetention(catch_up_entries=4, entries=8, step=4))
    leader = world.serve()
    victim = next(name for name in world.names if name != leader)
    old_disk = world.nodes[victim].disk.copy()
    assert world.put(leader, b"late", b"").ok
    world.run(2 * SECOND)
    world.crash(victim)
    # A new leader sends no entries until the victim answers a probe. It trims its log meanwhile, so
    # the victim will need a snapshot.
    world.restart(leader)
    world.run_until(world.is_serving)
    world.invariants.tampered_nodes.add(victim)
    world.nodes[victim].disk = old_disk
    message_types: set[type] = set()

    def should_deliver(sender: str, receiver: str, msg: object) -> bool:
        message_types.add(type(msg))
        return victim not in (sender, receiver) or not isinstance(
            msg, AppendEntries | Heartbeat | PreVote
        )

    world.peer_filter = should_deliver
    world.start(victim)
    for _ in range(20):
        assert world.put(leader, b"more", b"").ok
        world.run(SECOND // 2)
    assert InstallSnapshot in message_types
    world.peer_filter = accept_all
    world.run(SECOND)
    assert "lost acknowledged log entries" in str(world.nodes[victim].exit_error)


def test_state_newer_than_its_log_is_rejected() -> None:
    scenario = create_scenario(13)
    disk = scenario.old_disk  # Log and watermark of an earlier moment.
    disk.meta = scenario.current_disk.meta
    disk.records = scenario.current_disk.records
    disk.versions = scenario.current_disk.versions
    assert "one of the two files may be an old copy" in expect_storage_fault(scenario, disk)


def test_state_of_another_directory_is_rejected() -> None:
    scenario = create_scenario(14)
    assert scenario.current_disk.meta is not None
    scenario.current_disk.meta = scenario.current_disk.meta._replace(
        disk_id=scenario.current_disk.meta.disk_id + 1
    )
    assert "different data directories" in expect_storage_fault(scenario, scenario.current_disk)


@pytest.mark.ci
def test_state_older_than_base_of_its_log_is_rejected() -> None:
    world = World(seed=15, limits=StateLimits())
    leader = world.serve()
    victim = next(name for name in world.names if name != leader)
    world.crash(victim)
    old_disk = world.nodes[victim].disk.copy()
    world.start(victim)
    world.run_until(world.is_serving)
    for number in range(1_400):
        assert world.put(leader, b"%d" % (number % 10), b"").ok
    world.run(3 * SECOND)
    world.crash(victim)
    disk = world.nodes[victim].disk
    assert disk.hard_state is not None
    assert disk.hard_state.base > LogPosition(256, 0, b"")
    current_disk = disk.copy()
    disk.meta = old_disk.meta
    disk.versions = old_disk.versions
    world.put(leader, b"late/4", b"")
    message = expect_storage_fault(Scenario(world, victim, old_disk, current_disk), disk)
    assert f"the log starts at entry {disk.hard_state.base.index + 1}" in message
