"""Junk: entries of a deposed leader that no majority had. They are never applied.

n1 (old leader)   1 .. k  j1 j2 j3        cut off; j* were never acknowledged
the others        1 .. k  e1 e2 e3 ...    committed under a new leader
"""

from typing import Any

from dkv.limits import SECOND
from dkv.messages.address import Local
from dkv.messages.messages import AppendEntries, Persist, Persisted
from tests.support.simulator.world import World

JUNK = [b"junk/%d" % i for i in range(3)]
GOOD = [b"good/%d" % i for i in range(6)]


def with_junk(seed: int) -> tuple[World, str, int]:
    """Return the world, the old leader, still cut off, and the last index that all nodes share."""
    world = World(seed)
    old = world.serve()
    world.put(old, b"shared", b"")
    world.run(SECOND)
    shared = world.nodes[old].raft.commit_index
    world.partition(old)
    for key in JUNK:
        world.submit(old, "put", {"ttl_ms": 500}, key=key, value=b"")
        world.run(1_000)
    assert world.nodes[old].raft.tail.last.index == shared + len(JUNK)
    world.run_until(lambda: world.leader() != old)
    new = world.leader()
    assert new is not None
    for key in GOOD:
        assert world.put(new, key, b"").ok
    return world, old, shared


def settle(world: World, old: str) -> None:
    """Check that all nodes become equal, with every acknowledged write and without the junk."""
    leader = world.leader()
    assert leader is not None
    world.put(leader, b"last", b"")
    commit = world.nodes[leader].raft.commit_index
    world.run_until(lambda: all(n.state.applied_index >= commit for n in world.nodes.values()))
    for key in JUNK:
        assert not world.get(old, key, serializable=True).item
    for key in GOOD:
        assert world.get(old, key, serializable=True).item


def test_a_commit_index_that_arrives_before_its_append_commits_no_junk() -> None:
    world, old, shared = with_junk(seed=1)
    world.peer_filter = lambda _a, b, x: not (b == old and isinstance(x, AppendEntries))
    world.heal()
    world.run(2 * SECOND)
    node = world.nodes[old]
    assert world.nodes[world.leader() or ""].raft.commit_index > shared + len(JUNK)
    assert node.raft.role.leader.name == world.leader()
    assert (node.raft.commit_index, node.state.applied_index) == (shared, shared)
    world.release_held_frames()
    settle(world, old)


def test_a_saved_of_a_replaced_write_confirms_no_later_entry() -> None:
    """1. The old leader's junk is on its disk. The log's `Persisted` waits in consensus' mailbox.
    2. The Append that replaces the junk is handled. Its own Write waits in the log's mailbox.
    3. Now the old `Persisted` is read. It speaks of entries that no longer exist."""
    world = World(seed=2)
    old = world.serve()
    world.put(old, b"shared", b"")
    world.run(SECOND)
    shared = world.nodes[old].raft.commit_index
    node = world.nodes[old]
    late: list[Persisted] = []
    writes: list[Persist] = []

    def keep(name: str, _actor: Local, msg: Any) -> bool:
        if name == old and isinstance(msg, Persisted):
            late.append(msg)
            return False
        if name == old and isinstance(msg, Persist) and world.leader() != old:
            writes.append(msg)
            return False
        return True

    world.message_filter = keep
    world.partition(old)
    for key in JUNK:
        world.submit(old, "put", {"ttl_ms": 500}, key=key, value=b"")
        world.run(10_000)
    assert late
    assert node.disk.entries[shared + 1].term == node.raft.term
    world.run_until(lambda: world.leader() != old)
    new = world.leader() or ""
    for key in GOOD:
        assert world.put(new, key, b"").ok
    world.heal()
    world.run_until(lambda: node.raft.commit_index > shared + len(JUNK))
    world.message_filter = lambda n, _a, x: not (n == old and isinstance(x, Persist))
    for msg in late:
        world.deliver(old, Local.CONSENSUS, msg)
    world.run(20_000)
    assert (
        node.raft.persisted_index,
        node.raft.state_machine.dispatched_index,
        node.state.applied_index,
    ) == (
        shared,
        shared,
        shared,
    )
    world.restart(old)  # the Writes that waited are lost with the power: junk is what it has
    world.message_filter = lambda *_: True
    assert (
        node.disk.entries[shared + 1].payload != world.nodes[new].disk.entries[shared + 1].payload
    )
    world.run_until(world.is_serving)
    settle(world, old)
