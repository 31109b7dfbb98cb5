"""`Attempt`: the parent's conversation with a child about one claim."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from typing import Any

from dkv import lowlevel
from dkv._compat import timers
from dkv._text.escaping import printable
from dkv.client import AsyncClient
from dkv.recipes._base import logger
from dkv.recipes._work_queue.processes.child import Child
from dkv.recipes._work_queue.processes.errors import JobKilled, ProcessCrashed, TimeLimitExceeded
from dkv.recipes._work_queue.processes.messages import (
    Announce,
    Finished,
    JobCall,
    JobReply,
    Run,
    Succeeded,
)
from dkv.recipes._work_queue.reason import Reason
from dkv.recipes._work_queue.worker.claim import Claim
from dkv.recipes._work_queue.worker.job import AsyncJob

# Serves `ProcessJob.ask`, whose argument is the last one. It may end the claim.
Answer = Callable[[AsyncClient, AsyncJob, Claim, Any], Awaitable[object]]

_MAX_NAME_LENGTH = 200


class NoFailure(Enum):
    """The ends of a child that do not count against its job."""

    MISSED = auto()  # It was dead before it read the job.
    LOST = auto()  # It was killed, because the claim was lost or not renewed in time.


class Attempt:
    """One run of a job, as the parent sees it.

    Args:
        kv: The client.
        job: The job, which carries out the child's calls.
        claim: Its claim.
        answer: Serves `ProcessJob.ask`.

    Attributes:
        outcome: What the log says, unless the job is acknowledged or has failed.
        has_succeeded: Whether the handler has called `mark_succeeded`.
    """

    def __init__(self, kv: AsyncClient, job: AsyncJob, claim: Claim, answer: Answer | None) -> None:
        self.job = job
        self.claim = claim
        self.outcome = ""
        self.has_succeeded = False
        self._kv = kv
        self._answer = answer
        self._name = ""
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._duration_s: float | None = None
        self._child: Child | None = None
        self._timer: timers.Timer | None = None
        self._is_overdue = False
        claim.observe_loss(self._kill)

    async def run(
        self, child: Child, time_limit: float | None, killed: JobKilled | None = None
    ) -> Finished | JobKilled | NoFailure:
        """Run the handler, or with `killed`, the function `on_killed`.

        Returns:
            `Finished`, or else why the child has ended. Its processes are then gone, as they are
            if this is cancelled.
        """
        job = self.job
        run = Run(job.id, job.queue, job.value, job.attempt, job.interrupted, job.token, killed)
        self._child = child
        self._is_overdue = False
        self._limit_time(time_limit)
        child.start_job(run, self._get_remaining_s)
        call: asyncio.Task[JobReply] | None = None
        try:
            while (message := await child.receive()) is not None:
                if isinstance(message, Finished):
                    return message
                if isinstance(message, JobCall):
                    # A cancelled call releases the job, which must wait until the child is dead.
                    call = asyncio.create_task(self._serve(message))
                    child.send(await asyncio.shield(call))
                elif isinstance(message, Announce) and not killed:
                    self._accept(message)
                elif isinstance(message, Succeeded):
                    self.has_succeeded = True
            return self._explain_end(child)
        except BaseException:
            child.kill()
            await child.has_ended.wait()
            if call:
                call.cancel()
            raise
        finally:
            self._limit_time(None)
            self._child = None
            child.end_job()
            if self._duration_s is None:
                self._duration_s = self._loop.time() - self._started_at

    def log(self) -> None:
        """Write the job's line."""
        claim = self.claim
        level, detail = logging.WARNING, ""
        if claim.is_acknowledged and not claim.failure:
            level, outcome = logging.INFO, "done"
        elif self.outcome:
            outcome = self.outcome
        elif claim.failure:
            outcome = "failed"
            detail = f": {printable(claim.failure.error)}"
        else:
            outcome = "ended without a recorded outcome"
        logger.log(
            level,
            "%s%s, attempt %d: %s after %.3fs%s",
            claim.keys.description,
            self._name,
            self.job.attempt,
            outcome,
            self._duration_s,
            detail,
        )

    def _get_remaining_s(self) -> float:
        # A handler that has ended its claim may go on, as it may in a thread.
        is_free = self.claim.has_ended and not self.claim.lost.is_set()
        return math.inf if is_free else self.claim.remaining

    def _accept(self, message: Announce) -> None:
        if message.name:
            self._name = f" ({printable(message.name[:_MAX_NAME_LENGTH])})"
        if message.time_limit is not None:
            self._limit_time(self._started_at + message.time_limit - self._loop.time())

    def _limit_time(self, seconds: float | None) -> None:
        if self._timer:
            self._timer.cancel()
            self._timer = None
        if seconds is not None and seconds < math.inf:
            self._timer = timers.call_later(self._loop, seconds, self._end_overdue)

    def _end_overdue(self) -> None:
        self._is_overdue = True
        self._kill()

    def _kill(self) -> None:
        if self._child:
            self._child.kill()

    def _explain_end(self, child: Child) -> JobKilled | NoFailure:
        if child.has_missed_job:
            return NoFailure.MISSED
        if self._is_overdue:
            return TimeLimitExceeded("time limit exceeded")
        return NoFailure.LOST if child.was_killed_by_guard else ProcessCrashed(child.describe_end())

    async def _serve(self, call: JobCall) -> JobReply:
        had_ended = self.claim.has_ended
        try:
            result = await self._carry_out(call)
        except Exception as error:
            if self.claim.has_ended and not had_ended and not self.claim.is_acknowledged:
                self._kill()  # The handler has not asked for this end, so the job may run again.
            return JobReply(call.serial, None, error)
        if self.claim.has_ended and self._child:
            self._child.renew()
        return JobReply(call.serial, result, None)

    async def _carry_out(self, call: JobCall) -> object:
        job, argument = self.job, call.argument
        match call.method:
            case "ack" if argument == b"":
                await job.ack()
            case "ack" if isinstance(argument, bytes):
                await job.ack(*lowlevel.unpack_transaction(argument)[1])
            case "ack":  # The child could not encode its arguments, so this must fail.
                await job.ack(argument)
            case "retry":
                await job.retry(argument)
            case "fail" if isinstance(argument, Reason):
                if not self.claim.has_ended:
                    self.claim.record_failure(argument)
                await job.fail()
            case "fail":
                await job.fail(argument)
            case "release":
                if not self.claim.has_ended:
                    self.outcome = "released"
                await job.release()
            case "remaining":
                return job.remaining
            case "held":
                return lowlevel.pack_transaction(when=[job.held])
            case "ask":
                assert self._answer
                return await self._answer(self._kv, job, self.claim, argument)
        return None
