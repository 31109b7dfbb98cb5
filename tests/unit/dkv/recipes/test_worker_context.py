"""The tasks of a worker: their context variables, and the event loop's task factory."""

import asyncio
from contextvars import ContextVar

from dkv.recipes import AsyncJob, AsyncWorkQueue
from dkv.testing import MemoryCluster
from tests.support.waiting import async_wait_until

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


def test_jobs_are_acknowledged_if_tasks_start_eagerly() -> None:
    async def run_jobs(cluster: MemoryCluster) -> list[str]:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        seen = []

        async def handle(job: AsyncJob) -> None:
            seen.append(job.text)

        async with cluster.async_client() as kv:
            queue = AsyncWorkQueue(kv, "q")
            await kv.txn(then=map(queue.put_operation, "abc"))
            async with queue.worker(handle):
                await async_wait_until(lambda: len(seen) == 3, "all jobs have run")
            assert await queue.count() == 0
        return seen

    with MemoryCluster() as cluster:
        assert asyncio.run(run_jobs(cluster)) == ["a", "b", "c"]
