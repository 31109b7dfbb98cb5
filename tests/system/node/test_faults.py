"""Real nodes are killed, wiped and restarted: no acknowledged write is lost."""

import asyncio
import itertools
import shutil
import subprocess
import sys

import pytest

from dkv.client import AsyncClient, ConditionFailed, Rejected, Uncertain
from dkv.errors import ExitCode
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until


class Counter:
    """A counter that clients increment with conditional puts, and the number of their successes."""

    def __init__(self) -> None:
        self.acknowledged = self.unknown = 0
        self.running = True

    async def run(self, client: AsyncClient, key: bytes) -> None:
        while self.running:
            item = await client.get(key)
            value, at = (int(item.value or b"0"), item.key_revision) if item else (0, 0)
            try:
                await client.put(key, str(value + 1), expected=at)
                self.acknowledged += 1
            except ConditionFailed:
                pass
            except Rejected:
                await asyncio.sleep(0)
            except Uncertain:
                self.unknown += 1

    async def reach(self, goal: int) -> None:
        """Wait for `goal` more acknowledgements."""
        goal += self.acknowledged
        async with asyncio.timeout(30):
            while self.acknowledged < goal:
                await asyncio.sleep(0.01)


async def count_under(cluster: Cluster, kills: int) -> tuple[Counter, int]:
    """Kill the leader repeatedly while two clients increment.

    Returns their successes and the value.
    """
    counter = Counter()
    async with cluster.async_client(timeout=30.0) as one, cluster.async_client(timeout=30.0) as two:
        users = [asyncio.create_task(counter.run(client, b"count")) for client in (one, two)]
        for _ in range(kills):
            await counter.reach(50)
            leader = await asyncio.to_thread(cluster.leader)
            cluster.kill(leader)
            await counter.reach(50)
            cluster.start(leader)
        await counter.reach(50)
        counter.running = False
        await asyncio.gather(*users)
        item = await one.get(b"count")
        assert item is not None
        return counter, int(item.value or b"0")


@pytest.mark.smoke
def test_a_counter_is_exact_although_leaders_are_killed(cluster: Cluster) -> None:
    counter, value = asyncio.run(count_under(cluster, kills=3))
    assert counter.acknowledged <= value <= counter.acknowledged + counter.unknown
    assert counter.unknown == 0, "a deadline of 30 s outlasts an election"


@pytest.mark.smoke
def test_no_acknowledged_write_is_lost_when_all_nodes_are_killed(cluster: Cluster) -> None:
    async def write() -> dict[bytes, bytes]:
        acknowledged: dict[bytes, bytes] = {}

        async def one(client: AsyncClient, number: int) -> None:
            for step in itertools.count():
                key = b"%d" % number
                value = b"%d" % step
                await client.put(key, value)
                acknowledged[key] = value

        async with cluster.async_client() as client:
            tasks = [asyncio.create_task(one(client, i)) for i in range(32)]
            while sum(int(v) for v in acknowledged.values()) < 500:
                assert not any(task.done() for task in tasks)
                await asyncio.sleep(0.01)
            for name in cluster.names:
                cluster.kill(name)
            await asyncio.wait(tasks, timeout=0.1)  # for the answers that were on their way
            for task in tasks:
                task.cancel()
        return acknowledged

    acknowledged = asyncio.run(write())
    cluster.start()
    with cluster.client() as kv:
        for key, value in acknowledged.items():
            item = kv.get(key)
            assert item is not None
            assert int(item.value or b"-1") >= int(value)


def test_a_node_with_a_wiped_disk_stays_out_and_says_what_to_do(cluster: Cluster) -> None:
    with cluster.client() as kv:
        kv.put("k", "v")
    wiped = next(name for name in cluster.names if name != cluster.leader())
    cluster.kill(wiped)
    shutil.rmtree(cluster.directory / wiped)
    cluster.start(wiped)
    wait_until(lambda: f"dkvctl member replace {wiped}`" in cluster.read_log(wiped), "it says so")
    others = [name for name in cluster.names if name != wiped]
    with cluster.client(*others) as kv:
        kv.put("k", "w")
        item = kv.get("k")
        assert item is not None
        assert item.value == b"w"


def inspect(directory: object, *options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", "inspect", str(directory), *options],
        capture_output=True,
        text=True,
        check=False,
    )


def test_inspect_distinguishes_a_sound_directory_from_a_damaged_one(node: Cluster) -> None:
    with node.client() as kv:
        kv.put("k", "v" * 5_000)
    directory = node.directory / "n1"
    assert inspect(directory).returncode == ExitCode.LOCKED
    node.stop()
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    sound = inspect(directory)
    assert sound.returncode == 0, sound.stdout
    assert "a node would start on it" in sound.stdout
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == before
    log = bytearray(before["log.db"])
    place = log.index(b"v" * 1_000)
    log[place] ^= 1
    (directory / "log.db").write_bytes(log)
    damaged = inspect(directory)
    assert damaged.returncode == ExitCode.STORAGE_FAULT
    assert "damaged" in damaged.stdout
