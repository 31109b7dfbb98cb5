"""`AsyncJob`: a claimed job, and the ways to end the claim."""

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable, Sequence
from functools import partial, wraps
from typing import Any, Self

from dkv import lowlevel
from dkv._compat.failures import is_orderly_stop
from dkv.client import (
    AsyncClient,
    Code,
    Compare,
    Do,
    LeaseLost,
    Rejected,
    RequestError,
    Unavailable,
    Uncertain,
)
from dkv.recipes._base import TRANSIENT_ERRORS, RetryPause, logger, to_text
from dkv.recipes._work_queue.reason import describe_failure
from dkv.recipes._work_queue.retry_policy import check_delay
from dkv.recipes._work_queue.worker.ack_outcome import read_outcome
from dkv.recipes._work_queue.worker.claim import Claim

_TRACKED_METHODS = ("ack", "retry", "fail", "release")


def is_tracked_call(result: object) -> bool:
    """Return whether this is a job's coroutine, which its block completes even without `await`."""
    # The coroutine's own name is that of the method, which an application's test may have replaced.
    return inspect.iscoroutine(result) and result.cr_code.co_qualname.startswith(
        "AsyncJob._track_call."
    )


class BaseJob:
    """The parts of `Job` and `AsyncJob` that make no requests."""

    def __init__(self, claim: Claim) -> None:
        self._claim = claim

    def __repr__(self) -> str:
        return f"<{self._description}, attempt {self.attempt}>"

    @property
    def _description(self) -> str:
        return self._claim.keys.description

    @property
    def id(self) -> str:
        """The id that `put` returned. It is the same in every attempt."""
        return to_text(self._claim.keys.id)

    @property
    def queue(self) -> str:
        """The name of the job's queue."""
        return self._claim.keys.queue.name

    @property
    def value(self) -> bytes:
        """The value that was passed to `put`."""
        return self._claim.value

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Parse the value as JSON.

        Returns:
            The parsed value.

        Raises:
            ValueError: The value is not valid JSON.
        """
        return json.loads(self.value)

    @property
    def attempt(self) -> int:
        """The number of this attempt: 1, plus the job's failures so far."""
        return self._claim.failures + 1

    @property
    def interrupted(self) -> bool:
        """Whether the last attempt ended without an outcome, as it does if its worker dies."""
        return self._claim.was_interrupted

    @property
    def token(self) -> int:
        """The fencing token. Later claims have higher ones; jobs claimed together share one."""
        return self._claim.revision

    @property
    def remaining(self) -> float:
        """Seconds for which the claim is guaranteed not to expire, or 0 if it has ended."""
        return self._claim.remaining

    @property
    def held(self) -> Compare:
        """A transaction condition that is true only until this claim ends."""
        return self._claim.held


class AsyncJob(BaseJob):
    """The asynchronous version of `Job`, returned by `AsyncWorkQueue.claim`.

    Attributes:
        lost: An `asyncio.Event` that is set if the claim expires, or the job is cancelled.
    """

    def __init__(
        self,
        client: AsyncClient,
        claim: Claim,
        ack_in_batch: Callable[[Claim], Awaitable[None]] | None = None,
    ) -> None:
        super().__init__(claim)
        self.lost = claim.lost
        self._kv = client
        self._ack_in_batch = ack_in_batch
        self._ack_operations: Sequence[Do] = ()
        # A concurrent `ack` would mistake the first one's success for the loss of the claim.
        self._ack_lock = asyncio.Lock()
        self._unfinished_calls: list[Callable[[], Awaitable[None]]] = []
        self._has_failed_call = False
        # With a decorator, `unittest.mock` would not see that the class's methods are async.
        for name in _TRACKED_METHODS:
            setattr(self, name, partial(self._track_call, getattr(self, name)))

    async def ack(self, *operations: Do) -> None:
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
        if not all(isinstance(operation, Do) for operation in operations):
            raise TypeError(
                '`ack` takes operations as separate arguments, as in ack(Do.put("a", "1")); '
                "to pass a list, write ack(*operations)"
            )
        lowlevel.claim_loop(self._kv)
        claim = self._claim
        try:
            async with self._ack_lock:
                if claim.is_acknowledged:
                    return
                # The claim can outlast an outage. Other operations would then remove the job
                # without the writes whose outcome the caller is asking about.
                if not claim.may_be_acknowledged:
                    self._ack_operations = operations
                with claim.acknowledging():
                    if await self._ack_with_retries(self._ack_operations):
                        claim.mark_acknowledged()
                        return
        except Uncertain, asyncio.CancelledError:
            await self.release()
            raise
        reason = self._describe_loss()
        await self.release()
        raise LeaseLost(
            f"cannot acknowledge {self._description}: {reason}; leave the job to the next worker"
        )

    async def retry(self, delay: float | None = None) -> None:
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
        if delay is None:
            delay = self._claim.policy.delay_after(self.attempt)
        check_delay("delay", delay)
        await self._end_as_failure(delay)

    async def fail(self, error: BaseException | None = None) -> None:
        """Move the job to the dead-letter queue, whatever attempts it has left.

        Otherwise, this is like `retry`. If the move is rejected, it is repeated later, and the job
        does not run again meanwhile.

        Args:
            error: The cause. Its type and location are recorded, but not its message.
        """
        if error is not None:
            if not isinstance(error, BaseException):
                raise TypeError(f"`error` must be an exception, not {type(error).__name__}")
            self._claim.record_failure(describe_failure(error))
        await self._end_as_failure(None)

    async def _end_as_failure(self, delay: float | None) -> None:
        if self._claim.is_inherited:
            return
        lowlevel.claim_loop(self._kv)
        if self._claim.is_cancelled or not self.remaining:
            await self.release()
            return
        try:
            await self._claim.fail(delay)
        except RequestError as error:
            logger.warning("cannot record the failure of %s: %s", self._description, error)

    async def release(self) -> None:
        """Return the job to its place without using an attempt, unless the claim has ended.

        If the caller is cancelled or the cluster is unreachable, the release continues in the
        background. It raises no request errors.
        """
        await self._claim.release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, Exception):
            self._claim.record_failure(describe_failure(error))
            await self.retry()
        elif error is not None and not is_orderly_stop(error):
            # The job may be the cause, and if it were released, it could end processes forever. But
            # so may a signal handler, so this is only an interruption, and not a failure.
            await self._claim.revoke()
        elif error is not None or self._claim.is_cancelled:
            await self.release()
        elif self._unfinished_calls:
            # If the call fails, the job is treated as if the block had raised the error.
            async with self:
                await self._unfinished_calls[0]()
        elif not self._claim.has_ended and not self._claim.is_inherited:
            await self._finish()

    async def _finish(self) -> None:
        """End a claim that has outlasted its block."""
        if self._has_failed_call:
            # Acknowledging the job would drop the writes or the retry that the block asked for.
            logger.warning("%r failed, because its `ack`, `retry` or `fail` raised an error", self)
            await self.retry()
            return
        try:
            if self._ack_in_batch and self.remaining:
                await self._ack_in_batch(self._claim)
            if not self._claim.is_acknowledged:
                await self.ack()
        finally:
            if not self._claim.has_ended:
                await self.release()

    def _track_call(
        self, method: Callable[..., Awaitable[None]], /, *args: object, **kwargs: object
    ) -> Awaitable[None]:
        """Call a method so that neither a forgotten `await` nor an ignored error loses the job.

        The end of the block may repeat a call that another task is running, so `method` must be
        idempotent.
        """

        @wraps(method)
        async def run() -> None:
            try:
                await method(*args, **kwargs)
            except Exception as error:
                self._has_failed_call = True
                self._claim.record_failure(describe_failure(error))
                raise
            finally:
                if run in self._unfinished_calls:
                    self._unfinished_calls.remove(run)

        self._unfinished_calls.append(run)
        return run()

    async def _ack_with_retries(self, operations: Sequence[Do]) -> bool:
        """Return whether this claim has acknowledged the job, or raise `Uncertain`."""
        claim = self._claim
        pause = RetryPause(self._kv, f"acknowledge {self._description}")
        while self.remaining or claim.may_be_acknowledged:
            try:
                if await self._send_ack(operations):
                    pause.record_success()
                    return True
                # The claim has ended, so no earlier request can still be applied after this read.
                was_acknowledged = claim.may_be_acknowledged and await read_outcome(self._kv, claim)
            except TRANSIENT_ERRORS as error:
                if claim.may_be_acknowledged and not self.remaining:
                    raise self._unknown_outcome() from error
                await pause.after(error)
                continue
            except RequestError as error:
                # The rejection of a retry says nothing about the request before it.
                if claim.may_be_acknowledged:
                    raise self._unknown_outcome() from error
                raise
            if was_acknowledged is None:
                raise self._unknown_outcome()
            return was_acknowledged
        return False

    async def _send_ack(self, operations: Sequence[Do]) -> bool:
        try:
            return await self._claim.send_ack(operations)
        except Uncertain, asyncio.CancelledError:
            self._claim.mark_in_doubt()
            raise
        except Unavailable:
            raise
        except Rejected:
            # An earlier request's outcome is known once the claim has ended, whatever this one's.
            if self._claim.may_be_acknowledged and not await self._kv.txn([self.held]):
                return False
            raise

    def _describe_loss(self) -> str:
        try:
            self._claim.lease.check()
        except LeaseLost as loss:
            return f"its claim has expired or was released ({loss})"
        return "its claim has expired or was released, or the job was cancelled"

    def _unknown_outcome(self) -> Uncertain:
        message = (
            f"cannot tell whether {self._description} was acknowledged; "
            "if it was not, it will be delivered again"
        )
        return Uncertain(Code.TIMEOUT, message, "unknown")
