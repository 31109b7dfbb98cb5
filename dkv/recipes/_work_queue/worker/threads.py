"""Jobs and workers for `Client`, whose handlers run on threads."""

import asyncio
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Protocol, Self

from dkv._compat import timers
from dkv.client import Code, Do, Invalid
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import LoggedFailure, logger
from dkv.recipes._blocking import (
    BackgroundRecipe,
    ThreadRetry,
    ThreadStarter,
    calling_recipe,
    require_plain_function,
    undo_on_interrupt,
)
from dkv.recipes._checks import check_has_run
from dkv.recipes._work_queue.worker.claim import Claim
from dkv.recipes._work_queue.worker.claim_lease import BRIEF_WAIT_S
from dkv.recipes._work_queue.worker.job import AsyncJob, BaseJob
from dkv.recipes._work_queue.worker.taker import MAX_QUEUES
from dkv.recipes._work_queue.worker.worker import AsyncWorker


class Job(BaseJob):
    """A claimed job, returned by `WorkQueue.claim`.

    Use it in a `with` block. Unless the block has already ended the claim, leaving it calls `ack`.
    After an `Exception`, or a failed `ack` or `retry`, it calls `retry` instead. After Ctrl-C, a
    cancellation, `GeneratorExit` or `sys.exit()`, it calls `release`, also if they arrive in an
    exception group. An exit with a code other than 0 or None counts as an interruption, as if the
    process had died. So does any other `BaseException`, such as `gevent.Timeout`. The error always
    propagates.

    `ack` takes 127 operations with the cluster's default limits, or 126 for a unique job.

    Attributes:
        lost: A `threading.Event` that is set if the claim expires, if the job is cancelled, or if a
            closing `Worker` ends it.
    """

    def __init__(self, background: BackgroundRunner, inner: AsyncJob) -> None:
        self._background = background
        self._inner = inner
        super().__init__(self._inner._claim)
        self.lost: threading.Event = background.create_event(set_on_fork=True)
        self._claim.observe_loss(self.lost.set)

    def ack(self, *operations: Do) -> None:
        """Acknowledge the job, which removes it from the queue. A second call does nothing.

        During an outage, this retries for as long as the claim lasts.

        Args:
            *operations: Writes to commit in the same transaction. However often the job is
                delivered, only one acknowledgement's operations are applied.

        Raises:
            LeaseLost: The claim has expired or was released. Nothing was applied.
            Uncertain: The outage outlasted the claim, or the history that shows the outcome.
                Either everything was applied, or the job will be delivered again. To find out
                which, call `ack` again. It repeats this call's operations, whatever its arguments,
                and raises `Uncertain` for as long as it cannot tell.
            Rejected: The cluster rejected one of `operations`. The job is still claimed. Unless
                another `ack` succeeds, it is retried when the block ends.
        """
        self._background.run(self._inner.ack, *operations)

    def retry(self, delay: float | None = None) -> None:
        """Count this attempt as failed, and let the job wait for its next one.

        After `max_attempts` failures, the job moves to the dead-letter queue instead. This does
        nothing if the claim has ended. If the move is rejected, the job stays claimed for the
        delay. During an outage, this retries for as long as the claim lasts. After that, the job
        may run again without this failure having counted.

        Args:
            delay: Seconds before the job can be claimed again. Default: the queue's exponential
                backoff.

        Raises:
            Invalid: `delay` is out of range.
        """
        self._background.run(self._inner.retry, delay)

    def fail(self, error: BaseException | None = None) -> None:
        """Move the job to the dead-letter queue, whatever attempts it has left.

        Otherwise, this is like `retry`. If the move is rejected, it is repeated later, and the job
        does not run again meanwhile.

        Args:
            error: The cause. Its type and location are recorded, but not its message.
        """
        self._background.run(self._inner.fail, error)

    def release(self) -> None:
        """Return the job to its place without using an attempt, unless the claim has ended.

        If the caller is interrupted or the cluster is unreachable, the release continues in the
        background. It raises no request errors.
        """
        self._background.run_cleanup(self._inner.release)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, error: BaseException | None, trace: object) -> None:
        leave = partial(self._inner.__aexit__, error_type, error, trace)
        if error is not None:
            self._background.run_cleanup(leave)
            return
        with undo_on_interrupt(self._background, self._inner.release):
            self._background.run(leave)


class _BlockingQueue(Protocol):
    """A `WorkQueue`, whose module imports this one."""

    def unwrap(self) -> tuple[BackgroundRunner, Any]: ...


class Worker(BackgroundRecipe[AsyncWorker]):
    """Processes the jobs of some queues in the background.

    It starts when it is entered with `with`. For one queue, `WorkQueue.worker` is shorter.

    Each handler runs in its job's `with` block, which `Job` describes. But a worker retries the job
    after any error of the handler, including `sys.exit` with any code.

    **Attempts.** A release, a shutdown, an outage of the cluster or a shortage of threads uses no
    attempt. Nor does a job's first or second interruption, as when its worker dies. After two in a
    row, the job runs alone: its worker first finishes its other jobs, and claims no more meanwhile.
    Workers that share a client take turns with such jobs. From then on, each interruption is a
    failure. A job that always crashes its process thus runs `max_attempts` + 2 times, and the jobs
    that it has interrupted lose no attempt.

    Handlers may wait for each other, so such a job starts after one minute anyway, and after two,
    the worker claims jobs again. A slower job can therefore lose an attempt to another job's crash,
    but each such crash doubles both times. `WorkQueue.claim` does not know what else the process
    runs, so a program that claims concurrent jobs itself should check `Job.interrupted`.

    **Writes.** A worker acknowledges its finished jobs and takes their successors in one write. A
    handler that calls `ack` itself adds a write. Idle workers do not poll. Only one of them watches
    the queue, and if that one dies, new jobs can wait for up to a TTL.

    Args:
        queues: One to eight `WorkQueue` objects of one client and `ttl`. Each free slot gets a job
            from the first that has one.
        handler: As for `WorkQueue.worker`.
        concurrency: The maximum number of jobs in progress, from all queues together.
        shutdown_timeout: As for `WorkQueue.worker`.

    Raises:
        Invalid: An argument is out of range, or the queues do not fit together.
    """

    def __init__(
        self,
        queues: Iterable[_BlockingQueue],
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        shutdown_timeout: float | None = None,
    ) -> None:
        pairs = [_unwrap(queue) for queue in queues]
        if not pairs:
            raise Invalid(Code.BAD_REQUEST, f"a worker serves 1 to {MAX_QUEUES} queues, not 0")
        background = pairs[0][0]
        inner = [queue for _background, queue in pairs]
        super().__init__(
            background, ThreadWorker(background, inner, handler, concurrency, shutdown_timeout)
        )

    def close(self) -> None:
        """Claim no more jobs, and wait until those in progress have finished.

        A second call ends them, and so does interrupting this one: it sets their `lost` events, and
        waits for half a second more. Each job is released once its handler has returned. If the
        client is closed before that, its claim expires, and the job counts as interrupted.

        A call from a handler neither waits nor ends anything.

        Workers in one `with` statement close in turn, so one keeps claiming while another waits.
        """
        super().close()


class ThreadWorker(AsyncWorker):
    """A worker whose handlers run on threads."""

    def __init__(
        self,
        background: BackgroundRunner,
        queues: Sequence[Any],
        handler: Callable[[Any], Any],
        concurrency: int,
        shutdown_timeout: float | None,
    ) -> None:
        require_plain_function(handler)
        super().__init__(
            queues, handler, concurrency=concurrency, shutdown_timeout=shutdown_timeout
        )
        self._background = background
        self._function: Callable[[Job], object] = handler
        self._threads = ThreadStarter(background)
        self._thread_retry = ThreadRetry(background.kv, self._description)

    async def _handle(self, job: AsyncJob, claim: Claim) -> None:
        blocking_job = Job(self._background, job)
        function = partial(self._call_function, blocking_job)

        def log(error: Exception) -> None:
            if not claim.is_cancelled:  # Raising is a way to stop, and then no failure.
                self._log_failure(job, claim, error)

        while (call := self._thread_retry.attempt(self._threads.start, function, log)) is None:
            await self._thread_retry.pause()
            if self._is_closed or not claim.remaining:
                await claim.release()
                return
        try:
            # A thread cannot be cancelled. Even after it has lost its claim, it must count towards
            # `concurrency` until it returns.
            await asyncio.wait([call])
        except asyncio.CancelledError:
            blocking_job.lost.set()
            await self._hold_claim(claim, call)
            raise
        if (type_name := call.result()) is not None:
            raise LoggedFailure(type_name)

    async def _hold_claim(self, claim: Claim, call: asyncio.Future[str | None]) -> None:
        """Keep a job from other workers while its thread, which was told to stop, still runs."""
        try:
            await timers.wait([call], timeout=BRIEF_WAIT_S)
            if not call.done() and claim.remaining:
                logger.warning(
                    "%s stays claimed until its handler returns or the client is closed",
                    claim.keys.description,
                )
                self._detach_job()
                await asyncio.wait([call])
        finally:
            if call.cancel():
                claim.abandon()

    def _call_function(self, job: Job) -> None:
        calling_recipe.set(self)
        check_has_run(self._function, self._function(job))


def _unwrap(queue: _BlockingQueue) -> tuple[BackgroundRunner, Any]:
    if not hasattr(queue, "unwrap"):
        raise TypeError(f"`queues` must have WorkQueue objects, not {type(queue).__name__}")
    return queue.unwrap()
