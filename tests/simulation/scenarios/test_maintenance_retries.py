"""Tests that session expiry and automatic compaction are proposed again after a failure.

No client retries these entries, so the leader must do so if one is lost or cannot be written.
"""

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.messages import DiskPressure
from tests.support.seeds import seeds
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import World, accept_all


@pytest.mark.parametrize("seed", seeds(3))
def test_session_expires_although_expire_entry_was_lost_with_leader(seed: int) -> None:
    world = World(seed, limits=StateLimits(session_ttl_ms=3_000))
    old_leader = world.serve()
    assert world.call(old_leader, "open_session").ok
    raft = world.nodes[old_leader].raft
    # `clock.advance` returns the time, in milliseconds, by which the leader expires sessions.
    # Isolate the leader just before it proposes the expiry.
    world.run_until(lambda: raft.role.clock.advance(raft.now.us) > 2_900)
    world.peer_filter = lambda sender, receiver, _msg: old_leader not in (sender, receiver)
    world.run_until(lambda: world.leader() not in (None, old_leader))
    # Discard the messages that were held back, so that the expiry entry is lost.
    world.held_frames.clear()
    world.peer_filter = accept_all
    world.run_until(world.is_serving)
    new_leader = world.leader() or ""
    assert world.call_admin(new_leader, "leader_transfer", name=old_leader) == {
        "leader": old_leader
    }
    world.run_until(world.is_serving)
    world.run(5 * SECOND)
    assert {name: len(world.nodes[name].state.sessions) for name in world.names} == dict.fromkeys(
        world.names, 0
    )


@pytest.mark.parametrize("seed", seeds(3))
def test_compaction_is_retried_after_disk_was_full(
    seed: int,
) -> None:
    """No new entry triggers another check of the limits."""
    world = World(seed)
    for node in world.nodes.values():
        node.spec = update_spec(
            node.spec,
            policy=StorageLimits(history_bytes=50_000),
        )
    leader = world.serve()
    raft = world.nodes[leader].raft
    # The limits are checked after each commit of state.db. None may end before the disks are full.
    world.run_until(lambda: raft.state_machine.durable_index == raft.log.last.index)
    for number in range(40):
        assert world.put(leader, b"k", b"%d" % number + bytes(2_000)).ok
    for node in world.nodes.values():
        node.disk.pressure = DiskPressure.CRITICAL
    world.run_until(lambda: raft.disk_pressure == DiskPressure.CRITICAL)
    last_index = raft.log.last.index
    policies = world.nodes[leader].actors.consensus._policies
    assert not policies._requested_compaction
    world.run_until(lambda: policies._requested_compaction != ())
    world.run(100 * MS)
    assert raft.log.last.index == last_index
    for node in world.nodes.values():
        node.disk.pressure = DiskPressure.NONE
    world.run(10 * SECOND)
    assert world.nodes[leader].state.keys.usage.history_bytes <= 50_000
