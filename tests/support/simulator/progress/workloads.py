"""Kinds of work that must get done in any `Conditions`. Each raises AssertionError otherwise."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from statistics import mean, median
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
from dkv_actors.core.limits import SPACE_AMPLIFICATION
from dkv_actors.core.messages.entries import WINDOW_BYTES
from dkv_actors.core.messages.messages import MAX_CHUNKS_IN_FLIGHT, DiskPressure
from dkv_actors.core.raft.settings import LogRetention
from dkv_actors.core.timing import STALL_US
from dkv_actors.gateway.watches import WATCH_LEADERLESS_US
from dkv_actors.state_machine.commit_scheduler import STATE_COMMIT_OPERATIONS
from tests.support.simulator.progress.cluster import (
    FAULTS,
    MBIT,
    SYNCS_PER_TURN,
    Cluster,
    Conditions,
)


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
    # If the disks make the election slow, the client spreads its writes over all nodes meanwhile.
    loaded_nodes = conditions.size if conditions.disks else 1
    with Cluster(conditions._replace(via_follower=False), loaded_nodes=loaded_nodes) as cluster:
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
        limit_bytes = 1.1 * count * MIB * conditions.max_sends
        cluster.require(received_bytes < limit_bytes, f"{received_bytes:,} bytes were read")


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
        # More would not arrive before the heartbeat of a real connection times out. But each node
        # that lags makes the client ask the next one, and still replies.
        limit_bytes = 3 * MIB * (conditions.size if conditions.has_unequal_disks else 1)
        cluster.require(MIB < received_bytes < limit_bytes, f"{received_bytes:,} bytes were read")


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
            durations_us = []
            for _ in range(count):
                start_us = world.now_us
                cluster.run(call())
                durations_us.append(world.now_us - start_us)
            # On slow disks, a few calls meet a checkpoint or a node that lags.
            return int((median if conditions.disks else mean)(durations_us))

        put_us = measure_us(lambda: kv.put("k", "v"))
        renewal_us = measure_us(lambda: kv.lease_renew(lease))
        # A renewal that joins the crowd's is delayed by no more than it takes itself.
        limit_us = (2 if crowd_size else 1.1) * put_us + 5 * MS
        # A call can fall into step with the bystander, and always wait for the log's previous turn.
        # On unequal disks, the puts may also go to faster nodes than the renewals, so only those
        # have to wait for a turn of their own on the slowest disk.
        turns = 2 if conditions.has_unequal_disks else 1
        limit_us += turns * SYNCS_PER_TURN * conditions.slowest_sync_us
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
        world.crash(member)
        world.call_admin(cluster.leader, "member_remove", name=member)
        # Until now, the invariants need its disk to check the acknowledgements still in flight.
        world.wipe(member)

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
        world.run(2 * max(world.timing.step_down_us, STALL_US))
        try:
            cluster.run(kv.put("new", "value"))
            cluster.require(False, "a put was accepted")
        except RequestError as error:
            cluster.require((error.code, error.applied) == (Code.DISK_LOW, "no"), f"put: {error}")
        cluster.require(cluster.run(kv.delete("old")), "the key was not deleted")


def small_disks(conditions: Conditions) -> None:
    """Disks that hold the data do not fill up with the log for a broken member."""
    limits = StorageLimits(history_bytes=MIB, long_history_bytes=MIB)
    volume_bytes = (
        WINDOW_BYTES  # The log keeps this much for any member that still responds.
        + 3 * DEFAULT_VALUE_BYTES  # The value, and twice that for a snapshot transfer to hold back.
        + 2 * limits.long_history_bytes  # As docs/operations/tuning.md advises.
        + SPACE_AMPLIFICATION * 2 * DEFAULT_VALUE_BYTES  # What the leader reserves for a put.
    )
    value_bytes = Random(conditions.seed).choice((500_000, DEFAULT_VALUE_BYTES))
    conditions = conditions._replace(faults=conditions.faults or ("dead",), bytes_per_s=100 * MBIT)
    with Cluster(conditions, limits) as cluster:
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
        limit_us += conditions.disk_delay_us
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
        limit_us += conditions.disk_delay_us
        # The client cannot tell which of the two is broken, and takes them in turn.
        for _ in range(2):
            client.run(client.kv.put("k", "v"), limit_us)


def lose_leader(conditions: Conditions) -> None:
    """After a restart or the leader's loss, slow disks elect a leader, and keep it."""
    rng = Random(conditions.seed)
    with Cluster(_with_any_timeout(conditions, rng)) as cluster:
        world = cluster.world
        world.run(rng.randrange(2 * SECOND))
        names = rng.choice(([cluster.leader], [cluster.leader, *cluster.followers]))
        stop = rng.choice((world.crash, world.kill, world.stop))
        for name in names:
            stop(name)
        # The leader need not return if a majority is left without it.
        if len(conditions.faults) < conditions.size // 2 and rng.random() < 0.5:
            names.remove(cluster.leader)
        world.run(rng.choice((0, rng.randrange(3 * SECOND))))
        for name in names:
            world.start_node(name)
        cluster.recover(max(30 * SECOND, 5 * world.timing.election_us_max))
        world.run(10 * SECOND)


def stall_leader(conditions: Conditions) -> None:
    """A stall of the leader's disk costs no election timeout, and a hung disk the leadership."""
    rng = Random(conditions.seed)
    stall_us = rng.choice((4 * SECOND, 3_600 * SECOND))
    conditions = conditions._replace(faults=conditions.faults[1:])
    with Cluster(_with_any_timeout(conditions, rng)) as cluster:
        world = cluster.world
        node = world.nodes[cluster.leader]
        node.syncs_inline = False  # An inline stall is the same as a frozen process.
        world.run(rng.randrange(2 * SECOND))
        if rng.random() < 0.7:
            node.stall_us = stall_us
        else:
            node.state_stall_us = stall_us
        world.run_until(lambda: bool(node.stalled_parts))
        limit_us = SECOND + 10 * conditions.round_trip_us + 3 * conditions.disk_delay_us
        world.run_until(lambda: not node.is_leader or not node.stalled_parts, limit_us)
        cluster.recover(limit_us + 2 * SECOND)
        world.run(5 * SECOND)


def watch_lagging_node(conditions: Conditions) -> None:
    """A watch leaves a node that logs the entries, but applies them late or never."""
    sync_us = Random(conditions.seed).choice((STALL_US - 100 * MS, 3_600 * SECOND))
    with Cluster(conditions._replace(faults=conditions.faults[1:])) as cluster:
        world = cluster.world
        kv = cluster.client.kv
        lagging = cluster.followers[-1]
        revision = cluster.run(kv.put("watched", "old")).mod_revision
        world.nodes[lagging].state_sync_us = (sync_us, sync_us)
        for _ in range(8):  # Each round fills a commit of state.db.
            cluster.run(_gather(lambda _: kv.delete("missing"), STATE_COMMIT_OPERATIONS))
        cluster.run(kv.put("watched", "new"))
        poll = ops.Watch(b"watched", b"x", revision=revision + 1, wait_ms=60_000)
        request_id = world.send(lagging, poll.to_wire(), ttl_ms=60_000)
        # The node may just reach an earlier index in time, and then lags for as long again.
        world.run(2 * max(WATCH_LEADERLESS_US, world.timing.election_us_max) + SECOND)
        outcome = world.get_outcome(request_id)
        # The node is "not_ready" if its disk stalled before it had applied the bootstrap.
        has_moved = outcome and outcome.code in ("no_leader", "not_ready")
        is_told = has_moved or (outcome and "new" in repr(outcome.result))
        cluster.require(is_told, f"the watch has neither moved nor seen the change: {outcome}")


def _with_any_timeout(conditions: Conditions, rng: Random) -> Conditions:
    """Mostly choose links on which the default timeouts suffice, and sometimes raise those."""
    if rng.random() < 0.2:
        return conditions
    election_us = rng.choice((0, 0, 1 * SECOND, 8 * SECOND))
    return conditions._replace(bytes_per_s=1_000 * MBIT, round_trip_us=MS, election_us=election_us)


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
    lose_leader,
    stall_leader,
    watch_lagging_node,
)


def run_workload(seed: int) -> None:
    """Run the workload that a seed selects, in the conditions that it determines."""
    WORKLOADS[seed % len(WORKLOADS)](Conditions.generate(seed))
