"""Measure event delay and put throughput with 10,000 watches on 100 connections.

    python -m benchmarks.scenarios.watches prefixes|iterators|feed [--watches 10000]
        [--connections 100] [--rate 1000] [--every 1] [--seconds 12]

With `prefixes`, each watch has its own prefix. With `iterators`, all watches share one prefix, so
every put triggers every watch. With `feed`, a single watch covers all keys. With `--every N`, only
one put in N goes to a watched key. A run takes about 45 seconds.

All watchers run in one process. That process can be the bottleneck, so its CPU time is printed too.
Delays are measured from the time at which the put was scheduled.
"""

import argparse
import asyncio
import gc
import time
from collections import Counter
from collections.abc import Callable
from multiprocessing.connection import Connection
from threading import Thread
from typing import NamedTuple

from benchmarks.scenarios.common import forked, nodes_cpu_s, print_result, run_load, running_cluster
from dkv.client import AsyncClient, AsyncWatch
from tests.support.processes.cluster import Cluster

_SETTLE_S = 3.0


class WatcherStats(NamedTuple):
    """The CPU time of the watcher process, and its event count for each delay in ms."""

    cpu_s: float
    delays_ms: dict[int, int]


class Scenario(NamedTuple):
    """The command-line options, and the keys and events that follow from them."""

    kind: str
    watches: int
    connections: int
    rate: int
    every: int
    seconds: int

    def prefix(self, number: int) -> bytes:
        if self.kind == "prefixes":
            return b"w/%05d/" % (number % self.watches)
        return b"" if self.kind == "feed" else b"w/"

    @property
    def events(self) -> int:
        puts = len(range(0, self.rate * self.seconds, self.every))
        return puts if self.kind == "prefixes" else puts * self.watches

    async def put(self, kv: AsyncClient, number: int, due: float = 0.0) -> None:
        due = due or time.monotonic()
        prefix = b"other/" if number % self.every else self.prefix(number * 7919)
        await kv.put(b"%b%d" % (prefix, number % 10_000), (b"%f" % due).ljust(256))


def run_watchers(pipe: Connection, cluster: Cluster, scenario: Scenario) -> None:
    """Consume all watches, and respond to each message on the pipe with `WatcherStats`."""
    delays_ms: Counter[int] = Counter()
    # This process simulates 100 programs, and a garbage collection would pause them all.
    gc.disable()

    def serve_stats() -> None:
        while pipe.recv():
            pipe.send(WatcherStats(time.process_time(), dict(delays_ms)))

    async def consume(watch: AsyncWatch) -> None:
        async for event in watch:
            if due := float(event.value or 0):
                delays_ms[int((time.monotonic() - due) * 1e3) + 1] += 1

    async def run() -> None:
        async with asyncio.TaskGroup() as group:
            for connection in range(scenario.connections):
                kv = cluster.async_client(cluster.names[connection % 3])
                numbers = range(connection, scenario.watches, scenario.connections)
                for watch in await asyncio.gather(
                    *[kv.watch(prefix=scenario.prefix(n)) for n in numbers]
                ):
                    group.create_task(consume(watch))
            await asyncio.sleep(_SETTLE_S)
            Thread(target=serve_stats).start()

    asyncio.run(run())


def fetch_stats(pipe: Connection) -> WatcherStats:
    pipe.send(True)
    stats: WatcherStats = pipe.recv()
    return stats


async def put_at_fixed_rate(cluster: Cluster, scenario: Scenario) -> None:
    async with cluster.async_client(cluster.leader()) as kv, asyncio.TaskGroup() as group:
        await kv.put("session", "")
        start = time.monotonic()
        for number in range(scenario.rate * scenario.seconds):
            due = start + number / scenario.rate
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
            group.create_task(scenario.put(kv, number, due))


async def measure_throughput(
    cluster: Cluster, scenario: Scenario, watchers_cpu_s: Callable[[], float]
) -> float:
    """Return the maximum puts per second.

    The CPU time per put is printed too, because a busy machine distorts it less.
    """
    async with cluster.async_client(cluster.leader()) as kv:
        await run_load(kv, 256, 1.0, scenario.put)
        start_s = watchers_cpu_s() + nodes_cpu_s(cluster) + time.process_time()
        rate, _latencies = await run_load(kv, 256, scenario.seconds / 2, scenario.put)
        used_s = watchers_cpu_s() + nodes_cpu_s(cluster) + time.process_time() - start_s
    print_result(
        f"total CPU per put at {rate:,.0f}/s", f"{used_s / rate / scenario.seconds * 2e6:.0f} us"
    )
    return rate


def format_delay(delays_ms: dict[int, int], events: float) -> str:
    """Format the delay within which the fastest `events` events were delivered."""
    for delay, count in sorted(delays_ms.items()):
        events -= count
        if events <= 0:
            return f"{delay:,} ms"
    return "not reached"


def measure(cluster: Cluster, scenario: Scenario) -> None:
    baseline_rate = asyncio.run(measure_throughput(cluster, scenario, lambda: 0.0))
    with forked(run_watchers, cluster, scenario) as pipe:
        watchers_s = fetch_stats(pipe).cpu_s
        nodes_s = nodes_cpu_s(cluster)
        asyncio.run(put_at_fixed_rate(cluster, scenario))
        watchers_s = fetch_stats(pipe).cpu_s - watchers_s
        nodes_s = nodes_cpu_s(cluster) - nodes_s
        time.sleep(_SETTLE_S)
        delays = fetch_stats(pipe).delays_ms
        print_result("events delivered", f"{sum(delays.values()):,} of {scenario.events:,}")
        print_result(
            "CPU cores used",
            f"nodes {nodes_s / scenario.seconds:.2f}, watchers {watchers_s / scenario.seconds:.2f}",
        )
        print_result("p50 event latency", format_delay(delays, 0.5 * scenario.events))
        print_result(
            "events' p99", format_delay(delays, 0.99 * scenario.events), "p99 event latency"
        )
        rate = asyncio.run(measure_throughput(cluster, scenario, lambda: fetch_stats(pipe).cpu_s))
        time.sleep(_SETTLE_S)
        saturated_delays = Counter(fetch_stats(pipe).delays_ms) - Counter(delays)
        print_result(
            f"p99 latency of the {saturated_delays.total():,} events delivered",
            format_delay(saturated_delays, 0.99 * saturated_delays.total()),
        )
    rates = (
        f"{rate:,.0f}/s with watches, {baseline_rate:,.0f}/s without (ratio "
        f"{rate / baseline_rate:.2f})"
    )
    print_result("maximum put throughput", rates, "at least 0.5")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=("prefixes", "iterators", "feed"))
    parser.add_argument("--watches", type=int, default=10_000)
    parser.add_argument("--connections", type=int, default=100)
    parser.add_argument("--rate", type=int, default=1_000)
    parser.add_argument("--every", type=int, default=1)
    parser.add_argument("--seconds", type=int, default=12)
    scenario = Scenario(**vars(parser.parse_args()))
    if scenario.kind == "feed":
        scenario = scenario._replace(watches=1, connections=1)
    with running_cluster() as cluster:
        measure(cluster, scenario)


if __name__ == "__main__":
    main()
