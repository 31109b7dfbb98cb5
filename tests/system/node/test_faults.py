"""Real nodes are killed, wiped and restarted: no acknowledged write is lost."""

import asyncio
import itertools
import shutil
import subprocess
import sys

import pytest

from dkv._errors import ExitCode
from dkv.client import AsyncClient
from dkv_services.check.linearizability.recorder import Recorder
from tests.support.processes.cluster import Cluster
from tests.support.waiting import async_wait_until
from tests.support.workload.runner import TIMEOUT_S, Workload


@pytest.mark.nightly
def test_leader_failover_neither_loses_nor_duplicates_writes(cluster: Cluster) -> None:
    with (
        cluster.client(timeout=TIMEOUT_S) as first,
        cluster.client(timeout=TIMEOUT_S) as second,
        Workload([Recorder(first, 1), Recorder(second, 2)], max_pause_s=0) as workload,
    ):
        for _ in range(3):
            workload.wait_for_progress(20)
            leader = cluster.leader()
            cluster.kill(leader)
            workload.wait_for_progress(20)
            cluster.start(leader)
    assert workload.errors == []


def test_no_acknowledged_write_is_lost_when_all_nodes_are_killed(cluster: Cluster) -> None:
    async def write_and_kill_all() -> dict[bytes, bytes]:
        acknowledged_values: dict[bytes, bytes] = {}

        async def write_forever(client: AsyncClient, number: int) -> None:
            for step in itertools.count():
                key = b"%d" % number
                value = b"%d" % step
                await client.put(key, value)
                acknowledged_values[key] = value

        async with cluster.async_client() as client:
            tasks = [asyncio.create_task(write_forever(client, i)) for i in range(32)]

            def has_enough_writes() -> bool:
                assert not any(task.done() for task in tasks)
                return sum(map(int, acknowledged_values.values())) >= 500

            await async_wait_until(has_enough_writes, "500 writes are acknowledged")
            for name in cluster.names:
                cluster.kill(name)
            # Collect the responses that are still in flight.
            await asyncio.wait(tasks, timeout=0.1)
            for task in tasks:
                task.cancel()
        return acknowledged_values

    acknowledged_values = asyncio.run(write_and_kill_all())
    cluster.start()
    with cluster.client() as kv:
        for key, value in acknowledged_values.items():
            item = kv.get(key)
            assert item is not None
            assert int(item.value or b"-1") >= int(value)


def test_wiped_node_does_not_rejoin_and_logs_replace_command(cluster: Cluster) -> None:
    with cluster.client() as kv:
        kv.put("k", "v")
    wiped_node = cluster.follower()
    cluster.kill(wiped_node)
    shutil.rmtree(cluster.directory / wiped_node)
    cluster.start(wiped_node)
    cluster.wait_for_log(wiped_node, f"dkvctl member replace {wiped_node}`")
    others = [name for name in cluster.names if name != wiped_node]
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


def test_inspect_detects_corruption_and_modifies_nothing(node: Cluster) -> None:
    with node.client() as kv:
        kv.put("k", "v" * 5_000)
    directory = node.directory / "n1"
    assert inspect(directory).returncode == ExitCode.LOCKED
    node.stop()
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    intact_result = inspect(directory)
    assert intact_result.returncode == 0, intact_result.stdout
    assert "OK" in intact_result.stdout
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == before
    log = bytearray(before["log.db"])
    offset = log.index(b"v" * 1_000)
    log[offset] ^= 1
    (directory / "log.db").write_bytes(log)
    corrupt_result = inspect(directory)
    assert corrupt_result.returncode == ExitCode.STORAGE_FAULT
    assert "corrupt" in corrupt_result.stdout
