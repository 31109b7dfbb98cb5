"""Measure what many clients with one lease each cost, and the latency of a lone renewal.

python -m benchmarks.scenarios.leases [--clients 1000] [--seconds 10] [--rounds 3]

The cluster has three nodes. Each client has its own connection to the leader, and all share one
process. To measure another commit, copy this file into its checkout.
"""

import argparse
import asyncio
import random
import statistics
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from itertools import cycle

from benchmarks.harness import cleanup, machine
from dkv.client import AsyncClient
from tests.support.processes.cluster import Cluster

_LEASE_TTL_S = 10
_RENEWAL_INTERVAL_S = _LEASE_TTL_S / 3  # The interval of dkv's client.
_CONNECTS_AT_ONCE = 50
_LONE_LEASES = 10
_LONE_SECONDS = 2


async def _renew(client: AsyncClient, lease: int) -> None:
    assert await client.lease_renew(lease), "a lease expired"


async def _hold_lease(client: AsyncClient, lease: int) -> None:
    """Renew as often as `client.lease` does, but at a random phase.

    `client.lease` renews at multiples of the interval on its host's clock. These clients share a
    clock, so they would all renew at once, unlike clients on many hosts.
    """
    due_s = time.monotonic() + random.uniform(0, _RENEWAL_INTERVAL_S)
    while True:
        await asyncio.sleep(due_s - time.monotonic())
        await _renew(client, lease)
        due_s += _RENEWAL_INTERVAL_S


async def _measure_load(cluster: Cluster, client: AsyncClient, seconds: float) -> dict[str, float]:
    """Return the log entries per second and the CPU use, with 100 % being one core."""
    pids = [process.pid for process in cluster.processes.values()]
    before = await client.status()
    cpu_before_s = machine.cpu_s(*pids)
    start_s = time.perf_counter()
    await asyncio.sleep(seconds)
    elapsed_s = time.perf_counter() - start_s
    cpu_s = machine.cpu_s(*pids) - cpu_before_s
    after = await client.status()
    assert after.consensus.term == before.consensus.term, "there was an election"
    entries = after.consensus.last_index - before.consensus.last_index
    leader_cpu_s = (after.node.cpu.process_us - before.node.cpu.process_us) / 1e6
    return {
        "log entries per second": entries / elapsed_s,
        "CPU of all nodes (%)": 100 * cpu_s / elapsed_s,
        "CPU of the leader (%)": 100 * leader_cpu_s / elapsed_s,
    }


async def _median_latency_ms(call: Callable[[], Awaitable[object]]) -> float:
    latencies_ms = []
    end_s = time.perf_counter() + _LONE_SECONDS
    while (start_s := time.perf_counter()) < end_s:
        await call()
        latencies_ms.append((time.perf_counter() - start_s) * 1_000)
    return statistics.median(latencies_ms)


async def _measure_latency(client: AsyncClient) -> dict[str, float]:
    """Return the latency of one renewal after another, and that of puts for comparison."""
    leases = cycle([await client.lease_grant(_LEASE_TTL_S) for _ in range(_LONE_LEASES)])
    return {
        "one renewal at a time (ms)": await _median_latency_ms(
            lambda: _renew(client, next(leases))
        ),
        "one put at a time (ms)": await _median_latency_ms(lambda: client.put(b"key", b"value")),
    }


def _print_rounds(rounds: list[dict[str, float]]) -> None:
    for name in rounds[0]:
        values = [figures[name] for figures in rounds]
        print(f"  {name}: {statistics.median(values):.1f} ({min(values):.1f} to {max(values):.1f})")


async def _run(cluster: Cluster, client_count: int, seconds: float, rounds: int) -> None:
    leader = cluster.leader()
    async with AsyncExitStack() as stack:
        observer = await stack.enter_async_context(cluster.async_client(leader))
        print("without other clients", flush=True)
        _print_rounds([await _measure_latency(observer) for _ in range(rounds)])
        clients = [
            await stack.enter_async_context(cluster.async_client(leader))
            for _ in range(client_count)
        ]
        # If a renewal fails, the group ends the measurement.
        group = await stack.enter_async_context(asyncio.TaskGroup())

        async def start_holding(client: AsyncClient) -> None:
            lease = await client.lease_grant(_LEASE_TTL_S)
            stack.callback(group.create_task(_hold_lease(client, lease)).cancel)

        for first in range(0, client_count, _CONNECTS_AT_ONCE):
            await asyncio.gather(*map(start_holding, clients[first : first + _CONNECTS_AT_ONCE]))
        await asyncio.sleep(_RENEWAL_INTERVAL_S)
        renewals_per_s = client_count / _RENEWAL_INTERVAL_S
        print(f"with {client_count:,} clients, {renewals_per_s:.0f} renewals/s", flush=True)
        _print_rounds([await _measure_load(cluster, observer, seconds) for _ in range(rounds)])


def main() -> None:
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--clients", type=int, default=1_000)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    machine.raise_open_file_limit()
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(cleanup.create_scratch_directory(stack))).serve()
        asyncio.run(_run(cluster, options.clients, options.seconds, options.rounds))


if __name__ == "__main__":
    cleanup.run(main)
