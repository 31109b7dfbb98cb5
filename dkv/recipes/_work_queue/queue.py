"""`AsyncWorkQueue`: the methods of producers and workers."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from datetime import datetime
from functools import partial
from typing import overload

from dkv._compat import timers
from dkv.client import AsyncClient, Do, Unavailable
from dkv.recipes._base import TRANSIENT_ERRORS, Key, RetryPause, require_async_client, to_bytes
from dkv.recipes._checks import check_count, check_seconds
from dkv.recipes._work_queue.admin.methods import AsyncQueueAdmin
from dkv.recipes._work_queue.feature_level import explain_level
from dkv.recipes._work_queue.keys import QueueKeys
from dkv.recipes._work_queue.producer import JobId, build_put, find_due_ms, put_plain
from dkv.recipes._work_queue.retry_policy import RetryPolicy, check_delay
from dkv.recipes._work_queue.worker.claim import Claim, QueueContext, release_all
from dkv.recipes._work_queue.worker.clock import QueueClock
from dkv.recipes._work_queue.worker.idle import take_in_turn, time_left
from dkv.recipes._work_queue.worker.job import AsyncJob
from dkv.recipes._work_queue.worker.source import JobSource
from dkv.recipes._work_queue.worker.taker import JobBatch, Taker
from dkv.recipes._work_queue.worker.worker import AsyncWorker


class AsyncWorkQueue(AsyncQueueAdmin):
    """The asynchronous version of `WorkQueue`. Any number of tasks can share one object.

    Args:
        kv: The client.
        name: The queue's name. Its keys are stored under `name/`.
        ttl: Seconds after which a claimed job returns to the queue if its worker dies.
        max_attempts: The number of failures after which a job moves to the dead-letter queue. None
            retries it forever.
        retry_delay: Seconds that a job waits after its first failure. Each further one doubles it.
        max_retry_delay: The delay in seconds at which the doubling stops.
        dead_letter_queue: The name of the dead-letter queue. Default: `name/dead-letters`.

    Raises:
        Invalid: A name is empty, has over 4,000 bytes or contains "/.", the names are equal, or a
            number is out of range.
    """

    def __init__(
        self,
        kv: AsyncClient,
        name: Key,
        *,
        ttl: float = 10.0,
        max_attempts: int | None = 10,
        retry_delay: float = 5.0,
        max_retry_delay: float = 60.0,
        dead_letter_queue: Key | None = None,
    ) -> None:
        require_async_client(kv, self)
        kv.lease(ttl)  # This validates the TTL without a request.
        if max_attempts is not None:
            check_count("max_attempts", max_attempts)
        check_delay("retry_delay", retry_delay)
        check_delay("max_retry_delay", max_retry_delay)
        keys = QueueKeys(name)
        super().__init__(kv, keys, keys.dead_letters(dead_letter_queue))
        self._ttl = ttl
        self._policy = RetryPolicy(
            max_attempts, retry_delay, max_retry_delay, self._dead_letter_keys
        )
        self._pause = RetryPause(kv, f"claim a job from queue {self.name!r}")
        clock = QueueClock(kv, self.name)
        self._source = JobSource(QueueContext(kv, self._keys, ttl, self._policy, clock))
        self._taker = Taker([self._source])
        self._leases = self._taker.create_leases(reuses=False)
        self._keys.check_length()
        if max_attempts is not None:
            self._policy.dead_letter_queue.check_length()

    @property
    def name(self) -> str:
        """The queue's name."""
        return self._keys.name

    @property
    def dead_letters(self) -> AsyncWorkQueue:
        """The queue of jobs that have failed `max_attempts` times. It retries its jobs forever."""
        return self._open_dead_letters(partial(AsyncWorkQueue, self._kv))

    @overload
    async def put(
        self,
        value: Key,
        *,
        delay: float | None = None,
        at: datetime | None = None,
        unique: Key,
        again: bool = False,
        timeout: float | None = None,
    ) -> JobId: ...
    @overload
    async def put(
        self,
        value: Key,
        *,
        delay: float | None = None,
        at: datetime | None = None,
        unique: None = None,
        again: bool = False,
        timeout: float | None = None,
    ) -> str: ...
    async def put(
        self,
        value: Key,
        *,
        delay: float | None = None,
        at: datetime | None = None,
        unique: Key | None = None,
        again: bool = False,
        timeout: float | None = None,
    ) -> str:
        """Add a job to the back of the queue. The client's own retries never add it twice.

        Args:
            value: The job's value. Text is encoded as UTF-8.
            delay: Seconds before the job may run, by this host's clock.
            at: The time from which it may run, with a time zone.
            unique: A name for the job. While a job with this name is waiting, delayed or running,
                nothing is added, and the result is that job's id.
            again: If the job with that name is running, let it run once more afterwards, at once,
                with its own value and a new id.
            timeout: Seconds for which to retry during an outage. Default: the client's timeout.

        Returns:
            The job's id. With `unique`, it is a `JobId`, which tells whether the job was added.

        Raises:
            Invalid: An argument is out of range, or the job is delayed or unique and the cluster is
                below feature level 7.
            Rejected: The job was not added.
            Uncertain: The job may have been added, so calling `put` again may add it twice.
        """
        if delay is None and at is None and unique is None and not again:
            return await put_plain(self._kv, self._keys, to_bytes(value), timeout)
        operation = self.put_operation(value, delay=delay, at=at, unique=unique, again=again)
        with explain_level(f"add a delayed or unique job to queue {self.name!r}"):
            outcome = await self._kv.txn(then=[operation], timeout=timeout)
        job_id: str = outcome.results[0]
        return job_id

    def put_operation(
        self,
        value: Key,
        *,
        delay: float | None = None,
        at: datetime | None = None,
        unique: Key | None = None,
        again: bool = False,
    ) -> Do:
        """Build an operation that adds a job atomically with other writes.

        Args:
            value: The job's value. Text is encoded as UTF-8.
            delay: As for `put`. It counts from this call.
            at: As for `put`.
            unique: As for `put`. A duplicate does not fail the transaction.
            again: As for `put`. One transaction can have only one such put of each name.

        Returns:
            An operation for `AsyncClient.txn` or `AsyncJob.ack`. Its result is the job's id.

        Raises:
            Invalid: An argument is out of range.
        """
        due_ms = find_due_ms(self._kv, delay, at)
        return build_put(self._kv, self._keys, to_bytes(value), due_ms, unique, again)

    async def count(self) -> int:
        """Count the jobs that have not been acknowledged.

        Returns:
            The number of waiting, claimed and delayed jobs, without dead letters.
        """
        counts = [Do.list(lane, count_only=True) for lane in self._keys.lanes]
        return sum(page.count for page in (await self._kv.txn(then=counts)).results)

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
            Invalid: `timeout` is negative, or the cluster is below feature level 7.
        """
        seconds = math.inf if timeout is None else timeout
        check_seconds("timeout", seconds)
        deadline = timers.now() + seconds
        while claim := await self._reserve(deadline):
            if await claim.start_attempt():
                return AsyncJob(self._kv, claim)
        return None

    def worker(
        self,
        handler: Callable[[AsyncJob], Awaitable[object]],
        *,
        concurrency: int = 1,
        shutdown_timeout: float | None = None,
    ) -> AsyncWorker:
        """Create a worker that processes jobs in the background.

        Args:
            handler: A coroutine function that is called with each job. If it returns, the job is
                acknowledged. If it raises, the error is logged and the job is retried. It is
                cancelled if the claim expires, or an operator cancels the job.
            concurrency: The maximum number of jobs in progress. A job that was `interrupted` twice
                in a row runs alone at first, in case it crashes the process.
            shutdown_timeout: Seconds for which closing the worker waits for jobs in progress,
                before it cancels their handlers and releases them. Default: no limit.

        Returns:
            A worker that starts when it is entered with `async with`.

        Raises:
            Invalid: `concurrency` or `shutdown_timeout` is out of range.
        """
        return AsyncWorker(
            [self], handler, concurrency=concurrency, shutdown_timeout=shutdown_timeout
        )

    def _open_dead_letters[QueueT](self, open_queue: Callable[..., QueueT]) -> QueueT:
        return open_queue(
            self._policy.dead_letter_queue.name,
            ttl=self._ttl,
            max_attempts=None,
            retry_delay=self._policy.retry_delay,
            max_retry_delay=self._policy.max_retry_delay,
        )

    async def _reserve(self, deadline: float) -> Claim | None:
        """Claim a job, or none at the deadline. It is up to the caller to start the attempt."""
        claims: list[Claim] = []

        async def take() -> JobBatch:
            batch = await self._taker.take(self._leases, 1)
            claims.extend(batch.claims)
            self._pause.record_success()
            return batch

        while True:
            try:
                await take()
                while not claims and time_left(deadline) != 0:
                    await take_in_turn(self._source, take, lambda: not claims, deadline)
                    if not claims and time_left(deadline) == 0:
                        await take()  # The lock's holder may be dead.
            except TRANSIENT_ERRORS as error:
                if time_left(deadline) == 0:
                    # Even after an uncertain request, the caller certainly holds no claim.
                    message = f"cannot claim a job from queue {self.name!r}: {error}"
                    raise Unavailable(error.code, message) from error
                await self._pause.after(error)
            except asyncio.CancelledError:
                await release_all(self._kv, claims)
                raise
            else:
                return claims[0] if claims else None
