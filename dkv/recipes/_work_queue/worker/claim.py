"""`Claim`: a worker's exclusive hold on a job, and the count of the job's crashes."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from dkv import lowlevel
from dkv._compat import timers
from dkv._compat.process_identity import current_process
from dkv.client import AsyncClient, Compare, Do, If, Outcome, Rejected, RequestError, Uncertain
from dkv.lowlevel import AllOf, TakenKey
from dkv.recipes._base import TRANSIENT_ERRORS, RetryPause, is_out_of_space, logger
from dkv.recipes._work_queue import dead_letters
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys, parse_crashes
from dkv.recipes._work_queue.producer import build_unique_put, is_name_free
from dkv.recipes._work_queue.reason import FAIL_CALLED, RETRY_CALLED, Reason
from dkv.recipes._work_queue.retry_policy import RetryPolicy
from dkv.recipes._work_queue.worker.claim_lease import BRIEF_WAIT_S, ClaimLease, start_cleanup
from dkv.recipes._work_queue.worker.clock import QueueClock

# Values of the attempts key. Both count as 0 crashes. Only data from before 2.0 has the first.
_INTERRUPTED_ONCE = b"0000"
_SUSPECT = b"+000"
# A rejection may persist, so the job waits even if its queue has no retry delay.
_MIN_DELAY_AFTER_REJECTION_S = 2.0


class ClaimState(Enum):
    """How far a claim has got. Whether its lease is lost is another matter."""

    HELD = auto()
    IN_DOUBT = auto()  # Held, but an acknowledgement was sent without a definite response.
    ENDED = auto()  # The job has failed, or was released or interrupted.
    ENDED_IN_DOUBT = auto()
    ACKNOWLEDGED = auto()


_HELD_STATES = (ClaimState.HELD, ClaimState.IN_DOUBT)


class QueueContext(NamedTuple):
    """What the claims of one queue object share."""

    kv: AsyncClient
    keys: QueueKeys
    ttl: float
    policy: RetryPolicy
    clock: QueueClock


class Claim:
    """One claim of a job.

    A worker that dies cannot record that, so the keys must show it. Invariants:

    - The claim's key outlasts its lease. An acknowledgement or a move deletes that key, and a
      release restores its previous state. So a claim finds it only after an *interruption*.
    - Before an interrupted job runs again, it gets an attempts key, so that the next claim finds a
      *suspect*.
    - That key holds the number of crashes to count if the current claim is interrupted. It starts
      at 0, because the cause may be another job, an outage, or a copy of the queue. Only a
      suspect's `start_attempt` raises it, which a worker calls once the job is its only one.
    - Every write is conditional on `held`, or on the lease alone if that gets no further claims.
    - Every way of ending the claim takes its key off the lease, even if the caller is cancelled.
      If a move is rejected, that happens only after the job's delay. Only `abandon` leaves it.

    Args:
        context: The queue.
        lease: The lease of the claim's key.
        job: The job, with the value of its attempts key as the note.
        revision: The revision that has taken it.

    Attributes:
        keys: The job's keys.
        revision: The revision that wrote the claim's key.
        value: The job's value.
        was_interrupted: Whether an earlier claim at this position was interrupted.
        is_suspect: Whether that happened more than once, so that the next time counts as a failure.
        crashes: How many of those interruptions count as failures.
        lost: Set when the lease is lost, or somebody else has deleted the claim's key.
        failure: Why this attempt has failed, once `fail` or `postpone` has been called.
    """

    def __init__(
        self, context: QueueContext, lease: ClaimLease, job: TakenKey, revision: int
    ) -> None:
        keys = context.keys.find_job(job.key)
        assert keys
        count = job.note
        self.keys = keys
        self.policy = context.policy
        self.lease = lease.lease
        self.revision = revision
        self.value = job.value
        self.was_interrupted = job.was_abandoned or count is not None
        self.is_suspect = count not in (None, _INTERRUPTED_ONCE)
        self.crashes = parse_crashes(count)
        self._failure = Reason(RETRY_CALLED)
        self.failure: Reason | None = None
        self.lost = lowlevel.AsyncLossEvent()
        self._state = ClaimState.HELD
        self._is_cancelled = False
        self._is_ending = False
        self._is_doomed = keys.is_doomed
        self._kv = context.kv
        self._clock = context.clock
        self._claim_lease = lease
        self._taken = job
        self._has_counted = False
        self._has_no_run = False
        self._is_revision_known = True
        self._on_lost: list[Callable[[], object]] = []
        self._owner_process = current_process()
        lease.add(keys.claim, self)

    @property
    def has_ended(self) -> bool:
        """Whether the job has been acknowledged, failed, released or interrupted."""
        return self._state not in _HELD_STATES

    @property
    def is_acknowledged(self) -> bool:
        """Whether the job is known to have been acknowledged."""
        return self._state is ClaimState.ACKNOWLEDGED

    @property
    def may_be_acknowledged(self) -> bool:
        """Whether an acknowledgement was sent without a definite response."""
        return self._state in (ClaimState.IN_DOUBT, ClaimState.ENDED_IN_DOUBT)

    @property
    def is_cancelled(self) -> bool:
        """Whether a worker has cancelled the handler, which then neither finishes nor fails."""
        return self._is_cancelled

    @property
    def expects_key(self) -> bool:
        """Whether its key must exist, because this worker has sent nothing that deletes it."""
        return not (self.has_ended or self._is_ending or self.lost.is_set())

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
        return self._is_doomed or self.policy.is_exhausted(self.failures)

    @property
    def remaining(self) -> float:
        """Seconds for which the claim is guaranteed not to expire, or 0 if it has ended."""
        return 0.0 if self.has_ended or self.lost.is_set() else self.lease.remaining

    @property
    def held(self) -> Compare:
        """A condition that is true until the claim ends. Raises `LeaseLost` in a forked child."""
        if self.is_inherited:
            self.lease.check()
        return AllOf(If.mod_revision(self.keys.claim) == self.revision, self.has_lease)

    @property
    def has_lease(self) -> Compare:
        """The part of `held` that a rollback needs, after which a revision can be used again."""
        return If.lease(self.keys.claim) == self.lease.id

    @property
    def is_last_run(self) -> list[Compare]:
        """Conditions that are true unless a put has asked for a run after this one."""
        if not (again := self.keys.again):
            return []
        if self._has_no_run:
            return [If.absent(again)]
        return [If.mod_revision(again) < self.revision + 1]

    def observe_loss(self, callback: Callable[[], object]) -> None:
        """Call a function in the event loop when the claim is lost."""
        if self.lost.is_set():
            callback()
        else:
            self._on_lost.append(callback)

    def report_loss(self) -> None:
        """Tell the observers that the claim is lost, unless it has ended."""
        if not self.has_ended and not self.lost.is_set():
            self.lost.set()
            for callback in self._on_lost:
                callback()

    async def start_attempt(self) -> bool:
        """Prepare to run the job. Return False, and end the claim, if it may not run after all."""
        try:
            if self.is_exhausted:
                await self._give_up()
            elif self.was_interrupted:
                await self._count_in_advance()
        except RequestError as error:
            logger.warning("cannot start %s: %s", self.keys.description, error)
        except asyncio.CancelledError:
            await self.release()
            raise
        if self.remaining:
            return True
        await self.release()
        return False

    def build_removal(self) -> list[Do]:
        """Return the operations of an acknowledgement, except those of a unique name."""
        claim = self.keys.claim
        return [
            Do(lowlevel.ops.Delete(key, self.revision)) if key is claim else Do.delete(key)
            for key in self.keys.in_order_of_ack(has_attempts=self.was_interrupted)
        ]

    def acknowledging(self) -> AbstractContextManager[None]:
        """Enclose the calls of `send_ack`, which may revoke the lease, until one has an outcome."""
        return self.lease.revoking() if self._claim_lease.ends_with(self) else nullcontext()

    async def send_ack(self, operations: Sequence[Do]) -> bool:
        """Remove the job in one transaction with other writes. Return whether it was held."""
        keys = self.keys
        removal = self.build_removal()
        if keys.name_hash and keys.again:
            # The operations may write the flag, but only if another job has the name by then.
            clearing = Do.txn([is_name_free(keys.queue, keys.name_hash)], [Do.delete(keys.again)])
            removal.insert(0, clearing)
        if ends_lease := self._claim_lease.ends_with(self):
            removal.append(Do.lease_revoke(self.lease))
        was_ending, self._is_ending = self._is_ending, True
        try:
            # The name is freed first, so that the operations can put a successor under it.
            outcome = await self._send_departure(
                lambda repeats: [*self._free_name(repeats), *operations, Do.txn(then=removal)]
            )
        except Rejected:
            self._is_ending = was_ending
            raise
        if outcome and ends_lease:
            self._claim_lease.mark_revoked()
        return bool(outcome)

    async def _send_departure(self, build: Callable[[bool], list[Do]]) -> Outcome:
        """Send the operations with which the job leaves its queue, if the claim is held.

        `build` is told whether they must add another run. That needs the job's value, which may be
        large, so the first request does without.
        """
        if not (is_last_run := self.is_last_run):
            return await self._kv.txn([self.held], build(False))
        outcome = await self._kv.txn([self.held, *is_last_run], build(False), [Do.txn([self.held])])
        if outcome or not outcome.results[0]:
            return outcome
        return await self._kv.txn([self.held], build(True))

    def _free_name(self, repeats: bool) -> list[Do]:
        """Return at most one operation, which frees a unique name, or passes it to another run."""
        keys = self.keys
        if not (keys.name and keys.name_hash):
            return []
        rerun = [build_unique_put(keys.queue, self.value, keys.name_hash)] if repeats else []
        return [Do.txn(then=[Do.delete(keys.name), *rerun])]

    def mark_ending(self) -> None:
        """Note that a write is about to be sent that deletes the claim's key."""
        self._is_ending = True

    def mark_acknowledged(self) -> None:
        """End the claim after an acknowledgement."""
        self._state = ClaimState.ACKNOWLEDGED
        self._leave()

    def mark_in_doubt(self) -> None:
        """Note that an acknowledgement was sent, and that its outcome is unknown."""
        if not self.is_acknowledged:
            self._state = ClaimState.ENDED_IN_DOUBT if self.has_ended else ClaimState.IN_DOUBT

    def mark_cancelled(self) -> None:
        """Note that a worker cancels the handler."""
        self._is_cancelled = True

    def record_failure(self, reason: Reason) -> None:
        """Say why this attempt has failed, in case it then ends as a failure."""
        self._failure = reason

    async def fail(self, delay: float | None) -> None:
        """Count this attempt as failed, and move the job. A `delay` of None makes that final."""
        failures = self.failures + 1
        reason = replace(self._failure, host=lowlevel.default_lock_value(self._kv))
        if delay is None and reason.error == RETRY_CALLED:
            reason = replace(reason, error=FAIL_CALLED)
        self.failure = reason
        if delay is None or self.policy.is_exhausted(failures):
            await self._move_to_dead_letters(failures, reason)
        else:
            await self._move_to_back(failures, delay, reason)

    async def postpone(self, delay: float) -> None:
        """Move the job as for a retry, with its reason, but without counting this attempt."""
        self.failure = replace(self._failure, host=lowlevel.default_lock_value(self._kv))
        await self._move_to_back(self.failures, delay, self.failure)

    def limit_attempts(self, max_attempts: int | None) -> None:
        """Give this job another limit than that of its queue."""
        self.policy = self.policy.with_max_attempts(max_attempts)

    async def release(self) -> None:
        """End the claim as if it had not been made. In an outage, continue in the background."""
        await release_all(self._kv, [self])

    def start_release(self) -> asyncio.Task[None]:
        """End a claim of this process, and undo it in the background."""
        return self._start_ending(self._build_undo())

    def abandon(self) -> None:
        """End a claim whose lease is lost, and leave its key on that lease until it expires."""
        self._mark_ended()

    async def revoke(self) -> None:
        """End the claim as the end of its lease would, which is an interruption."""
        if not self.has_ended and not self.is_inherited:
            timeout = self._kv.timeout if self.remaining else BRIEF_WAIT_S
            ending = self._start_ending([Do.put(self.keys.claim, b"")])
            await timers.wait([ending], timeout=timeout)

    async def _give_up(self) -> None:
        """Move a job that has no attempts left to the dead-letter queue, without running it."""
        self._has_no_run = True
        if not self.crashes:  # An earlier move was rejected.
            reason = await dead_letters.read_last_reason(self._kv, self.keys)
        else:
            reason = await dead_letters.read_crash_reason(self._kv, self.keys, self.revision)
        await self._move_to_dead_letters(self.failures, reason)

    async def _count_in_advance(self) -> None:
        """Record what it means if this attempt is interrupted too. Otherwise it gets one more."""
        keys = self.keys
        self._has_counted = True
        if self.is_suspect:
            # The width is fixed, because a value cannot grow at the storage quota.
            count = Do.put(keys.attempts, b"%04d" % (self.crashes + 1))
            with suppress(RequestError):
                if not await self._kv.txn([self.held], [count]):
                    self._leave(is_clean=False)
            return
        # Writing the claim again admits the new key to the quota's margin.
        holder = lowlevel.default_lock_value(self._kv)
        writes = [Do.put(keys.claim, holder, lease=self.lease), Do.put(keys.attempts, _SUSPECT)]
        try:
            outcome = await self.lease.transact([self.held], writes)
        except Rejected:
            return
        except RequestError, asyncio.CancelledError:
            # The release must go by the lease, which therefore must not take the job again.
            self._is_revision_known = False
            self._claim_lease.close()
            await self.release()
            raise
        if outcome:
            self.revision = outcome.store_revision
        else:
            self._leave(is_clean=False)

    async def _move_to_back(
        self, failures: int, delay: float, reason: Reason | None = None
    ) -> None:
        at_back = self.keys.at_back(self.revision, failures, is_doomed=self._is_doomed)
        try:
            await self._move_with_reason(self._delay(failures, delay) if delay else at_back, reason)
        except Rejected as error:
            logger.warning(
                "cannot move %s, so it stays claimed until its retry: %s",
                self.keys.description,
                error,
            )
            self._mark_ended()
            # If the client closes, now or during the delay, it revokes the lease instead.
            with suppress(Rejected):
                lowlevel.create_task(self._kv, self._move_later(at_back, delay))

    async def _move_to_dead_letters(self, failures: int, reason: Reason | None) -> None:
        """Move the job to the dead-letter queue, or to the back if that is rejected."""
        keys = self.keys
        queue = self.policy.dead_letter_queue
        letter = keys.as_dead_letter(queue, self.revision, failures)
        move = f"{keys.description} to dead-letter queue {queue.name!r}"
        dated = reason and replace(reason, time_ms=self._clock.now_ms())
        try:
            await dead_letters.register_queue(self._kv, keys.queue, queue)
            if await self._move_with_reason(letter, dated):
                logger.error("moved %s after attempt %d", move, failures)
        except asyncio.CancelledError:
            await self.release()
            raise
        except Rejected as error:
            logger.error("cannot move %s, and will try again later: %s", move, error)
            await self._move_as_stuck(failures, reason)

    async def _move_as_stuck(self, failures: int, reason: Reason | None) -> None:
        """Delay a job that belongs in the dead-letter queue, and let `check` see that."""
        self._is_doomed = True
        delay = max(self.policy.delay_after(failures), _MIN_DELAY_AFTER_REJECTION_S)
        target = self._delay(failures, delay)
        try:
            await self._move_with_reason(
                target, reason, Do.put(self.keys.queue.stuck, target.position)
            )
        except Rejected:
            # At the storage quota, the move may fit without the record.
            await self._move_to_back(failures, delay, reason)

    def _delay(self, failures: int, delay: float) -> JobKeys:
        due_ms = self._clock.due_ms(delay)
        return self.keys.delayed_until(due_ms, failures, is_doomed=self._is_doomed)

    async def _move_with_reason(self, target: JobKeys, reason: Reason | None, *also: Do) -> bool:
        move = partial(self._move, target, *also)
        try:
            return await dead_letters.move_with_reason(self._kv, move, target, reason)
        except asyncio.CancelledError:
            await self.release()  # The move may not have begun.
            raise

    async def _move(self, target: JobKeys, *also: Do) -> bool:
        """Return whether the job was moved. This ends the claim, unless it raises `Rejected`."""
        keys = self.keys
        stays = target.queue is keys.queue
        deletes = [Do.delete(key) for key in keys.in_order_of_removal(leaves_queue=False)]
        leaving = [Do.delete(key) for key in keys.in_order_of_removal()[len(deletes) :]]

        def build(repeats: bool) -> list[Do]:
            if repeats:
                # A request may not have room for the value twice.
                put = [Do(lowlevel.ops.Copy(keys.job, target.job)), *self._free_name(repeats)]
            else:
                put = [Do.put(target.job, self.value)]
            then = [*put, *also, *(() if stays else leaving)]
            # A job that an operator has deleted must not come back.
            return [Do.txn([If.exists(keys.job)], then, leaving), *deletes]

        self.mark_ending()
        pause = RetryPause(self._kv, f"record the failure of {keys.description}")
        is_in_doubt = False
        outcome = None
        try:
            while outcome is None:
                try:
                    if stays:
                        outcome = await self._kv.txn([self.held], build(False))
                    else:
                        outcome = await self._send_departure(build)
                except TRANSIENT_ERRORS as error:
                    # Otherwise a short outage would give the job an attempt beyond its limit.
                    if not self.remaining or is_out_of_space(error):
                        raise
                    is_in_doubt |= isinstance(error, Uncertain)
                    await pause.after(error)
        except (Exception, asyncio.CancelledError) as error:
            if not isinstance(error, Rejected):
                await self.revoke()
            raise
        pause.record_success()
        is_moved = outcome.results[0] if outcome else is_in_doubt and self.remaining
        self._leave(is_clean=bool(outcome))
        return bool(is_moved)

    async def _move_later(self, target: JobKeys, delay: float) -> None:
        """Hold the claim for the delay, and then try again."""
        await timers.sleep(max(delay, _MIN_DELAY_AFTER_REJECTION_S))
        try:
            await self._move(target)
        except RequestError as error:
            logger.warning("cannot record the failure of %s: %s", self.keys.description, error)
            await self._end(self._build_undo())

    def _build_undo(self) -> list[Do]:
        keys = self.keys
        taken = self._taken
        undo = [Do.put(keys.claim, b"") if taken.was_abandoned else Do.delete(keys.claim)]
        if self._has_counted:
            count = taken.note
            undo.append(Do.delete(keys.attempts) if count is None else Do.put(keys.attempts, count))
        return undo

    def _start_ending(self, operations: list[Do]) -> asyncio.Task[None]:
        lowlevel.claim_loop(self._kv)
        self._mark_ended()
        return start_cleanup(self._kv, partial(self._end, operations))

    async def _end(self, operations: list[Do]) -> None:
        """Take the claim's key off the lease.

        Leases do not expire while the cluster is down. So this retries even if the lease counts as
        lost, and the outage does not count against the job.
        """
        pause = RetryPause(self._kv, f"release {self.keys.description}")
        outcome = None
        try:
            while outcome is None:
                try:
                    if self._is_revision_known:
                        outcome = await self._kv.txn([self.held], operations)
                    else:
                        outcome = await self.lease.undo([self.has_lease], operations)
                except TRANSIENT_ERRORS as error:
                    await pause.after(error)
            pause.record_success()
        except RequestError as error:
            logger.warning("cannot record the release of %s: %s", self.keys.description, error)
        finally:
            self._leave(is_clean=bool(outcome))

    def _mark_ended(self) -> None:
        if not self.has_ended:
            self._state = (
                ClaimState.ENDED_IN_DOUBT if self.may_be_acknowledged else ClaimState.ENDED
            )

    def _leave(self, *, is_clean: bool = True) -> None:
        """Give up the lease. Unless `is_clean`, the key may still be on it, maybe renamed."""
        self._mark_ended()
        if not is_clean:
            self._claim_lease.close()
        self._claim_lease.remove(self.keys.claim, self)


async def release_all(kv: AsyncClient, claims: Iterable[Claim]) -> None:
    """Release several claims at once. That continues in an outage, or if this is cancelled."""
    if claims := [claim for claim in claims if not claim.has_ended and not claim.is_inherited]:
        are_held = all(claim.remaining for claim in claims)
        timeout = kv.timeout if are_held else BRIEF_WAIT_S
        await timers.wait([claim.start_release() for claim in claims], timeout=timeout)
