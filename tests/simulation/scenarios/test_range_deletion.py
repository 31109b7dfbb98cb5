"""A client deletes a large range with several batches in flight, and others get their turns."""

import pytest

from dkv._limits import MAX_IMPLICIT_KEYS, MAX_RANGE_DELETE_KEYS, MS, SECOND
from dkv.client import Code, Do, Uncertain
from dkv_actors.core.messages.messages import DiskPressure
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

pytestmark = pytest.mark.ci

KEYS = 12_500


def start_world(names=("n1",), count=KEYS, key_bytes=0):
    """Start a cluster with slow syncs, and with `count` keys under `old/`."""
    world = World(seed=3, names=names)
    world.serve()

    async def fill(kv):
        keys = [f"old/{number}".ljust(key_bytes) for number in range(count)]
        for start in range(0, count, 100):
            await kv.txn(then=[Do.put(key, "") for key in keys[start : start + 100]])

    with ClientProcess(world, "filler") as filler:
        filler.run(fill(filler.kv), 60 * SECOND)
    for node in world.nodes.values():
        node.sync_us = (5 * MS, 5 * MS)
    return world


def test_batches_share_entries_and_another_clients_put_waits_for_at_most_one():
    world = start_world()
    node = world.nodes["n1"]
    with ClientProcess(world, "cleaner") as cleaner, ClientProcess(world, "writer") as writer:
        writer.run(writer.kv.put("other", ""))
        deletion = cleaner.start(cleaner.kv.delete_prefix("old/"))
        overtaking_batches = []
        while not deletion.done():
            before = node.state.revision
            written = writer.run(writer.kv.put("other", ""))
            overtaking_batches.append(written.mod_revision - before - 1)
    assert deletion.result() == KEYS
    assert max(overtaking_batches) == MAX_IMPLICIT_KEYS // MAX_RANGE_DELETE_KEYS


def test_count_is_exact_if_long_keys_defer_batches_to_later_entries():
    world = start_world(count=3_000, key_bytes=1_000)
    with ClientProcess(world, "cleaner") as cleaner:
        assert cleaner.run(cleaner.kv.delete_prefix("old/")) == 3_000
        assert cleaner.run(cleaner.kv.count("old/")) == 0


def test_count_is_exact_if_the_leader_crashes_with_batches_in_flight():
    world = start_world(("n1", "n2", "n3"), count=6_000)
    leader = world.nodes[world.leader()]
    with ClientProcess(world, "cleaner") as cleaner:
        revision = leader.state.revision
        deletion = cleaner.start(cleaner.kv.delete_prefix("old/"))
        world.run_until(lambda: leader.state.revision > revision)
        world.run_until(lambda: leader.raft.log.last.index > leader.raft.commit_index)
        world.run(MS)  # The followers have the entry, but have not acknowledged it.
        world.crash(leader.name)
        assert cleaner.run(deletion) == 6_000


def test_failure_counts_the_keys_that_are_gone():
    world = start_world()
    node = world.nodes["n1"]
    with ClientProcess(world, "cleaner") as cleaner:
        revision = node.state.revision
        deletion = cleaner.start(cleaner.kv.delete_prefix("old/"))
        world.run_until(lambda: node.state.revision > revision)
        node.disk.pressure = DiskPressure.CRITICAL
        with pytest.raises(Uncertain) as caught:
            cleaner.run(deletion, 60 * SECOND)
        remaining = cleaner.run(cleaner.kv.count("old/", consistency="serializable"))
    assert caught.value.code is Code.DISK_LOW
    assert f"after deleting {KEYS - remaining:,} of the keys" in str(caught.value)
