"""`AsyncWorker`: claims jobs, and runs a handler for each in its own task."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol
from weakref import WeakSet

from dkv.client import AsyncClient, Code, Invalid, Rejected
from dkv.recipes.base import AsyncBackgroundRecipe, describe_error, invoke, logger
from dkv.recipes.work_queue.job import AsyncJob, check_seconds

_LEASE_LIMIT_RETRY_S = 5.0


class _Queue(Protocol):
    """The part of `AsyncWorkQueue` that a worker uses."""

    @property
    def name(self) -> str: ...
    async def count(self) -> int: ...
    async def claim(self) -> AsyncJob: ...


class AsyncWorker(AsyncBackgroundRecipe):
    """The asynchronous version of `Worker`, returned by `AsyncWorkQueue.worker`."""

    def __init__(
        self,
        client: AsyncClient,
        queue: _Queue,
        handler: Callable[[AsyncJob], Awaitable[object]],
        concurrency: int,
        shutdown_timeout: float,
    ) -> None:
        super().__init__(client, f"worker of queue {queue.name!r}")
        if not callable(handler):
            raise TypeError("`handler` is not callable; pass a function that takes a job")
        if not isinstance(concurrency, int) or concurrency < 1:
            raise Invalid(
                Code.BAD_REQUEST, f"`concurrency` is {concurrency!r}; pass a positive integer"
            )
        check_seconds("shutdown_timeout", shutdown_timeout)
        self._queue = queue
        self._handler = handler
        self._concurrency = concurrency
        self._shutdown_timeout = shutdown_timeout
        self._jobs: dict[asyncio.Task[None], AsyncJob] = {}
        self._cancelled: WeakSet[asyncio.Task[None]] = WeakSet()

    async def _run(self) -> None:
        # Let `start` fail if the cluster is unreachable, or the client may not read the queue.
        await self._queue.count()
        self._set_ready()
        try:
            while True:
                self._start_job(await self._claim())
                while len(self._jobs) >= self._concurrency:
                    await asyncio.wait(self._jobs, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await self._finish_jobs()

    async def _claim(self) -> AsyncJob:
        while True:
            try:
                return await self._queue.claim()
            except Rejected as error:
                # A worker outlasts this error, because it passes when other leases end.
                if error.code is not Code.LEASE_LIMIT_EXCEEDED:
                    raise
                logger.warning("%s cannot claim a job: %s", self._description, error)
            await asyncio.sleep(_LEASE_LIMIT_RETRY_S)

    def _start_job(self, job: AsyncJob) -> None:
        task = self._kv.create_task(self._process(job))
        self._jobs[task] = job
        task.add_done_callback(self._jobs.pop)

    async def _process(self, job: AsyncJob) -> None:
        job.observe_loss(lambda: logger.warning("lost the claim of %r", job))
        try:
            async with job:
                await self._handle(job)
        except Exception as error:
            logger.error("%r failed with %s", job, describe_error(error))

    async def _handle(self, job: AsyncJob) -> None:
        task = asyncio.current_task()
        assert task is not None
        job.observe_loss(lambda: self._cancel_once(task))
        try:
            await invoke(self._handler, job)
        except asyncio.CancelledError as error:
            if task.cancelling():
                raise
            # Unless this counts as a failure, the job is released and claimed again at once.
            raise RuntimeError("the handler awaited something that was cancelled") from error

    async def _finish_jobs(self) -> None:
        """Wait for the jobs in progress, and cancel those that take too long."""
        jobs = list(self._jobs.values())
        try:
            if self._jobs:
                await asyncio.wait(self._jobs, timeout=self._shutdown_timeout)
        finally:
            for task in self._jobs:
                self._cancel_once(task)
            if self._jobs:
                await asyncio.wait(self._jobs)
            # A task that was cancelled before its first step has not released its job.
            for job in jobs:
                await job.release()

    def _cancel_once(self, task: asyncio.Task[None]) -> None:
        """Cancel a task, without interrupting the cleanup after an earlier call."""
        # `task.cancelling()` would also count the handler's own timeouts, which it may survive.
        if task not in self._cancelled:
            self._cancelled.add(task)
            task.cancel()
