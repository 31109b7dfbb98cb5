"""Measure how many jobs per second workers take from a work queue.

python -m benchmarks.scenarios.work_queue [--seconds 3] [--rounds 3]

The cluster has three nodes. Each worker has its own client and an empty handler, and all share one
process.
"""

import argparse
import asyncio
import statistics
import time
from contextlib import AsyncExitStack, ExitStack
from typing import NamedTuple

from benchmarks.harness import cleanup
from dkv.recipes import AsyncJob, AsyncWorkQueue
from tests.support.processes.cluster import Cluster

_WARMUP_S = 1
_JOB = bytes(100)
_JOBS_PER_TXN = 100
_MAX_JOBS_PER_S = 4_000  # Determines the size of the backlog.


class Workers(NamedTuple):
    """How many workers there are, and how many jobs each may process at once."""

    clients: int
    concurrency: int


_ROWS = (Workers(1, 1), Workers(8, 1), Workers(64, 1), Workers(1, 64), Workers(4, 16))


async def _measure(cluster: Cluster, name: str, row: Workers, seconds: int) -> float:
    """Return the jobs per second that the workers acknowledge."""
    leader = cluster.leader()
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(cluster.async_client(leader))
            for _ in range(row.clients)
        ]
        queue = AsyncWorkQueue(clients[0], name)
        for _ in range((_WARMUP_S + seconds) * _MAX_JOBS_PER_S // _JOBS_PER_TXN):
            await clients[0].txn(then=[queue.put_operation(_JOB)] * _JOBS_PER_TXN)
        workers = [
            AsyncWorkQueue(client, name).worker(AsyncJob.ack, concurrency=row.concurrency)
            for client in clients
        ]
        await asyncio.gather(*map(stack.enter_async_context, workers))
        await asyncio.sleep(_WARMUP_S)
        jobs_before = await queue.count()
        start_s = time.perf_counter()
        await asyncio.sleep(seconds)
        jobs_after = await queue.count()
        assert jobs_after, "the queue ran empty; raise _MAX_JOBS_PER_S"
        return (jobs_before - jobs_after) / (time.perf_counter() - start_s)


def main() -> None:
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(cleanup.create_scratch_directory(stack)))
        cluster.start()
        cluster.wait_serving()
        for row in _ROWS:
            name = f"queue-{row.clients}-{row.concurrency}"
            rates = [
                asyncio.run(_measure(cluster, f"{name}-{number}", row, options.seconds))
                for number in range(options.rounds)
            ]
            print(
                f"{row.clients} x concurrency {row.concurrency}: "
                f"{statistics.median(rates):.0f} jobs/s ({min(rates):.0f} to {max(rates):.0f})",
                flush=True,
            )


if __name__ == "__main__":
    cleanup.run(main)
