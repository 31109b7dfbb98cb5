"""`AsyncWorker`: claims jobs, and runs a handler for each in its own task.

If a process dies, any of its jobs may be the cause. Usually none is, so they run again like any
others. A job that is interrupted twice in a row is a suspect. It runs alone, and only a further
interruption counts as its failure.

Handlers may wait for each other's jobs, so this isolation has a timeout. A crash after the timeout
still counts, or a slow job could crash workers forever. It also doubles the timeout, so that slow
jobs are eventually separated too.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import NamedTuple
from weakref import WeakValueDictionary

from dkv import _timers, lowlevel
from dkv._failures import is_failure
from dkv.client import AsyncClient, Code, Denied, DkvError, Rejected
from dkv.recipes._base import (
    AsyncBackgroundRecipe,
    LoggedFailure,
    RetryPause,
    check_count,
    check_has_run,
    check_seconds,
    invoke,
    logger,
    to_exc_info,
)
from dkv.recipes._work_queue.claim import Claim, release_all
from dkv.recipes._work_queue.claimer import FreeSlots
from dkv.recipes._work_queue.job import AsyncJob, is_tracked_call

_ISOLATION_TIMEOUT_S = 60.0
_MAX_ISOLATION_DOUBLINGS = 10
# The workers of an event loop die together, so they take turns with their suspects.
_isolation_locks: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = (
    WeakValueDictionary()
)


class JobSource(NamedTuple):
    """The parts of an `AsyncWorkQueue` that a worker uses."""

    name: str
    count_jobs: Callable[[], Awaitable[int]]
    reserve: Callable[[FreeSlots], Awaitable[list[Claim]]]
    pause: RetryPause


class AsyncWorker(AsyncBackgroundRecipe):
    """The asynchronous version of `Worker`, returned by `AsyncWorkQueue.worker`."""

    def __init__(
        self,
        client: AsyncClient,
        queue: JobSource,
        handler: Callable[[AsyncJob], Awaitable[object]],
        concurrency: int,
        shutdown_timeout: float,
    ) -> None:
        super().__init__(client, f"worker of queue {queue.name!r}")
        if not callable(handler):
            raise TypeError("`handler` is not callable; pass a function that takes a job")
        check_count("concurrency", concurrency)
        check_seconds("shutdown_timeout", shutdown_timeout)
        self._queue = queue
        self._handler = handler
        self._concurrency = concurrency
        self._shutdown_timeout = shutdown_timeout
        self._jobs: dict[asyncio.Task[None], Claim] = {}

    async def _run(self) -> None:
        self._jobs = {}  # A forked child must not wait for the jobs of its parent.
        if not self._is_ready:
            # Let `start` fail if the cluster is unreachable, or the client may not read the queue.
            await self._queue.count_jobs()
            self._set_ready()
        try:
            while True:
                for claim in await self._reserve():
                    task = self._start_job(claim)
                    # A suspect is always claimed alone.
                    if claim.is_suspect and self._concurrency > 1:
                        await self._pause_claiming(claim, task)
                while not self._count_free_slots():
                    await asyncio.wait(self._jobs, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await self._finish_jobs()

    def _count_free_slots(self) -> int:
        return self._concurrency - len(self._jobs)

    async def _reserve(self) -> list[Claim]:
        while True:
            try:
                return await self._queue.reserve(self._count_free_slots)
            except Rejected as error:
                # Unlike a call of `claim`, a worker also outlasts what only an operator can cure.
                if not isinstance(error, Denied) and error.code is not Code.LEASE_LIMIT_EXCEEDED:
                    raise
                await self._queue.pause.after(error)

    def _start_job(self, claim: Claim) -> asyncio.Task[None]:
        if claim.is_suspect:
            task = lowlevel.create_task(self._kv, self._process_alone(claim, list(self._jobs)))
        else:
            if claim.was_interrupted:
                logger.warning("%s was interrupted, and will run again", claim.keys.description)
            task = lowlevel.create_task(self._kv, self._process(claim))
        self._jobs[task] = claim
        task.add_done_callback(self._jobs.pop)
        return task

    async def _pause_claiming(self, claim: Claim, task: asyncio.Task[None]) -> None:
        # The job may spend one timeout waiting for its turn.
        await _timers.wait([task], timeout=2 * _isolation_timeout(claim))
        if not task.done():
            logger.warning(
                "%s is taking too long, and no longer runs alone", claim.keys.description
            )

    async def _process_alone(self, claim: Claim, earlier_tasks: list[asyncio.Task[None]]) -> None:
        logger.warning("%s was interrupted again, and will run alone", claim.keys.description)
        lock = _isolation_locks.setdefault(asyncio.get_running_loop(), asyncio.Lock())
        async with AsyncExitStack() as stack:
            try:
                async with _timers.timeout(_isolation_timeout(claim)):
                    if earlier_tasks:
                        await asyncio.wait(earlier_tasks)
                    await stack.enter_async_context(lock)
            except TimeoutError:
                logger.warning(
                    "%s cannot run alone: other jobs take too long", claim.keys.description
                )
            await self._process(claim)

    async def _process(self, claim: Claim) -> None:
        if not await claim.start_attempt():
            return
        job = AsyncJob(self._kv, claim)
        claim.observe_loss(lambda: logger.warning("lost the claim of %r", job))
        try:
            async with job:
                try:
                    await self._handle(job, claim)
                except BaseException as error:
                    if not is_failure(error):
                        raise
                    if not isinstance(error, LoggedFailure):
                        self._log_failure(job, error)
                    await job.retry()
        except DkvError as error:
            logger.warning("%s cannot finish %r: %s", self._description, job, error)

    def _log_failure(self, job: AsyncJob, error: BaseException) -> None:
        logger.error("%r failed", job, exc_info=to_exc_info(error))

    async def _handle(self, job: AsyncJob, claim: Claim) -> None:
        task = asyncio.current_task()
        assert task is not None
        claim.observe_loss(lambda: _cancel_once(task, claim))
        try:
            result = await invoke(self._handler, job)
            if not is_tracked_call(result):
                check_has_run(self._handler, result)
        except asyncio.CancelledError as error:
            if task.cancelling():
                raise
            # Unless this counts as a failure, the job is released and claimed again at once.
            raise RuntimeError("the handler awaited something that was cancelled") from error
        except SystemExit:
            # This counts as a crash. If it were released, the job could end workers forever.
            await claim.revoke()
            raise

    async def _finish_jobs(self) -> None:
        """Wait for the jobs in progress, and cancel those that take too long."""
        claims = list(self._jobs.values())
        try:
            if self._jobs:
                await _timers.wait(self._jobs, timeout=self._shutdown_timeout)
        finally:
            for task, claim in self._jobs.items():
                _cancel_once(task, claim)
            if self._jobs:
                await asyncio.wait(self._jobs)
            # A task that was cancelled before it started the attempt has not released its job.
            await release_all(self._kv, claims)


def _isolation_timeout(claim: Claim) -> float:
    return _ISOLATION_TIMEOUT_S * 2.0 ** min(claim.crashes, _MAX_ISOLATION_DOUBLINGS)


def _cancel_once(task: asyncio.Task[None], claim: Claim) -> None:
    """Cancel a job's task, without interrupting the cleanup after an earlier call."""
    # `task.cancelling()` would also count the handler's own timeouts, which it may survive.
    if not claim.is_cancelled:
        claim.is_cancelled = True
        task.cancel()
