"""Puts that expect the key's revision, compared with plain ones, at 64 outstanding.

    python -m tests.performance.bars.conditional_puts

Both kinds take turns on the same keys, and the median of the rounds' ratios counts.
"""

import asyncio
from collections import Counter
from functools import partial
from statistics import median

from dkv.client import AsyncClient
from tests.performance.bars.measuring import running_cluster, show
from tests.performance.bars.puts import VALUE, key_of, load
from tests.system.real.cluster import Cluster

_ROUNDS, _SECONDS = 7, 1.0


async def measure(cluster: Cluster) -> None:
    revisions: Counter[bytes] = Counter()

    async def put(is_conditional: bool, kv: AsyncClient, number: int) -> None:
        key = key_of(number)
        written = await kv.put(key, VALUE, expected=revisions[key] if is_conditional else None)
        revisions[key] = written.key_revision

    async with cluster.async_client(cluster.leader()) as kv:

        async def rate(is_conditional: bool) -> float:
            return (await load(kv, 64, _SECONDS, partial(put, is_conditional)))[0]

        await rate(False)
        ratios = [await rate(True) / await rate(False) for _ in range(_ROUNDS)]
    show("rate of conditional puts", f"{median(ratios):.2f} of plain ones", "at least 0.85")


if __name__ == "__main__":
    with running_cluster() as started:
        asyncio.run(measure(started))
