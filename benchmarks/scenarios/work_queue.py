"""Measure how many jobs per second 1, 8 and 64 workers take from a work queue.

python -m benchmarks.scenarios.work_queue [--seconds 5] [--rounds 3]

The cluster has three nodes. Each worker has its own client and an empty handler, and all share one
process. To measure another commit, copy this file into its checkout.
"""

import argparse
import asyncio
import statistics
import time
from contextlib import AsyncExitStack, ExitStack

from benchmarks.harness import cleanup
from dkv.recipes import AsyncJob, AsyncWorkQueue
from tests.support.processes.cluster import Cluster

_WORKER_COUNTS = (1, 8, 64)
_WARMUP_S = 1
_JOB = bytes(100)
_JOBS_PER_TXN = 100
_MAX_JOBS_PER_S = 2_000  # Determines the size of the backlog.


async def _measure(cluster: Cluster, name: str, worker_count: int, seconds: int) -> float:
    """Return the jobs per second that the workers acknowledge."""
    leader = cluster.leader()
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(cluster.async_client(leader))
            for _ in range(worker_count)
        ]
        queue = AsyncWorkQueue(clients[0], name)
        for _ in range((_WARMUP_S + seconds) * _MAX_JOBS_PER_S // _JOBS_PER_TXN):
            await clients[0].txn(then=[queue.put_operation(_JOB)] * _JOBS_PER_TXN)
        workers = [AsyncWorkQueue(client, name).worker(AsyncJob.ack) for client in clients]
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
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(cleanup.create_scratch_directory(stack)))
        cluster.start()
        cluster.wait_serving()
        for count in _WORKER_COUNTS:
            rates = [
                asyncio.run(_measure(cluster, f"queue-{count}-{number}", count, options.seconds))
                for number in range(options.rounds)
            ]
            spread = f"{min(rates):.0f} to {max(rates):.0f}"
            print(f"{count} workers: {statistics.median(rates):.0f} jobs/s ({spread})")


if __name__ == "__main__":
    cleanup.run(main)
