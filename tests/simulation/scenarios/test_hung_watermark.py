"""The watermark is written in the background: writes do not wait for that, but votes do."""

from dkv._limits import SECOND
from dkv_actors.core.timing import STALL_US
from tests.support.simulator.world import World


def hang_watermarks(world, names, duration_us):
    world.run(SECOND)
    for name in names:
        world.nodes[name].watermark_stall_us = duration_us
    assert world.put(world.leader(), b"first", b"").ok
    world.run_until(lambda: all(world.nodes[name].disk.started_slot for name in names))


def test_puts_commit_meanwhile_and_survive_a_power_cut_of_all_nodes():
    world = World(seed=1)
    leader = world.serve()
    hang_watermarks(world, world.names, STALL_US)
    assert world.put(leader, b"second", b"").ok
    for name, node in world.nodes.items():
        assert node.disk.started_slot
        world.crash(name)
    assert world.get(world.serve(), b"second").item


def test_election_waits_for_the_watermarks_of_its_voters():
    world = World(seed=2)
    leader = world.serve()
    followers = [name for name in world.names if name != leader]
    hang_watermarks(world, followers, 8 * SECOND)
    world.crash(leader)
    world.run_until(lambda: world.leader() in followers, 60 * SECOND)
    assert world.now_us > max(world.nodes[name].watermark_due_us for name in followers)


def test_leader_with_a_hung_watermark_hands_over():
    world = World(seed=3)
    leader = world.serve()
    hang_watermarks(world, [leader], 60 * SECOND)
    world.run(STALL_US + 3 * SECOND)
    assert world.leader() not in (None, leader)
