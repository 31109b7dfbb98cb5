"""`ProcessWorker`: runs each claimed job in a child, and records its outcome.

A claim ends only after its job's handler has returned, has asked for that, or is dead with all its
descendants. Until then, another worker cannot get the job.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from dkv._compat import timers
from dkv.client import Do
from dkv.recipes._base import LoggedFailure, logger
from dkv.recipes._work_queue.processes.ack_gate import AckGate
from dkv.recipes._work_queue.processes.attempt import Answer, Attempt, NoFailure
from dkv.recipes._work_queue.processes.child import Child
from dkv.recipes._work_queue.processes.errors import JobKilled
from dkv.recipes._work_queue.processes.messages import Finished, Start
from dkv.recipes._work_queue.processes.pool import ChildPool, ChildSlot
from dkv.recipes._work_queue.queue import AsyncWorkQueue
from dkv.recipes._work_queue.reason import Reason
from dkv.recipes._work_queue.worker.claim import Claim
from dkv.recipes._work_queue.worker.job import AsyncJob
from dkv.recipes._work_queue.worker.worker import AsyncWorker

# How long a killed job stays claimed for a new child to start, and then for `on_killed` to return.
_RESTART_TIMEOUT_S = 60.0
_ON_KILLED_TIMEOUT_S = 30.0


class ProcessWorker(AsyncWorker):
    """A worker whose handler runs in child processes. It has a slot for each that is ready.

    Args:
        queues: As for `AsyncWorker`.
        start: The first message of each child, with the worker's options.
        ttl: The queues' TTL, in seconds.
        answer: Serves `ProcessJob.ask`.
    """

    def __init__(
        self, queues: Sequence[AsyncWorkQueue], start: Start, ttl: float, answer: Answer | None
    ) -> None:
        self._options = start.options
        super().__init__(queues, _never_called, shutdown_timeout=self._options.shutdown_timeout)
        self._answer = answer
        self._pool = ChildPool(start, ttl, self._set_concurrency)
        self._gate = AckGate()
        self._attempts: dict[Claim, Attempt] = {}

    async def _run(self) -> None:
        self._reset()
        if not self._is_ready:
            # Fail at once if the user may not write a queue. No such key exists.
            queues = [source.context.keys for source in self._taker.sources]
            await self._kv.txn(then=[Do.delete(keys.claims + b"-") for keys in queues])
        async with self._pool.running():
            await super()._run()

    def _set_ready(self) -> None:
        super()._set_ready()
        count = self._options.processes
        processes = "1 process" if count == 1 else f"{count} processes"
        logger.info("%s is ready, with %s", self._description, processes)

    async def _process(self, claim: Claim) -> None:
        try:
            with self._gate.tracking(claim):
                await super()._process(claim)
        finally:
            if attempt := self._attempts.pop(claim, None):
                attempt.log()

    async def _handle(self, job: AsyncJob, claim: Claim) -> None:
        if (slot := self._pool.take()) is None:  # Its child has died since the job was claimed.
            await claim.release()
            return
        attempt = self._attempts[claim] = Attempt(self._kv, job, claim, self._answer)
        try:
            try:
                end = await self._run_in_slot(attempt, slot)
            finally:
                self._pool.give_back(slot)
        except asyncio.CancelledError:
            if not claim.has_ended:
                attempt.outcome = "interrupted"
                await claim.revoke()
            raise
        if end is None:
            if not claim.has_ended:
                await self._gate.wait(claim)
        elif end is NoFailure.MISSED:
            del self._attempts[claim]
            await claim.release()
        elif end is NoFailure.LOST:
            attempt.outcome = "killed for its cancellation or the loss of its claim"
            await claim.release()
        elif isinstance(end, Reason) and not claim.has_ended:
            claim.record_failure(end)
            raise LoggedFailure(end.error)

    async def _run_in_slot(self, attempt: Attempt, slot: ChildSlot) -> Reason | NoFailure | None:
        """Run a job, and return None if its handler has returned."""
        end = await attempt.run(slot.child, self._options.time_limit)
        if isinstance(end, Finished):
            self._limit_memory(slot.child, end.memory_bytes)
            return end.failure
        if not isinstance(end, JobKilled):
            return end
        if attempt.has_succeeded:
            logger.warning("%r had succeeded, and then failed: %s", attempt.job, end)
            return None
        if attempt.claim.has_ended:
            logger.warning("%r had ended its claim, and then failed: %s", attempt.job, end)
        elif self._options.on_killed:
            attempt.claim.record_failure(Reason(str(end)))
            with suppress(TimeoutError):
                async with timers.timeout(_RESTART_TIMEOUT_S):
                    await slot.restart()
            if slot.child.is_usable and attempt.claim.remaining:
                await attempt.run(slot.child, _ON_KILLED_TIMEOUT_S, killed=end)
        return Reason(str(end))

    def _limit_memory(self, child: Child, used: int) -> None:
        if (limit := self._options.max_memory) and used > limit:
            message = "replacing a child process that uses %.0f MiB, with a limit of %.0f MiB"
            logger.info(message, used / 2**20, limit / 2**20)
            child.retire()


async def _never_called(_job: AsyncJob) -> None:
    raise AssertionError("the parent runs no handler")
