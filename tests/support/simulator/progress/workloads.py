"""Kinds of work that must get done in any `Conditions`. Each raises AssertionError otherwise."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from dkv import Do
from dkv._errors import Code, RequestError
from dkv._limits import (
    DEFAULT_VALUE_BYTES,
    KIB,
    MAX_KEY_BYTES,
    MAX_TXN_LIST_LENGTH,
    MIB,
    MS,
    PROGRESS_NOTICE_INTERVAL_US,
    SECOND,
    RequestLimits,
)
from dkv._protocol import ops
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.kv.steps import StepSizes
from dkv_actors.core.messages.messages import MAX_CHUNKS_IN_FLIGHT, DiskPressure
from dkv_actors.core.raft.settings import LogRetention
from tests.support.simulator.progress.cluster import FAULTS, MBIT, Cluster, Conditions


def largest_write(conditions: Conditions) -> None:
    """The largest value, or the largest transaction, is replicated once and can be read."""
    rng = Random(conditions.seed)
    key = b"k" * MAX_KEY_BYTES
    with Cluster(conditions) as cluster:
        kv = cluster.client.kv
        if rng.random() < 0.5:
            size = DEFAULT_VALUE_BYTES
            cluster.run(kv.put(key, bytes(size)))
        else:
            size = RequestLimits().request_bytes_max
            value = bytes(size // MAX_TXN_LIST_LENGTH - MAX_KEY_BYTES - 32)
            keys = [key[:-4] + b"%4d" % number for number in range(1, MAX_TXN_LIST_LENGTH)]
            cluster.run(kv.txn(then=[Do.put(each, value) for each in (key, *keys)]))
        cluster.require(cluster.run(kv.get(key)).version == 1, "the write was applied twice")
        cluster.check_traffic(size * cluster.copies_per_write)


def bulk_load(conditions: Conditions) -> None:
    """A client starts more writes at once than the links carry in several election timeouts."""
    value_bytes = Random(conditions.seed).choice((10, 100, 1_000)) * KIB
    count = 8 * MIB // value_bytes
    with Cluster(conditions) as cluster:
        kv = cluster.client.kv
        cluster.run(_gather(lambda number: kv.put(f"bulk/{number}", bytes(value_bytes)), count))
        cluster.check_traffic(count * value_bytes * cluster.copies_per_write)


def transfer_during_bulk_load(conditions: Conditions) -> None:
    """The writes that a leadership transfer interrupts do not flood the new leader."""
    with Cluster(conditions._replace(via_follower=False)) as cluster:
        world = cluster.world
        kv = cluster.client.kv
        cluster.client.engine.limit_link(1_000 * MBIT)
        load = cluster.client.start(_gather(lambda n: kv.put(f"bulk/{n}", bytes(100 * KIB)), 120))
        world.run(SECOND)
        cluster.transfer_leadership()
        cluster.run(load)


def bulk_read(conditions: Conditions) -> None:
    """A client asks a node for more at once than its link carries in several seconds."""
    count = 8
    with Cluster(conditions) as cluster:
        cluster.run(cluster.client.kv.put("large/", bytes(MIB)))
        reader = cluster.connect(cluster.followers[0])

        async def read(number: int) -> None:
            await asyncio.sleep(number / 100)  # Each read gets a message of its own.
            await reader.kv.get("large/")

        reader.run(_gather(read, count))
        cluster.world.run(10 * SECOND)
        received_bytes = reader.engine.received_bytes
        cluster.require(received_bytes < 1.1 * count * MIB, f"{received_bytes:,} bytes were read")


def slow_backup(conditions: Conditions) -> None:
    """The largest replies, the parts of a backup, cross a client's link once."""
    sizes = [DEFAULT_VALUE_BYTES // 3] * 4 + [DEFAULT_VALUE_BYTES] * 2
    rng = Random(conditions.seed)
    with Cluster(conditions) as cluster:
        for number, size in enumerate(sizes):
            cluster.run(cluster.client.kv.put(f"large/{number}", rng.randbytes(size)))
        cluster.world.run(cluster.max_pause_us)  # All followers apply the writes.
        reader = cluster.connect(cluster.leader, *cluster.followers)
        reader.run(reader.kv.execute(ops.Snapshot()))
        cluster.world.run(10 * SECOND)
        received_bytes = reader.engine.received_bytes
        # More would not arrive before the heartbeat of a real connection times out.
        cluster.require(MIB < received_bytes < 3 * MIB, f"{received_bytes:,} bytes were read")


def lone_renewals(conditions: Conditions) -> None:
    """A client that renews one lease after another is as fast as one that puts.

    In some seeds, many other clients renew meanwhile. Their renewals must share entries.
    """
    count = 20
    crowd_size = Random(conditions.seed).choice((0, 40))
    with Cluster(conditions) as cluster:
        world = cluster.world
        kv = cluster.client.kv
        lease = cluster.run(kv.lease_grant(600))
        for number in range(crowd_size):
            process = cluster.connect(*cluster.followers[:1] * conditions.via_follower)
            process.start(_renew_forever(process.kv, lease, number / crowd_size))

        def measure_us(call: Callable[[], Awaitable[object]]) -> int:
            start_us = world.now_us
            for _ in range(count):
                cluster.run(call())
            return (world.now_us - start_us) // count

        put_us = measure_us(lambda: kv.put("k", "v"))
        renewal_us = measure_us(lambda: kv.lease_renew(lease))
        # A renewal that joins the crowd's is delayed by no more than it takes itself.
        limit_us = (2 if crowd_size else 1.1) * put_us + 5 * MS
        cluster.require(renewal_us <= limit_us, f"renewal: {renewal_us} µs, put: {put_us} µs")

        log = world.nodes[cluster.leader].raft.log
        first_index = log.last.index
        world.run(SECOND)
        entries = log.last.index - first_index
        cluster.require(entries <= 30, f"a second of renewals took {entries} entries")


async def _renew_forever(kv: Any, lease: int, phase: float) -> None:
    period_s = 0.4
    await asyncio.sleep(phase * period_s)
    while True:
        await kv.lease_renew(lease)
        await asyncio.sleep(period_s)


def rejoin(conditions: Conditions) -> None:
    """A member catches up with one snapshot, while writes take half of its link."""
    rng = Random(conditions.seed)
    conditions = conditions._replace(faults=conditions.faults[1:], via_follower=False)
    # The leader sends each write to the other followers. The member's link is what they leave.
    write_bytes_per_s = conditions.bytes_per_s // conditions.size
    live_bytes = 2 * conditions.bytes_per_s if conditions.bytes_per_s < 100 * MBIT else 8 * MIB
    value_bytes = write_bytes_per_s // rng.choice((20, 50))
    # The history is small beside the live data, so it is compacted many times during the transfer.
    limits = StorageLimits(history_bytes=live_bytes // 8, history_versions=20)
    # The chunks are scaled down too, so that a window holds only a quarter of the data.
    count = 4 * MAX_CHUNKS_IN_FLIGHT
    # A chunk has room for a tombstone beside a value, or tombstones would take half of the window.
    sizes = StepSizes(chunk_bytes=max(live_bytes // count, value_bytes + KIB))
    with Cluster(conditions, limits, LogRetention(catch_up_entries=2, step=1), sizes) as cluster:
        world = cluster.world
        kv = cluster.client.kv
        member = cluster.followers[0]
        cluster.run(
            _gather(lambda n: kv.put(f"live/{n}", rng.randbytes(live_bytes // count)), count)
        )
        for name in world.names:
            if name not in (cluster.leader, *cluster.followers):
                world.call_admin(cluster.leader, "member_remove", name=name)
        world.run_until(lambda: world.nodes[cluster.leader].raft.log.base.index > 10)
        world.wipe(member)
        world.call_admin(cluster.leader, "member_remove", name=member)

        async def overwrite() -> None:
            last_job = "none"
            async with asyncio.TaskGroup() as puts:
                while member not in world.voters():
                    job = f"job/{world.now_us}"  # A deleted key stays in memory, unlike a value.
                    value = rng.randbytes(value_bytes)
                    puts.create_task(kv.txn(then=[Do.put(job, value), Do.delete(last_job)]))
                    last_job = job
                    await asyncio.sleep(value_bytes / write_bytes_per_s)

        writes = cluster.client.start(overwrite())
        world.run(SECOND)
        cluster.reset_traffic()
        start_us = world.now_us
        world.join(member, cluster.leader)
        stored_bytes = live_bytes + 2 * limits.history_bytes
        limit_us = 2 * stored_bytes * SECOND // write_bytes_per_s + 20 * conditions.round_trip_us
        world.run_until(lambda: member in world.voters(), limit_us + 3 * SECOND)
        cluster.run(writes)
        written_bytes = write_bytes_per_s * (world.now_us - start_us) // SECOND
        cluster.check_traffic(stored_bytes + written_bytes * cluster.copies_per_write)
        warnings = [line.reason for line in world.nodes[member].log_lines]
        cluster.require("snapshot_expired" not in warnings, "the transfer started over")


def low_disk(conditions: Conditions) -> None:
    """If every commit needs a member with a low disk, puts are rejected and deletes succeed."""
    faults = (*conditions.faults, *["dead"] * conditions.size)[: conditions.size // 2]
    with Cluster(conditions._replace(faults=faults)) as cluster:
        world = cluster.world
        kv = cluster.client.kv
        cluster.run(kv.put("old", "value"))
        world.nodes[cluster.followers[-1]].disk.pressure = DiskPressure.LOW
        world.run(2 * max(world.timing.step_down_us, world.timing.stall_us))
        try:
            cluster.run(kv.put("new", "value"))
            cluster.require(False, "a put was accepted")
        except RequestError as error:
            cluster.require((error.code, error.applied) == (Code.DISK_LOW, "no"), f"put: {error}")
        cluster.require(cluster.run(kv.delete("old")), "the key was not deleted")


def small_disks(conditions: Conditions) -> None:
    """Disks that hold the data do not fill up with the log for a broken member."""
    volume_bytes = 32 * MIB
    value_bytes = Random(conditions.seed).choice((500_000, DEFAULT_VALUE_BYTES))
    conditions = conditions._replace(faults=conditions.faults or ("dead",), bytes_per_s=100 * MBIT)
    with Cluster(conditions, StorageLimits(history_bytes=MIB)) as cluster:
        for node in cluster.world.nodes.values():
            node.disk.volume_bytes = volume_bytes
        for number in range(volume_bytes // value_bytes):
            try:
                cluster.run(cluster.client.kv.put("state", bytes(value_bytes)))
            except RequestError as error:
                cluster.require(False, f"put {number} failed: {error}")
            cluster.world.run(SECOND)  # The history is compacted and purged.


def reset_connections(conditions: Conditions) -> None:
    """Requests through a follower complete soon although its connections keep losing frames."""
    rng = Random(conditions.seed)
    with Cluster(conditions._replace(via_follower=True)) as cluster:
        world = cluster.world
        kv = cluster.client.kv
        link = cluster.followers[0], cluster.leader
        # Reconnecting, noticing the loss and repeating the request take a few heartbeats.
        limit_us = 400 * MS + 4 * world.timing.heartbeat_us + 4 * conditions.round_trip_us
        for _ in range(6):
            call = cluster.client.start(rng.choice((kv.add, lambda key, _: kv.get(key)))("n", 1))
            world.run(rng.randrange(2 * conditions.round_trip_us))
            world.reset_connections([rng.choice((link, link[::-1]))])
            cluster.client.run(call, limit_us)
            world.run(world.timing.election_us_min // 2)


def leave_broken_node(conditions: Conditions) -> None:
    """A client does not wait for a node that responds, but cannot finish its write."""
    fault = Random(conditions.seed).choice(("mute", "hung disk", "partitioned", "frozen"))
    with Cluster(conditions._replace(faults=conditions.faults[1:])) as cluster:
        world = cluster.world
        broken, working = cluster.followers[-2:]
        client = cluster.connect(broken, working)
        client.run(client.kv.put("k", "the session is open"))
        FAULTS[fault](world, broken)
        # A node sees that it lags only once the write is committed, so it may send one notice.
        limit_us = PROGRESS_NOTICE_INTERVAL_US + 1_600 * MS + 10 * conditions.round_trip_us
        # The client cannot tell which of the two is broken, and takes them in turn.
        for _ in range(2):
            client.run(client.kv.put("k", "v"), limit_us)


async def _gather(call: Callable[[int], Awaitable[object]], count: int) -> None:
    await asyncio.gather(*map(call, range(count)))


WORKLOADS = (
    largest_write,
    bulk_load,
    transfer_during_bulk_load,
    bulk_read,
    slow_backup,
    lone_renewals,
    rejoin,
    low_disk,
    small_disks,
    reset_connections,
    leave_broken_node,
)


def run_workload(seed: int) -> None:
    """Run the workload that a seed selects, in the conditions that it determines."""
    WORKLOADS[seed % len(WORKLOADS)](Conditions.generate(seed))
