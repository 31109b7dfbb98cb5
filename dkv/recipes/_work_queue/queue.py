"""`AsyncWorkQueue`: adds jobs, and claims the oldest available ones.

A worker that finds no job waits for a lock. Only the lock's holder watches the queue, so a new job
does not wake every idle worker (the herd effect; Hunt et al., "ZooKeeper", §2.4). The lock only
saves work: it is the claim's transaction that gives each job to one worker at a time.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar, overload

from dkv import _timers
from dkv.client import AsyncClient, Compacted, Do, Unavailable
from dkv.recipes._base import (
    TRANSIENT_ERRORS,
    Key,
    RetryPause,
    check_count,
    check_seconds,
    require_async_client,
    to_bytes,
)
from dkv.recipes._work_queue.claim import Claim, release_all
from dkv.recipes._work_queue.claimer import Claimer, FreeSlots
from dkv.recipes._work_queue.job import AsyncJob
from dkv.recipes._work_queue.keys import QueueKeys
from dkv.recipes._work_queue.retry_policy import RetryPolicy, check_delay
from dkv.recipes._work_queue.worker import AsyncWorker, JobSource

_QueueT = TypeVar("_QueueT")


class AsyncWorkQueue:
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
        check_delay(kv, "retry_delay", retry_delay)
        check_delay(kv, "max_retry_delay", max_retry_delay)
        self._kv = kv
        self._keys = QueueKeys(name)
        self._ttl = ttl
        self._policy = RetryPolicy(
            max_attempts, retry_delay, max_retry_delay, self._keys.dead_letters(dead_letter_queue)
        )
        self._pause = RetryPause(kv, f"claim a job from queue {self.name!r}")
        self._claimer = Claimer(kv, self._keys, ttl, self._policy)
        self._keys.check_length()
        if max_attempts is not None:
            self._policy.dead_letter_queue.check_length()

    @property
    def name(self) -> str:
        """The queue's name."""
        return self._keys.name

    @property
    def dead_letters(self) -> "AsyncWorkQueue":
        """The queue of jobs that have failed `max_attempts` times. It retries its jobs forever."""
        return self._open_dead_letters(partial(AsyncWorkQueue, self._kv))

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
        suffix = self._random_suffix()
        outcome = await self._kv.txn(then=[self._build_put(value, suffix)], timeout=timeout)
        # This is the sequence number of a revision's first change (docs/protocol.md).
        return f"{outcome.store_revision:016x}-000{suffix}"

    def put_operation(self, value: Key) -> Do:
        """Build an operation that adds a job atomically with other writes.

        Args:
            value: The job's value. Text is encoded as UTF-8.

        Returns:
            An operation for `AsyncClient.txn` or `AsyncJob.ack`.
        """
        return self._build_put(value, self._random_suffix())

    async def count(self) -> int:
        """Count the jobs that have not been acknowledged.

        Returns:
            The number of waiting, claimed and delayed jobs, without dead letters.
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
        deadline = _timers.now() + seconds
        while claims := await self._reserve(lambda: 1, deadline):
            (claim,) = claims
            if await claim.start_attempt():
                return AsyncJob(self._kv, claim)
        return None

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
            concurrency: The maximum number of jobs in progress. A job that was `interrupted` twice
                in a row runs alone at first, in case it crashes the process.
            shutdown_timeout: Seconds for which closing the worker waits for jobs in progress,
                before it cancels their handlers and releases them.

        Returns:
            A worker that starts when it is entered with `async with`.

        Raises:
            Invalid: `concurrency` or `shutdown_timeout` is out of range.
        """
        return AsyncWorker(self._kv, self._as_source(), handler, concurrency, shutdown_timeout)

    def _open_dead_letters(self, open_queue: Callable[..., _QueueT]) -> _QueueT:
        return open_queue(
            self._policy.dead_letter_queue.name,
            ttl=self._ttl,
            max_attempts=None,
            retry_delay=self._policy.retry_delay,
            max_retry_delay=self._policy.max_retry_delay,
        )

    def _as_source(self) -> JobSource:
        return JobSource(self.name, self.count, self._reserve, self._pause)

    def _build_put(self, value: Key, suffix: str) -> Do:
        return Do.put(self._keys.jobs, to_bytes(value), sequential=True, suffix=suffix)

    def _random_suffix(self) -> str:
        # Lease ids come from the client's random generator, which simulations can seed.
        return f"-{self._kv.lease().id % 2**48:012x}"

    async def _reserve(self, free_slots: FreeSlots, deadline: float = math.inf) -> list[Claim]:
        """Claim jobs, or none at the deadline. It is up to the caller to start their attempts."""
        while True:
            try:
                claims = await self._claim_before(free_slots, deadline)
            except Compacted as error:
                self._pause.record_failure(error)
            except TRANSIENT_ERRORS as error:
                if _time_left(deadline) == 0:
                    # Even after an uncertain request, the caller certainly holds no claim.
                    message = f"cannot claim a job from queue {self.name!r}: {error}"
                    raise Unavailable(error.code, message) from error
                await self._pause.after(error)
            else:
                self._pause.record_success()
                return claims

    async def _claim_before(self, free_slots: FreeSlots, deadline: float) -> list[Claim]:
        while True:
            claims, _revision = await self._claimer.claim_available(free_slots)
            if claims or _time_left(deadline) == 0:
                return claims
            if claims := await self._claim_in_turn(free_slots, deadline):
                return claims

    async def _claim_in_turn(self, free_slots: FreeSlots, deadline: float) -> list[Claim]:
        """Wait behind the other idle workers, and then for a job."""
        lock = self._kv.lock(self._keys.workers, ttl=self._ttl)
        if (permit := await lock.acquire(_time_left(deadline))) is None:
            return []
        claims = []
        try:
            try:
                claims = await self._wait_and_claim(free_slots, deadline)
            finally:
                await permit.release()
        except asyncio.CancelledError:
            await release_all(self._kv, claims)
            raise
        return claims

    async def _wait_and_claim(self, free_slots: FreeSlots, deadline: float) -> list[Claim]:
        while _time_left(deadline) != 0:
            claims, revision = await self._claimer.claim_available(free_slots)
            if claims:
                return claims
            await self._wait_for_change(revision, deadline)
        return []

    async def _wait_for_change(self, revision: int, deadline: float) -> None:
        """Return when a job may have become available since `revision`, or at the deadline."""
        with suppress(Compacted):
            async with self._kv.watch(prefix=self._keys.all, revision=revision + 1) as watch:
                self._pause.record_success()
                while events := await watch.batch(_time_left(deadline)):
                    if any(self._keys.may_offer_job(event) for event in events):
                        return


def _time_left(deadline: float) -> float | None:
    """Return the seconds until a time from `_timers.now`, or None if it is infinite."""
    return None if deadline == math.inf else max(deadline - _timers.now(), 0)
