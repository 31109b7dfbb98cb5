"""`AsyncJob`: a claimed job, and the three ways to end the claim.

Each claim has its own lease, and every way of ending it revokes that lease. A revocation starts
without suspending and survives cancellation, so no job stays claimed by accident.

An acknowledgement overwrites the claim's key with a marker. If the response is lost, the history of
that key shows whether this worker finished the job, or another one that claimed it later.
"""

import asyncio
import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Self

from dkv.client import (
    AsyncClient,
    AsyncLease,
    Code,
    Compare,
    Do,
    If,
    Invalid,
    LeaseLost,
    RequestError,
    Uncertain,
)
from dkv.recipes.base import TRANSIENT_ERRORS, RetryPause, logger, to_text
from dkv.recipes.work_queue.keys import JobKeys

_ACKNOWLEDGED = b"acknowledged"
_DELAYED = b"waiting for a retry"


class Claim(NamedTuple):
    """The result of claiming a job.

    Attributes:
        revision: The revision that created the claim's key.
        on_lost: The functions to call in the event loop if the lease is lost.
    """

    keys: JobKeys
    lease: AsyncLease
    revision: int
    value: bytes
    attempt: int
    on_lost: list[Callable[[], object]]


class BaseJob:
    """The parts of `Job` and `AsyncJob` that make no requests."""

    def __init__(self, claim: Claim) -> None:
        self._claim = claim

    def __repr__(self) -> str:
        return f"<{self._description}, attempt {self.attempt}>"

    @property
    def _description(self) -> str:
        return f"job {self.id} of queue {self._claim.keys.queue.name!r}"

    @property
    def id(self) -> str:
        """The id that `put` returned. It is the same in every attempt."""
        return to_text(self._claim.keys.id)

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
        """How often the job has been claimed, including this time."""
        return self._claim.attempt

    @property
    def token(self) -> int:
        """The claim's fencing token. Every later claim has a higher one."""
        return self._claim.revision

    @property
    def remaining(self) -> float:
        """Seconds for which the claim is guaranteed not to expire, or 0 if it has ended."""
        return self._claim.lease.remaining

    @property
    def held(self) -> Compare:
        """A transaction condition that is true only until this claim ends."""
        return If.mod_revision(self._claim.keys.claim) == self._claim.revision


class AsyncJob(BaseJob):
    """The asynchronous version of `Job`, returned by `AsyncWorkQueue.claim`.

    Attributes:
        lost: An `asyncio.Event` that is set if the claim expires.
    """

    def __init__(self, client: AsyncClient, claim: Claim, retry_delay: float) -> None:
        super().__init__(claim)
        self.lost = claim.lease.lost
        self._kv = client
        self._retry_delay = retry_delay
        self._has_ended = False
        self._is_acknowledged = False
        # Whether an acknowledgement was sent without a definite response.
        self._may_be_acknowledged = False

    def observe_loss(self, callback: Callable[[], object]) -> None:
        """Call a function in the event loop when `lost` is set.

        :meta private:
        """
        if self.lost.is_set():
            callback()
        else:
            self._claim.on_lost.append(callback)

    async def ack(self, *operations: Do) -> None:
        """Acknowledge the job, which removes it from the queue. A second call does nothing.

        During an outage, this retries for as long as the claim lasts.

        Args:
            *operations: Writes to commit in the same transaction. However often the job is
                delivered, only one acknowledgement's operations are applied.

        Raises:
            LeaseLost: The claim has expired or was released. Nothing was applied.
            Uncertain: The outage outlasted the claim. Either everything was applied, or the job
                will be delivered again. Call `ack` again to find out which.
            Rejected: The cluster rejected one of `operations`. The job is still claimed.
        """
        if self._is_acknowledged:
            return
        try:
            self._is_acknowledged = await self._ack_with_retries(operations)
        except (Uncertain, asyncio.CancelledError):
            await self.release()
            raise
        await self.release()
        if not self._is_acknowledged:
            raise LeaseLost(
                f"cannot acknowledge {self._description}: its claim has expired or was released; "
                "leave the job to the next worker"
            )

    async def retry(self, delay: float | None = None) -> None:
        """Move the job behind all jobs that were waiting when it was claimed, and delay it.

        This does nothing if the claim has ended. If the request fails, it acts like `release`.

        Args:
            delay: Seconds before the job can be claimed again. The cluster raises any delay but 0
                to at least 2. Default: the queue's `retry_delay`.

        Raises:
            Invalid: `delay` is out of range.
        """
        move = self._build_move(self._retry_delay if delay is None else delay)
        try:
            if self.remaining:
                # A job that an operator has deleted must not come back.
                await self._kv.txn([self.held, If.exists(self._claim.keys.job)], move)
        except RequestError as error:
            logger.warning("cannot delay %s, releasing it: %s", self._description, error)
        finally:
            await self.release()

    async def release(self) -> None:
        """Return the job to its place in the queue, unless the claim has already ended.

        The release continues if the caller is cancelled. If the cluster is unreachable, nothing is
        raised, and the claim expires after its TTL.
        """
        if not self._has_ended:
            self._has_ended = True
            await self._claim.lease.revoke()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, Exception):
            await self.retry()
        elif error is not None:
            await self.release()
        elif not self._has_ended:
            try:
                await self.ack()
            finally:
                await self.release()

    def _build_move(self, delay: float) -> list[Do]:
        check_seconds("delay", delay)
        old = self._claim.keys
        new = old.moved_behind(self._claim.revision, self.attempt)
        operations = [Do.delete(key) for key in (old.job, old.claim, old.attempts)]
        operations.append(Do.put(new.job, self.value))
        if delay:
            # The delay is a claim that nobody renews, so it does not depend on any client's clock.
            lease = self._kv.lease(delay).id
            operations += [Do.lease_grant(lease, delay), Do.put(new.claim, _DELAYED, lease=lease)]
        return operations

    async def _ack_with_retries(self, operations: Sequence[Do]) -> bool:
        """Return whether this claim has acknowledged the job, or raise `Uncertain`."""
        pause = RetryPause(f"acknowledge {self._description}")
        while self.remaining or self._may_be_acknowledged:
            try:
                if await self._send_ack(operations):
                    return True
                # The claim has ended, so no earlier request can still be applied after this read.
                was_acknowledged = self._may_be_acknowledged and await self._read_outcome()
            except TRANSIENT_ERRORS as error:
                if self._may_be_acknowledged and not self.remaining:
                    raise self._unknown_outcome() from error
                await pause.after(error)
                continue
            except RequestError as error:
                # The rejection of a retry says nothing about the request before it.
                if self._may_be_acknowledged:
                    raise self._unknown_outcome() from error
                raise
            if was_acknowledged is None:
                raise self._unknown_outcome()
            return was_acknowledged
        return False

    async def _send_ack(self, operations: Sequence[Do]) -> bool:
        keys = self._claim.keys
        then = [
            *operations,
            Do.delete(keys.job),
            Do.delete(keys.attempts),
            Do.put(keys.claim, _ACKNOWLEDGED, ignore_lease=True),
        ]
        try:
            return bool(await self._kv.txn([self.held], then))
        except (Uncertain, asyncio.CancelledError):
            self._may_be_acknowledged = True
            raise

    async def _read_outcome(self) -> bool | None:
        """Return whether this claim acknowledged the job, or None if its history was compacted."""
        async for event in self._kv.history(self._claim.keys.claim, consistency="linearizable"):
            if event.kind == "put" and event.lease == self._claim.lease.id:
                return event.value == _ACKNOWLEDGED
        return None

    def _unknown_outcome(self) -> Uncertain:
        message = (
            f"cannot tell whether {self._description} was acknowledged; "
            "if it was not, it will be delivered again"
        )
        return Uncertain(Code.TIMEOUT, message, "unknown")


def check_seconds(name: str, seconds: float) -> None:
    """Raise `Invalid` unless an argument is a non-negative number."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds >= 0:
        raise Invalid(
            Code.BAD_REQUEST, f"`{name}` is {seconds!r}; pass a non-negative number of seconds"
        )
