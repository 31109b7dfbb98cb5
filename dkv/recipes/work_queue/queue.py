"""`AsyncWorkQueue`: adds jobs, and claims the oldest available one.

A worker first tries to claim a job directly. If there is none, or another worker was faster, it
waits for a lock. Only the lock's holder watches the queue, so a new job does not wake every idle
worker (the herd effect; Hunt et al., "ZooKeeper", §2.4). The lock only saves work: it is the
claim's transaction that gives each job to one worker at a time.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple, overload

from dkv.client import (
    AsyncClient,
    Code,
    Compacted,
    Do,
    If,
    LeaseLost,
    Page,
    Rejected,
    Unavailable,
)
from dkv.recipes.base import TRANSIENT_ERRORS, Key, RetryPause, require_async_client, to_bytes
from dkv.recipes.work_queue.job import AsyncJob, Claim, check_seconds
from dkv.recipes.work_queue.keys import JobKeys, QueueKeys
from dkv.recipes.work_queue.worker import AsyncWorker

_PAGE_KEYS = 64


class _Search(NamedTuple):
    """The oldest job that was available at a revision, if any."""

    found: JobKeys | None
    revision: int


class AsyncWorkQueue:
    """The asynchronous version of `WorkQueue`. Any number of tasks can share one object.

    Args:
        kv: The client.
        name: The queue's name. Its keys are stored under `name/`.
        ttl: Seconds after which a claimed job returns to the queue if its worker dies.
        retry_delay: Seconds before a failed job can be claimed again. See `AsyncJob.retry`.

    Raises:
        Invalid: `name` is empty or contains "/.", or a duration is out of range.
    """

    def __init__(
        self, kv: AsyncClient, name: Key, *, ttl: float = 10.0, retry_delay: float = 5.0
    ) -> None:
        require_async_client(kv, self)
        check_seconds("retry_delay", retry_delay)
        # Both durations become TTLs. Creating a lease object validates one without a request.
        kv.lease(ttl)
        if retry_delay:
            kv.lease(retry_delay)
        self._kv = kv
        self._keys = QueueKeys(name)
        self._ttl = ttl
        self._retry_delay = retry_delay

    @property
    def name(self) -> str:
        """The queue's name."""
        return self._keys.name

    async def put(self, value: Key, *, timeout: float | None = None) -> str:
        """Add a job to the back of the queue. The client's own retries never add it twice.

        Args:
            value: The job's value. Text is encoded as UTF-8.
            timeout: Seconds for which to retry during an outage. Default: the client's timeout.

        Returns:
            The job's id.

        Raises:
            Rejected: The job was not added.
            Uncertain: The job may have been added, so calling `put` again may add it twice.
        """
        outcome = await self._kv.txn(then=[self.put_operation(value)], timeout=timeout)
        # This is the key suffix of a revision's first change (docs/protocol.md).
        return f"{outcome.revision:016x}-000"

    def put_operation(self, value: Key) -> Do:
        """Build an operation that adds a job atomically with other writes.

        Args:
            value: The job's value. Text is encoded as UTF-8.

        Returns:
            An operation for `AsyncClient.txn` or `AsyncJob.ack`.
        """
        return Do.put(self._keys.jobs, to_bytes(value), sequential=True)

    async def count(self) -> int:
        """Count the jobs that have not been acknowledged.

        Returns:
            The number of waiting, claimed and delayed jobs.
        """
        return await self._kv.count(self._keys.jobs)

    @overload
    async def claim(self, timeout: None = None) -> AsyncJob: ...
    @overload
    async def claim(self, timeout: float) -> AsyncJob | None: ...
    async def claim(self, timeout: float | None = None) -> AsyncJob | None:
        """Wait for the oldest available job, and claim it. This keeps waiting during an outage.

        The claim is renewed until it is ended, so use the job in `async with`.

        Args:
            timeout: Seconds to wait for a job. None waits forever, and 0 does not wait. A request
                that is in flight at the timeout is completed.

        Returns:
            The job, or None if the timeout expired.

        Raises:
            Unavailable: The timeout expired while requests were failing.
            Invalid: `timeout` is negative.
        """
        seconds = math.inf if timeout is None else timeout
        check_seconds("timeout", seconds)
        deadline = asyncio.get_running_loop().time() + seconds
        pause = RetryPause(f"claim a job from queue {self.name!r}")
        while True:
            try:
                return await self._claim_before(deadline)
            except Compacted:
                continue
            except TRANSIENT_ERRORS as error:
                if _time_left(deadline) == 0:
                    # Even after an uncertain request, the caller certainly holds no claim.
                    message = f"cannot claim a job from queue {self.name!r}: {error}"
                    raise Unavailable(error.code, message) from error
                await pause.after(error)

    def worker(
        self,
        handler: Callable[[AsyncJob], Awaitable[object]],
        *,
        concurrency: int = 1,
        shutdown_timeout: float = 5.0,
    ) -> AsyncWorker:
        """Create a worker that processes jobs in the background.

        Args:
            handler: A coroutine function that is called with each job. If it returns, the job is
                acknowledged. If it raises, the error is logged and the job is retried. It is
                cancelled if the claim expires.
            concurrency: The maximum number of jobs in progress.
            shutdown_timeout: Seconds for which closing the worker waits for jobs in progress,
                before it cancels their handlers and releases them.

        Returns:
            A worker that starts when it is entered with `async with`.

        Raises:
            Invalid: `concurrency` or `shutdown_timeout` is out of range.
        """
        return AsyncWorker(self._kv, self, handler, concurrency, shutdown_timeout)

    async def _claim_before(self, deadline: float) -> AsyncJob | None:
        while True:
            found = (await self._search()).found
            if found and (job := await self._try_claim(found)):
                return job
            if _time_left(deadline) != 0:
                if job := await self._claim_in_turn(deadline):
                    return job
            # After a lost race, search again even without time left: there may be more jobs.
            elif not found:
                return None

    async def _claim_in_turn(self, deadline: float) -> AsyncJob | None:
        """Wait behind the other idle workers, and then for a job."""
        lock = self._kv.lock(self._keys.workers, ttl=self._ttl)
        if (permit := await lock.acquire(_time_left(deadline))) is None:
            return None
        job = None
        try:
            try:
                job = await self._wait_and_claim(deadline)
            finally:
                await permit.release()
        except asyncio.CancelledError:
            if job is not None:
                await job.release()
            raise
        # During an outage, releasing the lock can take longer than the claim lasts.
        if job is not None and not job.remaining:
            await job.release()
            return None
        return job

    async def _wait_and_claim(self, deadline: float) -> AsyncJob | None:
        while _time_left(deadline) != 0:
            search = await self._search()
            if search.found is None:
                await self._wait_for_change(search.revision, deadline)
            elif job := await self._try_claim(search.found):
                return job
        return None

    async def _wait_for_change(self, revision: int, deadline: float) -> None:
        """Return when a job may have become available since `revision`, or at the deadline."""
        with suppress(Compacted):
            async with self._kv.watch(prefix=self._keys.all, revision=revision + 1) as watch:
                while events := await watch.batch(_time_left(deadline)):
                    if any(self._keys.may_offer_job(event) for event in events):
                        return

    async def _search(self) -> _Search:
        """Find the first job without a claim. The jobs behind its page are never read."""
        token = b""
        while True:
            page = await self._kv.page(
                self._keys.jobs,
                token=token,
                limit=_PAGE_KEYS,
                keys_only=True,
                consistency="linearizable",
            )
            found = await self._first_unclaimed(page)
            if found or not page.token:
                return _Search(found, page.revision)
            token = page.token

    async def _first_unclaimed(self, page: Page) -> JobKeys | None:
        jobs = [JobKeys(self._keys, item.key.removeprefix(self._keys.jobs)) for item in page.items]
        if not jobs:
            return None
        claims = self._kv.list(
            start=jobs[0].claim,
            end=jobs[-1].claim + b"\0",
            revision=page.revision,
            keys_only=True,
            consistency="linearizable",
        )
        claimed = {item.key async for item in claims}
        return next((job for job in jobs if job.claim not in claimed), None)

    async def _try_claim(self, keys: JobKeys) -> AsyncJob | None:
        """Claim a job with a new lease. Return None if the job is taken, or the lease expired."""
        on_lost: list[Callable[[], object]] = []
        lease = self._kv.lease(self._ttl, on_lost=lambda _lease: _call_all(on_lost))
        try:
            await lease
            outcome = await self._kv.txn(
                [If.exists(keys.job), If.absent(keys.claim)],
                [
                    Do.put(keys.claim, self._kv.default_lock_value(), lease=lease),
                    Do.add(keys.attempts),
                    Do.get(keys.job),
                ],
            )
        except (Exception, asyncio.CancelledError) as error:
            # A cancelled or uncertain request may have made the claim, or may still arrive.
            # Revoking its lease undoes the former and prevents the latter.
            await lease.revoke()
            if _is_expiry(error):
                return None
            raise
        if not outcome or not lease.remaining:
            await lease.revoke()
            return None
        _put, count, item = outcome.results
        attempt = keys.earlier_attempts + count
        claim = Claim(keys, lease, outcome.revision, item.value, attempt, on_lost)
        return AsyncJob(self._kv, claim, self._retry_delay)


def _time_left(deadline: float) -> float | None:
    """Return the seconds until a time on the event loop's clock, or None if it is infinite."""
    return None if deadline == math.inf else max(deadline - asyncio.get_running_loop().time(), 0)


def _is_expiry(error: BaseException) -> bool:
    return isinstance(error, LeaseLost) or (
        isinstance(error, Rejected) and error.code is Code.LEASE_NOT_FOUND
    )


def _call_all(callbacks: list[Callable[[], object]]) -> None:
    for callback in callbacks:
        callback()
