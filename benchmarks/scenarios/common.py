"""Cluster setup, load generation and output that several scenarios share."""

import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.machine import raise_open_file_limit
from dkv.client import AsyncClient
from tests.support.processes.cluster import Cluster

Operation = Callable[[AsyncClient, int], Awaitable[object]]
_KEYS = [b"key-%05d" % i for i in range(10_000)]


@contextmanager
def running_cluster() -> Iterator[Cluster]:
    """Start a three-node cluster with security enabled and wait until it serves clients."""
    raise_open_file_limit()
    with (
        tempfile.TemporaryDirectory(prefix="dkv-bench-") as directory,
        Cluster(Path(directory)) as cluster,
    ):
        cluster.wait_timeout_s = 60.0
        cluster.start()
        cluster.wait_serving()
        yield cluster


def put(client: AsyncClient, number: int) -> Awaitable[object]:
    """Put one key. Multiplying by a prime visits the keys in a scattered order."""
    return client.put(_KEYS[number * 7919 % len(_KEYS)], b"v" * 256)


async def run_load(
    client: AsyncClient, outstanding: int, seconds: float, operation: Operation = put
) -> tuple[float, list[float]]:
    """Run a closed-loop load. Return operations per second and the sorted latencies in ms."""
    latencies: list[float] = []
    end = time.perf_counter() + seconds
    number = 0

    async def worker() -> None:
        nonlocal number
        while (start := time.perf_counter()) < end:
            number += 1
            await operation(client, number)
            latencies.append((time.perf_counter() - start) * 1000)

    start = time.perf_counter()
    await asyncio.gather(*[worker() for _ in range(outstanding)])
    return len(latencies) / (time.perf_counter() - start), sorted(latencies)


def print_result(label: str, value: str, goal: str = "") -> None:
    print(f"{label}: {value}" + (f"    (goal: {goal})" if goal else ""), flush=True)
