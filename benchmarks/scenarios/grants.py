"""Measure the CPU overhead of access control with 1,000 principals of 10 grants each.

    python -m benchmarks.scenarios.grants [--rounds 15] [--seconds 1]

Two three-node clusters, one with grants and one without, get the same load in alternation. The
result is the median overhead over all rounds. With `--control`, neither cluster has grants, which
shows the measurement noise.
"""

import argparse
import asyncio
from collections.abc import Awaitable
from pathlib import Path
from statistics import median, quantiles

from benchmarks.scenarios.common import Operation, print_result, run_load, running_cluster
from dkv.client import AsyncClient
from dkv.errors import RequestError
from dkv.protocol import ops
from tests.support.processes.cluster import Cluster

_PRINCIPALS = 1_000
_GRANTS_PER_PRINCIPAL = 10
_CALLER = "writer"
_KEYS = [
    b"apps/%b/%d/key-%d" % (_CALLER.encode(), n % _GRANTS_PER_PRINCIPAL, n) for n in range(1_000)
]


def put(client: AsyncClient, number: int) -> Awaitable[object]:
    return client.put(_KEYS[number % len(_KEYS)], b"v" * 256)


def get(client: AsyncClient, number: int) -> Awaitable[object]:
    return client.get(_KEYS[number % len(_KEYS)])


async def send_grants(cluster: Cluster, op: str) -> None:
    """Send `op` for each principal and prefix.

    The baseline cluster gets `access_remove`, which changes nothing but makes its log equally long.
    """
    async with cluster.async_client() as admin:
        for principal in (*(f"name-{n}" for n in range(1, _PRINCIPALS)), _CALLER):
            prefixes = [
                b"apps/%b/%d/" % (principal.encode(), n) for n in range(_GRANTS_PER_PRINCIPAL)
            ]
            await asyncio.gather(
                *[admin.execute(ops.CLASSES[op](principal, prefix, True)) for prefix in prefixes]
            )


async def is_restricted(cluster: Cluster) -> bool:
    async with cluster.async_client(principal=_CALLER) as client:
        try:
            await client.get(b"elsewhere")
        except RequestError:
            return True
    return False


def cpu_ns(cluster: Cluster) -> int:
    """Return the total CPU time of all nodes.

    This reads schedstat because the resolution of /proc/PID/stat is too low for short rounds.
    """
    directories = [Path(f"/proc/{process.pid}/task") for process in cluster.processes.values()]
    return sum(
        int(path.read_text().split()[0])
        for directory in directories
        for path in directory.glob("*/schedstat")
    )


async def measure_cpu_us_per_op(
    cluster: Cluster, client: AsyncClient, outstanding: int, seconds: float, operation: Operation
) -> float:
    before = cpu_ns(cluster)
    _rate, latencies = await run_load(client, outstanding, seconds, operation)
    return (cpu_ns(cluster) - before) / 1_000 / len(latencies)


async def compare(baseline: Cluster, restricted: Cluster, rounds: int, seconds: float) -> None:
    async with (
        baseline.async_client(principal=_CALLER) as baseline_client,
        restricted.async_client(principal=_CALLER) as restricted_client,
    ):
        sides = (baseline, baseline_client), (restricted, restricted_client)
        for _cluster, client in sides:
            await asyncio.gather(*[put(client, number) for number in range(len(_KEYS))])
            await run_load(client, 64, 2, put)
        for operation, outstanding in ((put, 1), (get, 1), (put, 64), (get, 64)):
            costs: tuple[list[float], list[float]] = [], []
            for number in range(rounds):
                for side in (number % 2, 1 - number % 2):
                    costs[side].append(
                        await measure_cpu_us_per_op(*sides[side], outstanding, seconds, operation)
                    )
            overheads = [100 * (b / a - 1) for a, b in zip(*costs, strict=True)]
            low, middle, high = quantiles(overheads, n=4)
            print_result(
                f"{operation.__name__}, {outstanding} in flight",
                f"{median(costs[0]):.1f} µs without grants, {median(costs[1]):.1f} µs with them: "
                f"{middle:+.1f} % (quartiles {low:+.1f} and {high:+.1f})",
                "+5 %",
            )


def main() -> None:
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="duration of each run, in seconds"
    )
    parser.add_argument("--control", action="store_true")
    args = parser.parse_args()
    with running_cluster() as baseline, running_cluster() as restricted:
        for cluster, has_grants in ((baseline, False), (restricted, not args.control)):
            asyncio.run(send_grants(cluster, "access_grant" if has_grants else "access_remove"))
            assert asyncio.run(is_restricted(cluster)) == has_grants
        asyncio.run(compare(baseline, restricted, args.rounds, args.seconds))


if __name__ == "__main__":
    main()
