"""Delay of events, and the highest put rate, with 10,000 watches on 100 connections.

    python -m benchmarks.scenarios.watches prefixes|iterators|feed [--watches 10000]
                        [--connections 100] [--rate 1000] [--every 1] [--seconds 12]

`prefixes`: each watch has its own prefix. `iterators`: all have the same one, so each put is an
event for each watch. `feed`: one watch has all keys. With `--every N`, only one put in N goes to a
watched key. A run takes about 45 seconds.

All watchers are in one process, which may be the limit, so its CPU time is shown. The delay counts
from the moment at which the put was due.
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

from benchmarks.scenarios.common import forked, load, nodes_cpu_s, running_cluster, show
from dkv.client import AsyncClient, AsyncWatch
from tests.support.processes.cluster import Cluster

_SETTLE_S = 3.0


class Plan(NamedTuple):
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


def watchers(pipe: Connection, cluster: Cluster, plan: Plan) -> None:
    """Answer each message in the pipe with the CPU time, and the number of events by delay."""
    delays_ms: Counter[int] = Counter()
    gc.disable()  # this process stands for 100 programs, and one collection would stop them all

    def answer() -> None:
        while pipe.recv():
            pipe.send((time.process_time(), dict(delays_ms)))

    async def follow(watch: AsyncWatch) -> None:
        async for event in watch:
            if due := float(event.value or 0):
                delays_ms[int((time.monotonic() - due) * 1e3) + 1] += 1

    async def run() -> None:
        async with asyncio.TaskGroup() as group:
            for first in range(plan.connections):
                kv = cluster.async_client(cluster.names[first % 3])
                numbers = range(first, plan.watches, plan.connections)
                for watch in await asyncio.gather(
                    *[kv.watch(prefix=plan.prefix(n)) for n in numbers]
                ):
                    group.create_task(follow(watch))
            await asyncio.sleep(_SETTLE_S)
            Thread(target=answer).start()

    asyncio.run(run())


def ask(pipe: Connection) -> tuple[float, dict[int, int]]:
    pipe.send(True)
    cpu_s, delays_ms = pipe.recv()
    return cpu_s, delays_ms


async def put_steadily(cluster: Cluster, plan: Plan) -> None:
    async with cluster.async_client(cluster.leader()) as kv, asyncio.TaskGroup() as group:
        await kv.put("session", "")
        began = time.monotonic()
        for number in range(plan.rate * plan.seconds):
            due = began + number / plan.rate
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
            group.create_task(plan.put(kv, number, due))


async def highest_rate(cluster: Cluster, plan: Plan, cpu_s: Callable[[], float]) -> float:
    """Also show the CPU time per put, which a crowded machine distorts less than the rate. `cpu_s`
    is that of the watchers."""
    async with cluster.async_client(cluster.leader()) as kv:
        await load(kv, 256, 1.0, plan.put)
        began_s = cpu_s() + nodes_cpu_s(cluster) + time.process_time()
        rate = (await load(kv, 256, plan.seconds / 2, plan.put))[0]
        used_s = cpu_s() + nodes_cpu_s(cluster) + time.process_time() - began_s
    show(f"CPU of all per put at {rate:,.0f}/s", f"{used_s / rate / plan.seconds * 2e6:.0f} us")
    return rate


def delay_of(delays_ms: dict[int, int], events: float) -> str:
    """Return the time within which so many events were told."""
    for delay, count in sorted(delays_ms.items()):
        events -= count
        if events <= 0:
            return f"{delay:,} ms"
    return "not reached"


def measure(cluster: Cluster, plan: Plan) -> None:
    without = asyncio.run(highest_rate(cluster, plan, lambda: 0.0))
    with forked(watchers, cluster, plan) as pipe:
        own_s = ask(pipe)[0]
        nodes_s = nodes_cpu_s(cluster)
        asyncio.run(put_steadily(cluster, plan))
        own_s = ask(pipe)[0] - own_s
        nodes_s = nodes_cpu_s(cluster) - nodes_s
        time.sleep(_SETTLE_S)
        delays = ask(pipe)[1]
        show("events told", f"{sum(delays.values()):,} of {plan.events:,}")
        show("cores", f"nodes {nodes_s / plan.seconds:.2f}, watchers {own_s / plan.seconds:.2f}")
        show("events' p50", delay_of(delays, 0.5 * plan.events))
        show("events' p99", delay_of(delays, 0.99 * plan.events), "at most 100 ms")
        rate = asyncio.run(highest_rate(cluster, plan, lambda: ask(pipe)[0]))
        time.sleep(_SETTLE_S)
        later = Counter(ask(pipe)[1]) - Counter(delays)
        show(f"p99 of the {later.total():,} events told", delay_of(later, 0.99 * later.total()))
    rates = f"{rate:,.0f}/s, without watches {without:,.0f}/s: {rate / without:.2f} times"
    show("highest put rate", rates, "at least 0.5")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=("prefixes", "iterators", "feed"))
    parser.add_argument("--watches", type=int, default=10_000)
    parser.add_argument("--connections", type=int, default=100)
    parser.add_argument("--rate", type=int, default=1_000)
    parser.add_argument("--every", type=int, default=1)
    parser.add_argument("--seconds", type=int, default=12)
    plan = Plan(**vars(parser.parse_args()))
    if plan.kind == "feed":
        plan = plan._replace(watches=1, connections=1)
    with running_cluster() as cluster:
        measure(cluster, plan)


if __name__ == "__main__":
    main()
