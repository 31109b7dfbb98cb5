"""Batches: what arrives together is divided into entries, letters and frames within their
limits."""

from collections.abc import Iterable
from typing import Any

from dkv.limits import FRAME_MARGIN_BYTES, KIB, MIB, MS, SECOND
from dkv.messages.codec import max_peer_frame_bytes
from dkv.messages.entries import MAX_ENTRY_BYTES, EntryKind, read_batch
from dkv.messages.messages import AppendEntries
from dkv.packing import pack
from tests.support.simulator.world import World


def sizes(world: World, name: str) -> list[tuple[int, int]]:
    """Return (operations, bytes) of every batch in a node's log."""
    entries: Iterable[Any] = world.nodes[name].disk.entries.values()
    found = [e.payload for e in entries if e.kind == EntryKind.COMMANDS]
    return [(sum(len(x[5]) for x in read_batch(p).requests), len(p)) for p in found]


def test_five_mebibytes_of_commands_become_entries_that_fit_into_frames() -> None:
    world = World(seed=1)
    leader = world.serve()
    follower = next(n for n in world.names if n != leader)
    frames: list[int] = []

    def measure(_sender: str, _receiver: str, msg: Any) -> bool:
        if isinstance(msg, AppendEntries):
            frames.append(len(pack(msg)))
        return True

    world.peer_filter = measure
    value = bytes(8 * KIB)
    asked = [world.submit(follower, "put", key=b"%d" % n, value=value) for n in range(640)]
    assert all(world.wait_for_outcome(request).ok for request in asked)
    batches = sizes(world, follower)
    assert sum(count for count, _size in batches) == 640
    assert 5 <= len(batches) <= 8  # batched, and not more entries than necessary
    assert max(size for _count, size in batches) <= MAX_ENTRY_BYTES + FRAME_MARGIN_BYTES
    assert max(frames) <= max_peer_frame_bytes(world.limits) - FRAME_MARGIN_BYTES
    world.run(SECOND)
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1


def test_a_value_of_maximum_size_has_an_entry_of_its_own() -> None:
    world = World(seed=2)
    leader = world.serve()
    value = bytes(MIB)
    asked = [world.submit(leader, "put", key=b"%d" % n, value=value) for n in range(5)]
    assert all(world.wait_for_outcome(request).ok for request in asked)
    assert [count for count, _size in sizes(world, leader)] == [1] * 5
    refused = world.put(leader, b"k", bytes(world.limits.value_bytes_max + 1))
    assert (refused.code, refused.applied) == ("too_large", "no")


def test_small_commands_that_wait_together_become_one_entry() -> None:
    world = World(seed=3)
    leader = world.serve()
    asked = [world.submit(leader, "put", key=b"%d" % n, value=b"") for n in range(200)]
    assert [world.wait_for_outcome(r).result for r in asked] == list(range(1, 201))
    assert [count for count, _size in sizes(world, leader)] == [200]


def test_writes_wait_one_round_trip_between_distant_members_also_under_load() -> None:
    world = World(seed=4, traced=False)
    round_trip_us = 60 * MS
    leader = world.serve()
    world.delay_us = (round_trip_us // 2, round_trip_us // 2 + 100)
    waits: list[int] = []
    for _ in range(300):

        def answered(_outcomes: object, since_us: int = world.now_us) -> None:
            waits.append(world.now_us - since_us)

        world.on_outcomes(world.submit(leader, "put", key=b"k", value=b""), 1, answered)
        world.run(round_trip_us // 48)
    world.run_until(lambda: len(waits) == 300)
    assert sorted(waits)[150] <= 1.15 * round_trip_us
    assert len(sizes(world, leader)) <= 150
