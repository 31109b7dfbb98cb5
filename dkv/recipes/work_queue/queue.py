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
from functools import partial
from typing import NamedTuple, TypeVar, overload

from dkv.client import AsyncClient, Compacted, Do, Page, Unavailable
from dkv.recipes.base import TRANSIENT_ERRORS, Key, RetryPause, require_async_client, to_bytes
from dkv.recipes.work_queue.claim import Claim
from dkv.recipes.work_queue.job import AsyncJob
from dkv.recipes.work_queue.keys import JobKeys, QueueKeys
from dkv.recipes.work_queue.retry_policy import RetryPolicy, check_count, check_delay, check_seconds
from dkv.recipes.work_queue.worker import AsyncWorker, JobSource

_QueueT = TypeVar("_QueueT")

_FIRST_PAGE_KEYS = 64
_LATER_PAGE_KEYS = 512  # A search that needs a second page may have many delayed jobs to skip.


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
        deadline = asyncio.get_running_loop().time() + seconds
        while claim := await self._reserve(deadline):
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
            concurrency: The maximum number of jobs in progress. A job that was `interrupted` runs
                alone at first, in case it crashes the process.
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

    async def _reserve(self, deadline: float = math.inf) -> Claim | None:
        """Claim a job, but leave it to the caller to start the attempt."""
        while True:
            try:
                claim = await self._claim_before(deadline)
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
                return claim

    async def _claim_before(self, deadline: float) -> Claim | None:
        while True:
            found = (await self._search()).found
            if found and (claim := await self._try_claim(found)):
                return claim
            if _time_left(deadline) != 0:
                if claim := await self._claim_in_turn(deadline):
                    return claim
            # After a lost race, search again even without time left: there may be more jobs.
            elif not found:
                return None

    async def _claim_in_turn(self, deadline: float) -> Claim | None:
        """Wait behind the other idle workers, and then for a job."""
        lock = self._kv.lock(self._keys.workers, ttl=self._ttl)
        if (permit := await lock.acquire(_time_left(deadline))) is None:
            return None
        claim = None
        try:
            try:
                claim = await self._wait_and_claim(deadline)
            finally:
                await permit.release()
        except asyncio.CancelledError:
            if claim is not None:
                await claim.release()
            raise
        return claim

    async def _wait_and_claim(self, deadline: float) -> Claim | None:
        while _time_left(deadline) != 0:
            search = await self._search()
            if search.found is None:
                await self._wait_for_change(search.revision, deadline)
            elif claim := await self._try_claim(search.found):
                return claim
        return None

    async def _wait_for_change(self, revision: int, deadline: float) -> None:
        """Return when a job may have become available since `revision`, or at the deadline."""
        with suppress(Compacted):
            async with self._kv.watch(prefix=self._keys.all, revision=revision + 1) as watch:
                self._pause.record_success()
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
                limit=_LATER_PAGE_KEYS if token else _FIRST_PAGE_KEYS,
                keys_only=True,
                consistency="linearizable",
            )
            found = await self._first_unclaimed(page)
            if found or not page.token:
                return _Search(found, page.store_revision)
            token = page.token

    async def _first_unclaimed(self, page: Page) -> JobKeys | None:
        jobs = [JobKeys(self._keys, item.key.removeprefix(self._keys.jobs)) for item in page.items]
        if not jobs:
            return None
        claims = self._kv.list(
            start=jobs[0].claim,
            end=jobs[-1].claim + b"\0",
            revision=page.store_revision,
            keys_only=True,
            consistency="linearizable",
        )
        claimed = {item.key async for item in claims if item.lease}
        return next((job for job in jobs if job.claim not in claimed), None)

    async def _try_claim(self, keys: JobKeys) -> Claim | None:
        """Claim a job. Return None if it is taken, or has no attempts left."""
        claim = Claim(self._kv, keys, self._ttl, self._policy)
        if not await claim.acquire():
            return None
        if self._policy.is_exhausted(claim.failures):
            await claim.move_to_dead_letters(claim.failures)
            return None
        return claim


def _time_left(deadline: float) -> float | None:
    """Return the seconds until a time on the event loop's clock, or None if it is infinite."""
    return None if deadline == math.inf else max(deadline - asyncio.get_running_loop().time(), 0)
