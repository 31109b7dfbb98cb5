"""The work queue for `Client`."""

from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import overload

from dkv.client import Client, Do
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import Key
from dkv.recipes._blocking import (
    get_background,
    undo_on_interrupt,
)
from dkv.recipes._work_queue.admin.blocking import QueueAdmin
from dkv.recipes._work_queue.producer import JobId
from dkv.recipes._work_queue.queue import AsyncWorkQueue
from dkv.recipes._work_queue.worker.job import AsyncJob
from dkv.recipes._work_queue.worker.threads import Job, Worker


class WorkQueue(QueueAdmin):
    """A FIFO queue that delivers each job at least once. Any number of threads can share it.

    Example::

        queue = WorkQueue(kv, "emails")
        queue.put("ada@example.com")

        with queue.claim() as job:
            send_email(job.text)

    **Order.** Jobs are claimed in the order in which they were added, and delayed jobs in that of
    their due times. While there are both waiting and due jobs, the two kinds take turns. A new
    queue object begins with the due ones. A retry without a delay moves to the back.

    **Clocks.** Due times follow the clocks of producers and workers. A worker whose clock is over a
    minute ahead of the leader's takes no delayed jobs, and logs that. If the two clocks are that
    far apart, a retry's delay counts from the earlier one.

    **Size.** A job can be as large as any value, but must reach its worker well within the `ttl`. A
    retry writes the job again, so let larger jobs finish before you lower the limit on values.

    **Permissions.** Producers and workers need write access to `name/`. For a `put` without
    options, `name/.jobs/` is enough. A worker that may not write to its dead-letter queue logs an
    error, and tries the move again after each retry delay, without running the job again.

    **A custom dead-letter queue** is recorded under `name/.dead-letters/` when a worker starts, or
    when a `claim` makes its first letter. The methods of operators find it until that key is
    deleted. Several queues can share one; `JobReport` says which letters then count as whose.

    **At the storage quota**, workers may add a tenth to the live data, in which a job counts for at
    least 552 bytes. In a custom dead-letter queue, a letter takes up to 35 bytes more than its job,
    plus the bytes by which that queue's name is longer. So a whole backlog can fail if the name is
    the default one or at most 20 bytes longer, unless locks or other queues have used the space.
    With a longer name, each ten bytes of a job's value make up for one more byte, and about 128 KiB
    of growth always fit. Once the space is used up, workers get no more jobs, and locks may be
    refused too. No job is lost. Work continues when you delete dead letters or other keys, or raise
    the quota.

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
        kv: Client,
        name: Key,
        *,
        ttl: float = 10.0,
        max_attempts: int | None = 10,
        retry_delay: float = 5.0,
        max_retry_delay: float = 60.0,
        dead_letter_queue: Key | None = None,
    ) -> None:
        self._background = get_background(kv, self)
        self._kv = kv
        self._inner: AsyncWorkQueue = AsyncWorkQueue(
            self._background.kv,
            name,
            ttl=ttl,
            max_attempts=max_attempts,
            retry_delay=retry_delay,
            max_retry_delay=max_retry_delay,
            dead_letter_queue=dead_letter_queue,
        )

    @property
    def name(self) -> str:
        """The queue's name."""
        return self._inner.name

    @property
    def dead_letters(self) -> WorkQueue:
        """The queue of jobs that have failed `max_attempts` times.

        It is an ordinary queue, which a worker can process. It retries its jobs forever.
        """
        return self._inner._open_dead_letters(partial(WorkQueue, self._kv))

    @overload
    def put(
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
    def put(
        self,
        value: Key,
        *,
        delay: float | None = None,
        at: datetime | None = None,
        unique: None = None,
        again: bool = False,
        timeout: float | None = None,
    ) -> str: ...
    def put(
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
        put = partial(
            self._inner.put, value, delay=delay, at=at, unique=unique, again=again, timeout=timeout
        )
        return self._background.run(put)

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
            An operation for `Client.txn` or `Job.ack`. Its result is the job's id.

        Raises:
            Invalid: An argument is out of range.
        """
        return self._inner.put_operation(value, delay=delay, at=at, unique=unique, again=again)

    def count(self) -> int:
        """Count the jobs that have not been acknowledged.

        Returns:
            The number of waiting, claimed and delayed jobs, without dead letters.
        """
        return self._background.run(self._inner.count)

    @overload
    def claim(self, timeout: None = None) -> Job: ...
    @overload
    def claim(self, timeout: float) -> Job | None: ...
    def claim(self, timeout: float | None = None) -> Job | None:
        """Wait for the oldest available job, and claim it. This keeps waiting during an outage.

        The claim is renewed until it is ended, so use the job in `with`.

        Args:
            timeout: Seconds to wait for a job. None waits forever, and 0 does not wait. A request
                that is in flight at the timeout is completed.

        Returns:
            The job, or None if the timeout expired.

        Raises:
            Unavailable: The timeout expired while requests were failing.
            Invalid: `timeout` is negative, or the cluster is below feature level 7.
        """
        claimed: AsyncJob | None = None

        async def claim() -> Job | None:
            nonlocal claimed
            claimed = await self._inner.claim(timeout)
            return Job(self._background, claimed) if claimed else None

        async def release() -> None:
            if claimed:
                await claimed.release()

        with undo_on_interrupt(self._background, release):
            return self._background.run(claim)

    def worker(
        self,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        shutdown_timeout: float | None = None,
    ) -> Worker:
        """Create a worker that processes jobs in the background.

        Args:
            handler: Called with each job, on a separate thread. If it returns, the job is
                acknowledged. If it raises, the error is logged and the job is retried. It should
                stop when `job.lost` is set.
            concurrency: The maximum number of jobs in progress. A job that was `interrupted` twice
                in a row runs alone at first, in case it crashes the process.
            shutdown_timeout: Seconds for which closing the worker waits for jobs in progress,
                before it ends them, as a second `close` does. Default: no limit.

        Returns:
            A worker that starts when it is entered with `with`.

        Raises:
            Invalid: `concurrency` or `shutdown_timeout` is out of range.
        """
        return Worker([self], handler, concurrency=concurrency, shutdown_timeout=shutdown_timeout)

    def unwrap(self) -> tuple[BackgroundRunner, AsyncWorkQueue]:
        """Return what a `Worker` runs on.

        :meta private:
        """
        return self._background, self._inner
