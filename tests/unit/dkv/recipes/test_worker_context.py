"""A job's successor is started on its behalf, but must not see its context variables."""

import asyncio
from contextvars import ContextVar

from dkv.recipes import AsyncJob, AsyncWorkQueue
from dkv.testing import MemoryCluster

_user = ContextVar("user", default="nobody")


def test_each_job_starts_with_the_variables_of_its_worker() -> None:
    async def run_jobs(cluster: MemoryCluster) -> list[str]:
        seen: asyncio.Queue[str] = asyncio.Queue()

        async def handle(job: AsyncJob) -> None:
            seen.put_nowait(_user.get())
            _user.set(job.text)

        async with cluster.async_client() as kv:
            queue = AsyncWorkQueue(kv, "q")
            await kv.txn(then=map(queue.put_operation, "abc"))
            _user.set("worker")
            async with queue.worker(handle):
                return [await seen.get() for _ in "abc"]

    with MemoryCluster() as cluster:
        assert asyncio.run(run_jobs(cluster)) == ["worker"] * 3
