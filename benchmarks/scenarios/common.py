"""A cluster to measure, a load, a process for watchers, and the line that shows a figure."""

import asyncio
import multiprocessing
import resource
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.harness.machine import cpu_s
from dkv.client import AsyncClient
from tests.support.processes.cluster import Cluster

Write = Callable[[AsyncClient, int], Awaitable[object]]
_KEYS = [b"key-%05d" % i for i in range(10_000)]


@contextmanager
def running_cluster() -> Iterator[Cluster]:
    """Three secured nodes that serve clients."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with (
        tempfile.TemporaryDirectory(prefix="dkv-bar-") as directory,
        Cluster(Path(directory)) as cluster,
    ):
        cluster.wait_timeout_s = 60.0
        cluster.start()
        cluster.wait_serving()
        yield cluster


@contextmanager
def forked(work: Callable[..., None], *values: object) -> Iterator[Connection]:
    """Run `work(pipe, *values)` in a child until the block ends. Yields the pipe's other end."""
    ours, theirs = multiprocessing.Pipe()
    child = multiprocessing.get_context("fork").Process(target=work, args=(theirs, *values))
    child.start()
    theirs.close()
    try:
        yield ours
    finally:
        child.kill()
        child.join()


def put(client: AsyncClient, number: int) -> Awaitable[object]:
    return client.put(_KEYS[number * 7919 % len(_KEYS)], b"v" * 256)


async def load(
    client: AsyncClient, outstanding: int, seconds: float, write: Write = put
) -> tuple[float, list[float]]:
    """Return writes per second, and their sorted waits in ms."""
    waits: list[float] = []
    end = time.perf_counter() + seconds
    number = 0

    async def one() -> None:
        nonlocal number
        while (began := time.perf_counter()) < end:
            number += 1
            await write(client, number)
            waits.append((time.perf_counter() - began) * 1000)

    began = time.perf_counter()
    await asyncio.gather(*[one() for _ in range(outstanding)])
    return len(waits) / (time.perf_counter() - began), sorted(waits)


def nodes_cpu_s(cluster: Cluster) -> float:
    return sum(cpu_s(process.pid) for process in cluster.processes.values())


def show(what: str, figure: str, bar: str = "") -> None:
    print(f"{what}: {figure}" + (f"    (bar: {bar})" if bar else ""), flush=True)
