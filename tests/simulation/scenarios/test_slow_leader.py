"""Tests when a leader hands over because its disk is slow, although it never stalls."""

import asyncio
from collections.abc import Sequence

import pytest

from dkv._limits import KIB, MS, SECOND
from dkv_actors.core.messages.messages import DiskPressure
from tests.support.seeds import seeds
from tests.support.simulator.progress.cluster import (
    FAULTS,
    MBIT,
    SLOWEST_SYNC_US,
    Cluster,
    Conditions,
    Disk,
)

pytestmark = pytest.mark.ci

FAST = Disk()
SLOW = Disk.steady(900 * MS)


def start_cluster(
    seed: int,
    disks: Sequence[Disk],
    writers: int = 0,
    heartbeat_us: int = 0,
    *,
    fast_watermark: bool = False,
) -> Cluster:
    """Start a cluster whose leader has the first disk. Leaving it checks for further elections."""
    # These conditions only give the bystander enough patience, and the logs their checkpoints.
    initial_disks = (Disk(state_us=SLOW.state_us),) * len(disks)
    conditions = Conditions(seed, len(disks), 1_000 * MBIT, disks=initial_disks)
    cluster = Cluster(conditions._replace(heartbeat_us=heartbeat_us, election_us=5 * heartbeat_us))
    for name, disk in zip((cluster.leader, *cluster.followers), disks, strict=True):
        node = cluster.world.nodes[name]
        node.sync_us, node.state_sync_us = disk
        node.syncs_inline = False  # A slow inline sync would cost an ordinary election.
        if fast_watermark:  # A disk that lacks only bandwidth syncs this small file quickly.
            node.log_sync_steps -= {"watermark.write"}

    async def write(number: int) -> None:
        await asyncio.sleep(number / writers)
        while True:
            await cluster.client.kv.put(f"load/{number}", bytes(10 * KIB))
            await asyncio.sleep(1)

    for number in range(writers):
        cluster.client.start(write(number))
    return cluster


def slow_leader_hands_over(
    seed: int,
    disks: Sequence[Disk] = (SLOW, FAST, FAST),
    writers: int = 0,
    *,
    fast_watermark: bool = False,
) -> None:
    with start_cluster(seed, disks, writers, fast_watermark=fast_watermark) as cluster:
        world = cluster.world
        old_leader = world.nodes[cluster.leader]
        end_us = world.now_us + 15 * SECOND
        world.run_until(lambda: not old_leader.is_leader or world.now_us > end_us)
        assert not old_leader.is_leader, "the slow leader stayed"
        cluster.recover(cluster.conditions.disk_delay_us)  # The client may use the slow node.
        assert not old_leader.is_leader
        world.run(15 * SECOND)


def leader_stays(seed: int, disks: Sequence[Disk] = (SLOW,) * 3, writers: int = 50) -> None:
    with start_cluster(seed, disks, writers) as cluster:
        cluster.world.run(60 * SECOND)


@pytest.mark.parametrize("seed", seeds(1, nightly=5))
@pytest.mark.parametrize("writers", [0, 50])
@pytest.mark.parametrize("followers", [(FAST, FAST), (Disk.steady(50 * MS), FAST), (FAST,) * 4])
def test_slow_leader_hands_over_once(followers: tuple[Disk, ...], writers: int, seed: int) -> None:
    slow_leader_hands_over(seed, (SLOW, *followers), writers)


@pytest.mark.parametrize("seed", seeds(3, nightly=10))
def test_leader_hands_over_if_only_its_entries_sync_slowly(seed: int) -> None:
    slow_leader_hands_over(seed, writers=10, fast_watermark=True)


@pytest.mark.parametrize("seed", seeds(1, nightly=5))
def test_leader_stays_if_entries_sync_slowly_on_all_members(seed: int) -> None:
    with start_cluster(seed, (SLOW,) * 3, writers=10, fast_watermark=True) as cluster:
        cluster.world.run(60 * SECOND)


@pytest.mark.parametrize("seed", seeds(1, nightly=5))
@pytest.mark.parametrize("writers", [0, 50])
@pytest.mark.parametrize(("min_ms", "max_ms"), [(600, 600), (800, 800), (950, 950), (1, 950)])
def test_equal_disks_keep_their_leader(min_ms: int, max_ms: int, writers: int, seed: int) -> None:
    sync_us = (min_ms * MS, max_ms * MS)
    leader_stays(seed, (Disk(sync_us, sync_us),) * 3, writers)


@pytest.mark.parametrize("seed", seeds(1, nightly=5))
@pytest.mark.parametrize("heartbeat_ms", [100, 300, 1_000])
@pytest.mark.parametrize(
    "disks", [(Disk.steady(SLOWEST_SYNC_US), FAST, FAST), (SLOW,) * 3], ids=["supported", "equal"]
)
def test_leader_stays_with_any_heartbeat_interval(
    disks: tuple[Disk, ...], heartbeat_ms: int, seed: int
) -> None:
    with start_cluster(seed, disks, writers=10, heartbeat_us=heartbeat_ms * MS) as cluster:
        cluster.world.run(60 * SECOND)


def test_slow_leader_stays_if_every_commit_needs_it() -> None:
    with start_cluster(1, (SLOW, FAST, FAST)) as cluster:
        FAULTS["dead"](cluster.world, cluster.followers[0])
        cluster.world.run(30 * SECOND)


def test_slow_leader_stays_if_the_others_are_low_on_space() -> None:
    with start_cluster(1, (SLOW, FAST, FAST)) as cluster:
        for name in cluster.followers:
            cluster.world.nodes[name].disk.pressure = DiskPressure.LOW
        cluster.world.run(30 * SECOND)
