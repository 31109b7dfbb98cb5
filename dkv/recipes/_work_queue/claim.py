"""`Claim`: a worker's exclusive hold on a job, and the count of the job's crashes."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import compress

from dkv import _timers, lowlevel
from dkv._host.process_identity import current_process
from dkv.client import AsyncClient, Compare, Do, If, Rejected, RequestError
from dkv.lowlevel import AllOf
from dkv.recipes._base import TRANSIENT_ERRORS, RetryPause, logger
from dkv.recipes._work_queue.keys import JobKeys
from dkv.recipes._work_queue.retry_policy import RetryPolicy
from dkv.recipes._work_queue.search import AvailableJob

_DELAYED = b"waiting for a retry"
# Both are a count of 0, also to workers of 1.0.0, which read anything but digits as 0.
_FIRST_CLAIM = b"0000"
_SECOND_CLAIM = b"+000"
# If a claim is lost, the cluster is probably unreachable, so its release is not worth a long wait.
_LOST_RELEASE_TIMEOUT_S = 0.5
# A rejection may persist, so the job waits even if its queue has no retry delay.
_MIN_DELAY_AFTER_REJECTION_S = 2.0


class Claim:
    """One claim of a job, with its own lease.

    A worker that dies cannot record that, so it records the attempt beforehand. Invariants:

    - The first claim creates the job's attempts key. An acknowledgement or a move deletes that key,
      and a release restores its previous state. So a claim finds it only after an *interruption*.
    - The key holds the number of crashes to count if the current claim is interrupted. It starts at
      0, because the cause may be another job, an outage, or a copy of the queue. Only
      `start_attempt` raises it, which a worker calls once the job is its only one.
    - The second claim only changes how that 0 is spelled, so that the third finds a *suspect*.
    - Every write after the first is conditional on the claim's key having this lease.
    - Every way of ending the claim revokes its lease, even if the caller is cancelled. If a move
      is rejected, that happens only after the job's delay.

    Args:
        kv: The client.
        job: The job, as it was read.
        ttl: The lease's time to live, in seconds.
        policy: What happens to the job if it fails.

    Attributes:
        keys: The job's keys.
        revision: The revision that wrote the claim's key.
        value: The job's value.
        was_interrupted: Whether an earlier claim at this position was interrupted.
        is_suspect: Whether that happened more than once, so that the next time counts as a failure.
        crashes: How many of those interruptions count as failures.
        has_ended: Whether the job has been acknowledged, failed, released or interrupted.
        is_cancelled: Set by a worker when it cancels the handler. However that then ends, the job
            has neither finished nor failed.
    """

    def __init__(self, kv: AsyncClient, job: AvailableJob, ttl: float, policy: RetryPolicy) -> None:
        self.policy = policy
        self.keys = job.keys
        self.lease = lowlevel.txn_lease(kv, ttl, on_lost=lambda _lease: self._report_loss())
        self.revision = 0
        self.value = job.value
        self.was_interrupted = job.attempts is not None
        self.is_suspect = self.was_interrupted and job.attempts != _FIRST_CLAIM
        self.crashes = int(job.attempts) if job.attempts and job.attempts.isdigit() else 0
        self.has_ended = False
        self.is_cancelled = False
        self._kv = kv
        self._candidate = job
        self._on_lost: list[Callable[[], object]] = []
        self._owner_process = current_process()

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the worker, and so does not hold the claim."""
        return self._owner_process != current_process()

    @property
    def failures(self) -> int:
        """How often the job failed before this claim."""
        return self.keys.earlier_failures + self.crashes

    @property
    def is_exhausted(self) -> bool:
        """Whether the job has no attempts left, and so belongs in the dead-letter queue."""
        return self.policy.is_exhausted(self.failures)

    @property
    def remaining(self) -> float:
        """Seconds for which the claim is guaranteed not to expire, or 0 if it has ended."""
        return 0.0 if self.has_ended else self.lease.remaining

    @property
    def held(self) -> Compare:
        """A condition that is true until the claim ends. Raises `LeaseLost` in a forked child."""
        if self.is_inherited:
            self.lease.check()
        # After a rollback of the cluster, another claim can have this revision, but not this lease.
        return AllOf(If.mod_revision(self.keys.claim) == self.revision, self._has_lease)

    @property
    def _has_lease(self) -> Compare:
        return If.lease(self.keys.claim) == self.lease.id

    def observe_loss(self, callback: Callable[[], object]) -> None:
        """Call a function in the event loop when the lease is lost."""
        if self.lease.lost.is_set():
            callback()
        else:
            self._on_lost.append(callback)

    async def acquire(self) -> None:
        """Claim the job, or end the claim if the job has changed. Call it through `acquire_all`."""
        writes = [Do.put(self.keys.claim, lowlevel.default_lock_value(self._kv), lease=self.lease)]
        if not self.is_suspect:
            count = _SECOND_CLAIM if self.was_interrupted else _FIRST_CLAIM
            writes.append(Do.put(self.keys.attempts, count))
        try:
            outcome = await self.lease.grant(self._candidate.is_unchanged, writes)
        except Rejected:
            self.has_ended = True
            raise
        self.revision = outcome.store_revision
        self.has_ended = not outcome

    async def start_attempt(self) -> bool:
        """Prepare to run the job. Return False, and end the claim, if it has expired meanwhile."""
        try:
            if self.is_suspect:
                # If this fails, the job merely gets one more attempt.
                with suppress(RequestError):
                    await self._kv.txn([self.held], [self._put_crashes(self.crashes + 1)])
        except asyncio.CancelledError:
            await self.release()
            raise
        if self.remaining:
            return True
        await self.release()
        return False

    async def move_to_back(self, failures: int, delay: float) -> None:
        """Move the job to the back of its queue, with a failure count and a delay in seconds."""
        target = self.keys.moved_to(self.keys.queue, self.revision, failures)
        operations = []
        if delay:
            # The delay is a claim that nobody renews, so it does not depend on any client's clock.
            lease = self._kv.lease(delay).id
            operations = [Do.lease_grant(lease, delay), Do.put(target.claim, _DELAYED, lease=lease)]
        try:
            await self._move(target, *operations)
        except Rejected as error:
            logger.warning(
                "cannot move %s, so it stays claimed until its retry: %s",
                self.keys.description,
                error,
            )
            self.has_ended = True
            # If the client closes, now or during the delay, the claim expires instead.
            with suppress(Rejected):
                lowlevel.create_task(self._kv, self._move_later(target, delay))

    async def move_to_dead_letters(self, failures: int) -> None:
        """Move the job to the dead-letter queue, or to the back if that is rejected."""
        queue = self.policy.dead_letter_queue
        move = f"{self.keys.description} to dead-letter queue {queue.name!r}"
        try:
            if await self._move(self.keys.moved_to(queue, self.revision, failures=0)):
                logger.error("moved %s: attempt %d failed or was interrupted", move, failures)
        except Rejected as error:
            logger.error("cannot move %s, and will try again later: %s", move, error)
            delay = max(self.policy.delay_after(failures), _MIN_DELAY_AFTER_REJECTION_S)
            await self.move_to_back(failures, delay)

    async def release(self) -> None:
        """End the claim as if it had not been made. In an outage, continue in the background."""
        await release_all(self._kv, [self])

    def start_release(self) -> asyncio.Task[None]:
        """End a claim of this process, and undo it in the background."""
        lowlevel.claim_loop(self._kv)
        self.has_ended = True
        try:
            return lowlevel.create_task(self._kv, self._undo())
        except Rejected:
            # A client that is closing accepts no new tasks, but still sends requests.
            return asyncio.create_task(self._undo())

    def mark_acknowledged(self) -> None:
        """End the claim after an acknowledgement, which has revoked its lease."""
        self.has_ended = True
        self.lease.mark_revoked()

    async def revoke(self) -> None:
        """End the claim. Unless the job was moved, this is an interruption."""
        if not self.has_ended:
            self.has_ended = True
            await self.lease.revoke()

    def _put_crashes(self, count: int) -> Do:
        # The width is fixed, because a value cannot grow at the storage quota.
        return Do.put(self.keys.attempts, b"%04d" % count)

    async def _move(self, target: JobKeys, *operations: Do) -> bool:
        """Return whether the job was moved. This ends the claim, unless it raises `Rejected`."""
        keys = self.keys
        deletes = [Do.delete(key) for key in (keys.job, keys.claim, keys.attempts)]
        # A job that an operator has deleted must not come back.
        put = Do.txn([If.exists(keys.job)], [Do.put(target.job, self.value), *operations])
        try:
            outcome = await self._kv.txn([self.held], [put, *deletes])
        except (Exception, asyncio.CancelledError) as error:
            if not isinstance(error, Rejected):
                await self.revoke()
            raise
        await self.revoke()
        return bool(outcome and outcome.results[0])

    async def _move_later(self, target: JobKeys, delay: float) -> None:
        """Hold the claim for the delay, after which the move needs no lease and no space."""
        await _timers.sleep(max(delay, _MIN_DELAY_AFTER_REJECTION_S))
        try:
            await self._move(target)
        except RequestError as error:
            logger.warning("cannot record the failure of %s: %s", self.keys.description, error)
            await self._undo()
        else:
            await self.lease.revoke()

    async def _undo(self) -> None:
        """Restore the attempts key, and revoke the lease.

        Leases do not expire while the cluster is down. So this retries even if the lease counts as
        lost, and the outage does not count against the job.
        """
        keys = self.keys
        previous = self._candidate.attempts
        undo = Do.delete(keys.attempts) if previous is None else Do.put(keys.attempts, previous)
        pause = RetryPause(self._kv, f"release {keys.description}")
        try:
            while True:
                try:
                    await self.lease.undo([self._has_lease], [undo, Do.delete(keys.claim)])
                except TRANSIENT_ERRORS as error:
                    await pause.after(error)
                else:
                    pause.record_success()
                    return
        except RequestError as error:
            logger.warning("cannot record the release of %s: %s", keys.description, error)
        finally:
            await self.lease.revoke()

    def _report_loss(self) -> None:
        for callback in self._on_lost:
            callback()


async def acquire_all(kv: AsyncClient, claims: Sequence[Claim]) -> list[Claim]:
    """Make several claims at once, and return those that have succeeded.

    Each is a transaction of its own. It thus has its own fencing token, and the limits on
    transactions and at the quota apply to it alone. The client sends them in one message.

    Raises:
        RequestError: No claim has succeeded, and a request has failed.
    """
    try:
        errors = await asyncio.gather(*map(Claim.acquire, claims), return_exceptions=True)
        # An uncertain or cancelled request may have made its claim.
        await release_all(kv, compress(claims, errors))
    except asyncio.CancelledError:
        await release_all(kv, claims)
        raise
    acquired = [claim for claim in claims if not claim.has_ended]
    if not acquired and (error := next(filter(None, errors), None)):
        raise error
    return acquired


async def release_all(kv: AsyncClient, claims: Iterable[Claim]) -> None:
    """Release several claims at once. That continues in an outage, or if this is cancelled."""
    if claims := [claim for claim in claims if not claim.has_ended and not claim.is_inherited]:
        are_held = all(claim.remaining for claim in claims)
        timeout = kv.timeout if are_held else _LOST_RELEASE_TIMEOUT_S
        await _timers.wait([claim.start_release() for claim in claims], timeout=timeout)
