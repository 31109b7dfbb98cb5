"""The nodes' CPU time for a put and a get with 1,000 names of 10 grants each, and without grants.

    python -m benchmarks.scenarios.grants [--rounds 15] [--seconds 1]

Two clusters of three nodes run side by side, and take turns in each round. The same writer asks
both; in one it is restricted to its grants. The result is the median of the rounds' ratios.
`--control` gives grants to neither, which shows the noise.
"""

import argparse
import asyncio
from collections.abc import Awaitable
from pathlib import Path
from statistics import median, quantiles

from benchmarks.scenarios.common import Write, load, running_cluster, show
from dkv.client import AsyncClient
from dkv.errors import RequestError
from tests.support.processes.cluster import Cluster

_NAMES = 1_000
_GRANTS = 10
_CALLER = "writer"
_KEYS = [b"apps/%b/%d/key-%d" % (_CALLER.encode(), n % _GRANTS, n) for n in range(1_000)]


def put(client: AsyncClient, number: int) -> Awaitable[object]:
    return client.put(_KEYS[number % len(_KEYS)], b"v" * 256)


def get(client: AsyncClient, number: int) -> Awaitable[object]:
    return client.get(_KEYS[number % len(_KEYS)])


async def send_grants(cluster: Cluster, op: str) -> None:
    """With `access_remove` nothing changes, but the log is as long as with `access_grant`."""
    async with cluster.async_client() as admin:
        for name in (*(f"name-{n}" for n in range(1, _NAMES)), _CALLER):
            prefixes = [b"apps/%b/%d/" % (name.encode(), n) for n in range(_GRANTS)]
            await asyncio.gather(*[admin.execute(op, name, prefix, True) for prefix in prefixes])


async def is_restricted(cluster: Cluster) -> bool:
    async with cluster.async_client(principal=_CALLER) as client:
        try:
            await client.get(b"elsewhere")
        except RequestError:
            return True
    return False


def cpu_ns(cluster: Cluster) -> int:
    """Of all threads of all nodes. Clock ticks would be too coarse for short rounds."""
    directories = [Path(f"/proc/{process.pid}/task") for process in cluster.processes.values()]
    return sum(
        int(x.read_text().split()[0]) for each in directories for x in each.glob("*/schedstat")
    )


async def cost_us(
    cluster: Cluster, client: AsyncClient, outstanding: int, seconds: float, work: Write
) -> float:
    before = cpu_ns(cluster)
    _rate, waits = await load(client, outstanding, seconds, work)
    return (cpu_ns(cluster) - before) / 1_000 / len(waits)


async def compare(plain: Cluster, ruled: Cluster, rounds: int, seconds: float) -> None:
    async with (
        plain.async_client(principal=_CALLER) as one,
        ruled.async_client(principal=_CALLER) as other,
    ):
        sides = (plain, one), (ruled, other)
        for _cluster, client in sides:
            await asyncio.gather(*[put(client, number) for number in range(len(_KEYS))])
            await load(client, 64, 2, put)
        for work, outstanding in ((put, 1), (get, 1), (put, 64), (get, 64)):
            costs: tuple[list[float], list[float]] = [], []
            for number in range(rounds):
                for side in (number % 2, 1 - number % 2):
                    costs[side].append(await cost_us(*sides[side], outstanding, seconds, work))
            more = [100 * (b / a - 1) for a, b in zip(*costs, strict=True)]
            low, middle, high = quantiles(more, n=4)
            show(
                f"{work.__name__}, {outstanding} outstanding",
                f"{median(costs[0]):.1f} µs without grants, {median(costs[1]):.1f} µs with them: "
                f"{middle:+.1f} % (quartiles {low:+.1f} and {high:+.1f})",
                "+5 %",
            )


def main() -> None:
    raw = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=raw)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each cluster in a round")
    parser.add_argument("--control", action="store_true")
    wanted = parser.parse_args()
    with running_cluster() as plain, running_cluster() as ruled:
        for cluster, has_grants in ((plain, False), (ruled, not wanted.control)):
            asyncio.run(send_grants(cluster, "access_grant" if has_grants else "access_remove"))
            assert asyncio.run(is_restricted(cluster)) == has_grants
        asyncio.run(compare(plain, ruled, wanted.rounds, wanted.seconds))


if __name__ == "__main__":
    main()
