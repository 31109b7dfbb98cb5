"""`AsyncWorker`: claims jobs, and runs a handler for each in its own task.

If a process dies, any of its jobs may be the cause. Usually none is, so they run again like any
others. A job that is interrupted twice in a row is a suspect. It runs alone, and only a further
interruption counts as its failure.

Handlers may wait for each other's jobs, so this isolation has a timeout. A crash after the timeout
still counts, or a slow job could crash workers forever. It also doubles the timeout, so that slow
jobs are eventually separated too.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import AsyncExitStack
from contextvars import copy_context
from typing import Any, Protocol
from weakref import WeakValueDictionary

from dkv import lowlevel
from dkv._compat import timers
from dkv._compat.failures import is_failure
from dkv.client import Code, Denied, DkvError, Do, Rejected
from dkv.recipes._base import TRANSIENT_ERRORS, LoggedFailure, RetryPause, invoke, logger
from dkv.recipes._checks import check_count, check_has_run, to_exc_info
from dkv.recipes._draining import AsyncDrainingRecipe
from dkv.recipes._work_queue.dead_letters import register_queue
from dkv.recipes._work_queue.feature_level import explain_level, require_level
from dkv.recipes._work_queue.reason import describe_failure
from dkv.recipes._work_queue.worker.claim import Claim
from dkv.recipes._work_queue.worker.claim_lease import BRIEF_WAIT_S
from dkv.recipes._work_queue.worker.exchange import JobExchange
from dkv.recipes._work_queue.worker.idle import take_in_turns
from dkv.recipes._work_queue.worker.job import AsyncJob, is_tracked_call
from dkv.recipes._work_queue.worker.presence import stay_present
from dkv.recipes._work_queue.worker.source import JobSource
from dkv.recipes._work_queue.worker.taker import JobBatch, Taker

# Unlike a call of `claim`, a worker also outlasts these, which only an operator can cure.
_CURABLE_CODES = (Code.LEASE_LIMIT_EXCEEDED, Code.UNSUPPORTED)
_ISOLATION_TIMEOUT_S = 60.0
_MAX_ISOLATION_DOUBLINGS = 10
# The workers of an event loop die together, so they take turns with their suspects.
_isolation_locks: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = (
    WeakValueDictionary()
)


class _Queue(Protocol):
    """An `AsyncWorkQueue`, whose module imports this one."""

    _source: JobSource


class AsyncWorker(AsyncDrainingRecipe):
    """The asynchronous version of `Worker`. It starts when it is entered with `async with`.

    A handler is cancelled if its claim is lost, or if a closing worker ends it. Its job is then
    released, even if it catches the cancellation, unless it calls `ack` itself. That does not stop
    a thread of `asyncio.to_thread`, which can overlap the next attempt.

    If a handler calls `sys.exit`, with any code, its job is interrupted, and the event loop stops.

    Args:
        queues: One to eight `AsyncWorkQueue` objects of one client and `ttl`. Each free slot gets a
            job from the first that has one.
        handler: As for `AsyncWorkQueue.worker`.
        concurrency: The maximum number of jobs in progress, from all queues together.
        shutdown_timeout: As for `AsyncWorkQueue.worker`.

    Raises:
        Invalid: An argument is out of range, or the queues do not fit together.
    """

    def __init__(
        self,
        queues: Iterable[_Queue],
        handler: Callable[[AsyncJob], Awaitable[object]],
        *,
        concurrency: int = 1,
        shutdown_timeout: float | None = None,
    ) -> None:
        taker = Taker([_find_source(queue) for queue in queues])
        description = f"worker of {taker.description}"
        super().__init__(taker.kv, description, shutdown_timeout=shutdown_timeout)
        if not callable(handler):
            raise TypeError("`handler` is not callable; pass a function that takes a job")
        check_count("concurrency", concurrency)
        self._taker = taker
        self._handler = handler
        self._concurrency = concurrency
        self._jobs: dict[asyncio.Task[None], Claim] = {}
        self._has_free_slot = asyncio.Event()
        self._has_lost_slots = asyncio.Event()
        self._slots: set[Claim] = set()

    def _reset(self) -> None:
        """Set up one run. A forked child must not wait for the jobs of its parent."""
        self._variables = copy_context()
        self._leases = self._taker.create_leases(reuses=True)
        self._exchange = JobExchange(
            self._taker,
            self._leases,
            lambda: self._concurrency,
            self._count_successors,
            self._replace_jobs,
        )
        self._jobs = {}
        # The jobs that occupy a slot. An acknowledged job's task may still have to finish.
        self._slots = set()
        self._releases: set[asyncio.Task[None]] = set()
        self._has_free_slot = asyncio.Event()
        # Ends a wait for jobs if the free slots are gone, although it has taken none for them.
        self._has_lost_slots = asyncio.Event()
        # Whether the queue had no job for the slot that has become free last.
        self._is_drained = False
        self._is_stopping = False
        self._suspect: Claim | None = None

    async def _run(self) -> None:
        self._reset()
        for source in self._taker.sources:
            kv, keys, _ttl, policy, _clock = source.context
            if not self._is_ready:
                # Let `start` fail if the cluster is down or too old, or a queue is forbidden.
                with explain_level(f"start the {self._description}"):
                    await kv.txn([require_level(keys.jobs)], [Do.list(keys.jobs, count_only=True)])
            if policy.max_attempts is not None:
                await register_queue(kv, keys, policy.dead_letter_queue)
        self._set_ready()
        self._pause = RetryPause(self._kv, f"claim a job from {self._taker.description}")
        async with AsyncExitStack() as stack:
            if len(sources := self._taker.sources) > 1:
                await stack.enter_async_context(self._child_task(stay_present(sources)))
            await self._claim_jobs()

    async def _claim_jobs(self) -> None:
        try:
            while True:
                while not self._count_free_slots():
                    self._has_free_slot.clear()
                    await self._has_free_slot.wait()
                await self._fill_slots()
        finally:
            self._is_stopping = True
            await self._finish_jobs()

    def _is_waiting_for_caller(self) -> bool:
        return self._find_calling_work() in self._jobs

    def _is_claiming(self) -> bool:
        return not self._is_stopping and not self._suspect

    def _count_free_slots(self) -> int:
        return max(self._concurrency - len(self._slots), 0) if self._is_claiming() else 0

    def _count_successors(self, finished: int) -> int:
        excess = max(len(self._slots) - self._concurrency, 0)
        return max(finished - excess, 0) if self._is_claiming() else 0

    def _set_concurrency(self, concurrency: int) -> None:
        """Change the number of slots. Jobs in progress go on, even if they are too many."""
        self._concurrency = concurrency
        self._is_drained = False
        self._has_free_slot.set()
        if concurrency <= len(self._slots):
            self._has_lost_slots.set()

    async def _fill_slots(self) -> None:
        try:
            if self._is_drained:
                self._has_lost_slots.clear()
                await take_in_turns(
                    self._taker, self._take, self._count_free_slots, self._has_lost_slots
                )
            else:
                await self._take()
        except (*TRANSIENT_ERRORS, Rejected) as error:
            if (
                not isinstance(error, (*TRANSIENT_ERRORS, Denied))
                and error.code not in _CURABLE_CODES
            ):
                raise
            self._is_drained = False
            await self._pause.after(error)

    async def _take(self) -> JobBatch:
        batch = await self._taker.take(self._leases, self._count_free_slots())
        self._pause.record_success()
        self._replace_jobs([], batch)
        return batch

    def _replace_jobs(self, finished: list[Claim], batch: JobBatch | None) -> None:
        self._slots.difference_update(finished)
        self._is_drained = batch is not None and not batch.has_more
        for claim in batch.claims if batch else ():
            if self._count_free_slots():
                self._start_job(claim)
            else:
                self._release(claim)
        if self._count_free_slots():
            self._has_free_slot.set()

    def _start_job(self, claim: Claim) -> None:
        is_alone = claim.is_suspect and not claim.is_exhausted
        work = self._process_alone(claim, list(self._jobs)) if is_alone else self._process(claim)
        try:
            task = self._create_task(work)
        except Rejected:  # The client is closing.
            self._release(claim)
            return
        if is_alone:
            self._suspect = claim
            self._has_lost_slots.set()
        elif claim.was_interrupted and not claim.is_exhausted:
            logger.warning("%s was interrupted, and will run again", claim.keys.description)
        self._jobs[task] = claim
        self._slots.add(claim)
        task.add_done_callback(self._end_job)

    def _create_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task with the worker's context variables, and not those of an earlier job."""
        return self._variables.copy().run(lowlevel.create_task, self._kv, work)

    def _end_job(self, task: asyncio.Task[None]) -> None:
        claim = self._jobs.pop(task)
        # A task that was cancelled before it started the attempt has not released its job.
        if not claim.has_ended and not claim.is_inherited:
            self._release(claim)
        if claim in self._slots or claim is self._suspect:
            self._slots.discard(claim)
            self._resume_claiming(claim)
        if self._is_stopping:
            self._notify()

    def _detach_job(self) -> None:
        """Let the worker stop without the current task, which ends its claim by itself."""
        task = asyncio.current_task()
        assert task is not None
        task.remove_done_callback(self._end_job)
        del self._jobs[task]
        self._notify()

    def _resume_claiming(self, claim: Claim) -> None:
        if claim is self._suspect:
            self._suspect = None
        self._is_drained = False
        self._has_free_slot.set()

    def _release(self, claim: Claim) -> None:
        release = claim.start_release()
        self._releases.add(release)
        release.add_done_callback(self._releases.discard)

    def _end_isolation(self, claim: Claim) -> None:
        if self._concurrency > 1:
            logger.warning(
                "%s is taking too long, and no longer runs alone", claim.keys.description
            )
        self._resume_claiming(claim)

    async def _process_alone(self, claim: Claim, earlier_tasks: list[asyncio.Task[None]]) -> None:
        logger.warning("%s was interrupted again, and will run alone", claim.keys.description)
        lock = _isolation_locks.setdefault(asyncio.get_running_loop(), asyncio.Lock())
        async with AsyncExitStack() as stack:
            # The job may spend one timeout waiting for its turn.
            timer = timers.call_later(
                asyncio.get_running_loop(),
                2 * _isolation_timeout(claim),
                lambda: self._end_isolation(claim),
            )
            stack.callback(timer.cancel)
            try:
                async with timers.timeout(_isolation_timeout(claim)):
                    if earlier_tasks:
                        await asyncio.wait(earlier_tasks)
                    await stack.enter_async_context(lock)
            except TimeoutError:
                logger.warning(
                    "%s cannot run alone: other jobs take too long", claim.keys.description
                )
            if not self._is_stopping:
                await self._process(claim)

    async def _process(self, claim: Claim) -> None:
        if not await claim.start_attempt():
            return
        self._mark_as_work()
        job = AsyncJob(self._kv, claim, self._exchange.acknowledge)
        claim.observe_loss(lambda: logger.warning("lost the claim of %r, or it was cancelled", job))
        try:
            async with job:
                try:
                    await self._handle(job, claim)
                except BaseException as error:
                    if not is_failure(error):
                        raise
                    if not isinstance(error, LoggedFailure):
                        self._log_failure(job, claim, error)
                    await job.retry()
        except DkvError as error:
            logger.warning("%s cannot finish %r: %s", self._description, job, error)

    def _log_failure(self, job: AsyncJob, claim: Claim, error: BaseException) -> None:
        claim.record_failure(describe_failure(error))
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
                if not claim.is_cancelled:  # The worker logs its own reasons.
                    logger.warning("the handler of %r was cancelled", job)
                raise
            # Unless this counts as a failure, the job is released and claimed again at once.
            raise RuntimeError("the handler awaited something that was cancelled") from error
        except SystemExit:
            # This counts as a crash. If it were released, the job could end workers forever.
            await claim.revoke()
            raise

    async def _finish_jobs(self) -> None:
        """Wait for the jobs in progress, and cancel those that may not finish."""
        try:
            await self._drain({task: claim.keys.description for task, claim in self._jobs.items()})
        finally:
            for task, claim in self._jobs.items():
                _cancel_once(task, claim)
            await self._wait_until(lambda: not self._jobs)
            self._leases.close()
            # An exchange that is still in flight releases the jobs that it has taken.
            if self._exchange.senders:
                await timers.wait(self._exchange.senders, timeout=BRIEF_WAIT_S)
            if self._releases:
                await timers.wait(self._releases, timeout=self._kv.timeout)


def _find_source(queue: object) -> JobSource:
    if not isinstance(source := getattr(queue, "_source", None), JobSource):
        raise TypeError(f"`queues` must have AsyncWorkQueue objects, not {type(queue).__name__}")
    return source


def _isolation_timeout(claim: Claim) -> float:
    return _ISOLATION_TIMEOUT_S * 2.0 ** min(claim.crashes, _MAX_ISOLATION_DOUBLINGS)


def _cancel_once(task: asyncio.Task[None], claim: Claim) -> None:
    """Cancel a job's task, without interrupting the cleanup after an earlier call."""
    # `task.cancelling()` would also count the handler's own timeouts, which it may survive.
    if not claim.is_cancelled:
        claim.mark_cancelled()
        task.cancel()
