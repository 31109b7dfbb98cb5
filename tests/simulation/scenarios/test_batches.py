"""Tests that concurrent writes are batched into entries and frames within the size limits."""

from typing import Any, NamedTuple

import msgspec
import pytest

from dkv._limits import DEFAULT_VALUE_BYTES, KIB, MIB, MS, SECOND, RequestLimits
from dkv_actors.core.limits import FRAME_MARGIN_BYTES
from dkv_actors.core.messages.entries import MAX_ENTRY_BYTES, EntryKind
from dkv_actors.core.messages.messages import AppendEntries
from dkv_actors.core.messages.payloads import read_batch
from tests.support.simulator.world import World


class BatchSize(NamedTuple):
    op_count: int
    payload_bytes: int


def batch_sizes(world: World, name: str) -> list[BatchSize]:
    """Return the size of every batch of commands in a node's log."""
    batches = []
    for entry in world.nodes[name].disk.entries.values():
        if entry.kind == EntryKind.COMMANDS:
            op_count = sum(len(request.ops) for request in read_batch(entry.payload).requests)
            batches.append(BatchSize(op_count, len(entry.payload)))
    return batches


@pytest.mark.ci
def test_large_burst_is_split_into_entries_that_fit_in_frames() -> None:
    world = World(seed=1)
    leader = world.serve()
    follower = next(name for name in world.names if name != leader)
    frame_sizes: list[int] = []

    def record_frame_size(_sender: str, _receiver: str, msg: Any) -> bool:
        if isinstance(msg, AppendEntries):
            frame_sizes.append(len(msgspec.msgpack.encode(msg)))
        return True

    world.peer_filter = record_frame_size
    value = bytes(8 * KIB)
    request_ids = [world.submit(follower, "put", key=b"%d" % n, value=value) for n in range(640)]
    assert all(world.wait_for_outcome(request_id).ok for request_id in request_ids)
    batches = batch_sizes(world, follower)
    assert sum(count for count, _size in batches) == 640
    assert 5 <= len(batches) <= 8  # 5 MiB need about this many entries.
    # The margin is the room that is reserved for headers.
    assert max(size for _count, size in batches) <= MAX_ENTRY_BYTES + FRAME_MARGIN_BYTES
    assert max(frame_sizes) <= RequestLimits().request_bytes_max + FRAME_MARGIN_BYTES
    world.run(SECOND)
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1


@pytest.mark.ci
def test_large_value_gets_its_own_entry() -> None:
    world = World(seed=2)
    leader = world.serve()
    value = bytes(MIB)
    request_ids = [world.submit(leader, "put", key=b"%d" % n, value=value) for n in range(5)]
    assert all(world.wait_for_outcome(request_id).ok for request_id in request_ids)
    assert [count for count, _size in batch_sizes(world, leader)] == [1] * 5
    rejection = world.put(leader, b"k", bytes(DEFAULT_VALUE_BYTES + 1))
    assert (rejection.code, rejection.applied) == ("too_large", "no")


def test_concurrent_small_writes_share_one_entry() -> None:
    world = World(seed=3)
    leader = world.serve()
    request_ids = [world.submit(leader, "put", key=b"%d" % n, value=b"") for n in range(200)]
    assert [world.wait_for_outcome(request_id).result for request_id in request_ids] == list(
        range(2, 202)
    )
    assert [count for count, _size in batch_sizes(world, leader)] == [200]


def test_write_latency_under_load_is_one_round_trip() -> None:
    # Tracing hashes all messages to check determinism, which this test does not need.
    world = World(seed=4, traced=False)
    round_trip_us = 60 * MS
    leader = world.serve()
    world.delay_us = (round_trip_us // 2, round_trip_us // 2 + 100)
    latencies_us: list[int] = []
    for _ in range(300):

        def record_latency(_outcomes: object, since_us: int = world.now_us) -> None:
            latencies_us.append(world.now_us - since_us)

        world.on_outcomes(world.submit(leader, "put", key=b"k", value=b""), 1, record_latency)
        world.run(round_trip_us // 48)
    world.run_until(lambda: len(latencies_us) == 300)
    assert sorted(latencies_us)[150] <= 1.15 * round_trip_us
    assert len(batch_sizes(world, leader)) <= 150
