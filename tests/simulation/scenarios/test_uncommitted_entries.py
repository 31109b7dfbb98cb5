"""Tests that the uncommitted entries of a deposed leader are never applied.

The logs look like this:

    old leader   1 .. k  u1 u2 u3        partitioned, so never committed
    other nodes  1 .. k  c1 c2 c3 ...    committed under a new leader
"""

from typing import Any

from dkv._limits import SECOND
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import AppendEntries, Persist, Persisted
from tests.support.simulator.world import World

UNCOMMITTED_KEYS = [b"junk/%d" % i for i in range(3)]
COMMITTED_KEYS = [b"good/%d" % i for i in range(6)]


def create_conflicting_logs(seed: int) -> tuple[World, str, int]:
    """Return the world, the partitioned old leader, and the last index that all logs share."""
    world = World(seed)
    old_leader = world.serve()
    world.put(old_leader, b"shared", b"")
    world.run(SECOND)
    shared_index = world.nodes[old_leader].raft.commit_index
    world.partition(old_leader)
    for key in UNCOMMITTED_KEYS:
        world.submit(old_leader, "put", {"ttl_ms": 500}, key=key, value=b"")
        world.run(1_000)
    assert world.nodes[old_leader].raft.log.last.index == shared_index + len(UNCOMMITTED_KEYS)
    world.run_until(lambda: world.leader() != old_leader)
    new_leader = world.leader()
    assert new_leader is not None
    for key in COMMITTED_KEYS:
        assert world.put(new_leader, key, b"").ok
    return world, old_leader, shared_index


def check_converged(world: World, old_leader: str) -> None:
    """Check that the old leader converges on the committed writes only."""
    leader = world.leader()
    assert leader is not None
    world.put(leader, b"last", b"")
    commit_index = world.nodes[leader].raft.commit_index
    world.run_until(
        lambda: all(node.state.applied_index >= commit_index for node in world.nodes.values())
    )
    for key in UNCOMMITTED_KEYS:
        assert not world.get(old_leader, key, serializable=True).item
    for key in COMMITTED_KEYS:
        assert world.get(old_leader, key, serializable=True).item


def test_commit_index_ahead_of_append_does_not_commit_stale_entries() -> None:
    world, old_leader, shared_index = create_conflicting_logs(seed=1)
    world.peer_filter = lambda _sender, receiver, msg: (
        not (receiver == old_leader and isinstance(msg, AppendEntries))
    )
    world.heal()
    world.run(2 * SECOND)
    node = world.nodes[old_leader]
    assert world.nodes[world.leader() or ""].raft.commit_index > shared_index + len(
        UNCOMMITTED_KEYS
    )
    assert node.raft.role.leader.name == world.leader()
    assert (node.raft.commit_index, node.state.applied_index) == (shared_index, shared_index)
    world.release_held_frames()
    check_converged(world, old_leader)


def test_late_persisted_message_does_not_confirm_replacement_entries() -> None:
    """A `Persisted` message from the log actor refers to entries that have since been replaced.

    Raft sends `Persist` to the log actor, which syncs the entries and replies with `Persisted`.

    1. The old leader syncs its uncommitted entries. The `Persisted` message is delayed.
    2. An AppendEntries replaces them in memory. The resulting `Persist` message is delayed.
    3. The old `Persisted` message arrives.
    """
    world = World(seed=2)
    old_leader = world.serve()
    world.put(old_leader, b"shared", b"")
    world.run(SECOND)
    shared_index = world.nodes[old_leader].raft.commit_index
    node = world.nodes[old_leader]
    delayed_confirmations: list[Persisted] = []
    delayed_writes: list[Persist] = []

    def should_deliver(name: str, _actor: Local, msg: Any) -> bool:
        if name == old_leader and isinstance(msg, Persisted):
            delayed_confirmations.append(msg)
            return False
        if name == old_leader and isinstance(msg, Persist) and world.leader() != old_leader:
            delayed_writes.append(msg)
            return False
        return True

    world.message_filter = should_deliver
    world.partition(old_leader)
    for key in UNCOMMITTED_KEYS:
        world.submit(old_leader, "put", {"ttl_ms": 500}, key=key, value=b"")
        world.run(10_000)
    assert delayed_confirmations
    assert node.disk.entries[shared_index + 1].term == node.raft.term
    world.run_until(lambda: world.leader() != old_leader)
    new_leader = world.leader() or ""
    for key in COMMITTED_KEYS:
        assert world.put(new_leader, key, b"").ok
    world.heal()
    world.run_until(lambda: node.raft.commit_index > shared_index + len(UNCOMMITTED_KEYS))
    world.message_filter = lambda name, _actor, msg: (
        not (name == old_leader and isinstance(msg, Persist))
    )
    for msg in delayed_confirmations:
        world.deliver(old_leader, Local.CONSENSUS, msg)
    world.run(20_000)
    assert node.raft.persisted_index == shared_index
    # No later entry has been sent to the state machine.
    assert node.raft.state_machine.dispatched_index == shared_index
    assert node.state.applied_index == shared_index
    # The crash loses the delayed writes, so the disk still has the uncommitted entries.
    world.restart(old_leader)
    world.message_filter = lambda *_: True
    assert (
        node.disk.entries[shared_index + 1].payload
        != world.nodes[new_leader].disk.entries[shared_index + 1].payload
    )
    world.run_until(world.is_serving)
    check_converged(world, old_leader)
