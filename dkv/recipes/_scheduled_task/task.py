"""`AsyncScheduledTask`: waits for each run, competes for it, and calls the function.

Everything that happens under a lock is a *turn*. A turn has its own asyncio task, so that `close`
cannot interrupt it between a claim and its outcome.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

from msgspec.structs import replace

from dkv import lowlevel
from dkv._compat import timers
from dkv._compat.failures import is_failure
from dkv._schedule_record import Record, RunAttempt
from dkv._unix_time import from_unix_ms
from dkv.client import (
    AsyncClient,
    AsyncElection,
    AsyncLeaderPermit,
    Code,
    Invalid,
    Item,
    RequestError,
    Uncertain,
)
from dkv.recipes._base import (
    CURABLE_ERRORS,
    RETRY_DELAY_S,
    Key,
    LoggedFailure,
    RetryPause,
    invoke,
    logger,
    name_prefix,
    read_now,
    to_text,
)
from dkv.recipes._checks import check_count, check_has_run, check_seconds, to_exc_info
from dkv.recipes._draining import AsyncDrainingRecipe
from dkv.recipes._function_recipe import AsyncFunctionRecipe, BaseLeadership
from dkv.recipes._scheduled_task.changes import ChangeFeed
from dkv.recipes._scheduled_task.keys import RUN_LOCK, START_LOCK
from dkv.recipes._scheduled_task.planner import Absence, Planner
from dkv.recipes._scheduled_task.record import RecordStore, StoredRecord
from dkv.recipes._scheduled_task.schedule import parse_schedule
from dkv.recipes._scheduled_task.slots import SlotPlace, Slots
from dkv.recipes._scheduled_task.task_log import TaskLog

# A recorded due time only rises, so one that is far ahead would stop all replicas until then.
_MAX_CLOCK_LEAD = timedelta(seconds=60)
# A full store still admits a lock, so each try adds to its history before the claim is rejected.
_QUOTA_DELAY_S = 5.0

# The work of a turn. It gets the permit, and a time that is safe to record.
_Turn = Callable[[AsyncLeaderPermit, datetime], Awaitable[None]]
# The task that was last started for each client's `id` and each name.
_started_tasks: WeakValueDictionary[tuple[int, bytes], AsyncScheduledTask] = WeakValueDictionary()


class _ClockError(Invalid):
    """Two clocks disagree by too much."""

    def __init__(self, now: datetime, comparison: str) -> None:
        super().__init__(
            Code.BAD_REQUEST, f"this host's clock is at {now.isoformat()}, but {comparison}"
        )


class Presence(NamedTuple):
    """What a task and the list of its application's entries tell each other.

    Attributes:
        find_absence: Returns when the entry was missing from the list, or None if it was not.
        is_stored: Set once the record has this replica's schedule, and accounts for any absence.
    """

    find_absence: Callable[[], Awaitable[Absence | None]]
    is_stored: asyncio.Event


class AsyncScheduledRun(BaseLeadership):
    """One attempt of a run, which an `AsyncScheduledTask` passes to its function.

    Attributes:
        due: When the run was due, as an aware datetime in the task's time zone.
        attempt: The number of this attempt, from 1.
        requested_by: The user that has triggered the run, or None if it is a scheduled one. A
            triggered run is due when it was requested.
    """

    def __init__(
        self, permit: AsyncLeaderPermit, due: datetime, attempt: int, requested_by: str | None
    ) -> None:
        super().__init__(permit)
        self.due = due
        self.attempt = attempt
        self.requested_by = requested_by


class AsyncScheduledTask(AsyncDrainingRecipe, AsyncFunctionRecipe):
    """The asynchronous version of `ScheduledTask`, which describes the arguments.

    Its function is a coroutine function, which gets an `AsyncScheduledRun`. The task stops it by
    cancelling it. It must not block the event loop, which renews the run's lease::

        async with AsyncScheduledTask(kv, "shop/cleanup", clean_up, every=60):
            await serve()
    """

    def __init__(
        self,
        kv: AsyncClient,
        name: Key,
        function: Callable[[AsyncScheduledRun], Awaitable[object]],
        *,
        cron: str | None = None,
        seconds_first: bool = False,
        every: float | None = None,
        timezone: str = "UTC",
        ttl: float = 10.0,
        max_attempts: int = 1,
        retry_delay: float = 5.0,
        max_delay: float | None = None,
        shutdown_timeout: float | None = None,
    ) -> None:
        self._prefix = name_prefix(name)
        key = self._prefix[:-1]
        description = f"scheduled task {to_text(key)!r}"
        super().__init__(kv, description, function, shutdown_timeout=shutdown_timeout)
        kv.lease(ttl)  # This validates the TTL without a request.
        max_delay = math.inf if max_delay is None else max_delay
        check_count("max_attempts", max_attempts)
        check_seconds("retry_delay", retry_delay)
        check_seconds("max_delay", max_delay)
        if not max_delay:
            message = "`max_delay` is 0, which would skip every run; allow at least a few seconds"
            raise Invalid(Code.BAD_REQUEST, message)
        schedule = parse_schedule(cron, every, timezone, seconds_first=seconds_first)
        self._planner = Planner(schedule, max_attempts, retry_delay, max_delay)
        self._store = RecordStore(kv, key)
        self._ttl = ttl
        self._pause = RetryPause(kv, f"run {self._description}")
        self._slots: Slots | None = None
        self._presence: Presence | None = None
        feed = ChangeFeed(kv, self._prefix + b".")
        self._own_feed: ChangeFeed | None = feed
        self._changes = feed.subscribe(key)
        self._identity = (id(kv), self._prefix)
        self._reset_state()

    def _request_close(self) -> None:
        if _started_tasks.get(self._identity) is self:
            del _started_tasks[self._identity]  # A successor need not wait for the last run.
        super()._request_close()

    def _start_task(self) -> None:
        other = _started_tasks.get(self._identity)
        if other and other.running:
            raise Invalid(
                Code.BAD_REQUEST,
                f"another {self._description} is running on this client, and the two would take "
                "each other's runs; give each task its own name, or each replica its own client",
            )
        super()._start_task()
        _started_tasks[self._identity] = self

    def _omit_absent_runs(self, presence: Presence) -> None:
        """Start as a new task does if a run was due during an absence, instead of making it up."""
        self._presence = presence

    def _share_feed(self, feed: ChangeFeed) -> None:
        """Rely on the caller's feed, which must also cover the record, and run no own one."""
        self._own_feed = None
        self._changes = feed.subscribe(self._prefix[:-1])

    def _share_slots(self, slots: Slots) -> None:
        """Call the function only while no other task in the same slot calls its own.

        A task waits for its slot before it claims its run. So the wait costs the run no attempt,
        and leaves it to any replica that is free. It does not count towards `max_delay` either.
        """
        self._slots = slots

    def _reset_state(self) -> None:
        self._is_stopping = False
        self._place: SlotPlace | None = None
        self._call: asyncio.Task[RunAttempt] | None = None
        self._claim: RunAttempt | None = None  # The attempt that `_call` makes.
        # From when the schedule applies, if the record turns out to be missing or to have another.
        self._checked_at = read_now(self._kv)
        # This replica's place in its own schedule, or None until it has stored that schedule.
        self._handled_until: datetime | None = None
        # How long the task has waited for its slot since its record has had this next due time.
        self._waited = timedelta()
        self._waited_for: datetime | None = None
        self._log = TaskLog(self._kv, self._description, self._planner.schedule)

    def _is_waiting_for_caller(self) -> bool:
        work = self._find_calling_work()
        return work is not None and work is self._call and not work.done()

    # -- following the schedule ------------------------------------------------------------------
    async def _run(self) -> None:
        self._reset_state()
        if self._own_feed is None:
            await self._follow_schedule()
        else:
            async with self._child_task(self._own_feed.follow()):
                await self._follow_schedule()

    async def _follow_schedule(self) -> None:
        while True:
            try:
                await self._step()
            except RequestError as error:
                # A wrong clock may be another host's, and must not keep an application down.
                if not self._is_ready and not isinstance(error, _ClockError):
                    raise
                self._set_ready()
                await self._pause.after(error)
                if error.code is Code.QUOTA_EXCEEDED:
                    await timers.sleep(_QUOTA_DELAY_S)

    async def _step(self) -> None:
        """Read the record, and then wait for the next run, or try to change the record."""
        self._changes.reset()
        stored = await self._store.read()
        record = stored.record
        is_returning = record is not None and await self._is_returning(record)
        now = read_now(self._kv)
        if record and record.handled_until > now + _MAX_CLOCK_LEAD:
            raise _ClockError(
                now,
                f"the task's record has reached {record.handled_until.isoformat()}; correct this "
                "clock, or delete the task's key if its time is wrong",
            )
        if is_returning:
            await self._start_turn(stored, partial(self._store_return, stored))
            return
        if record and record.schedule == self._planner.schedule.description:
            self._handled_until = record.handled_until
        if record is None or self._handled_until is None:
            await self._start_turn(stored, partial(self._store_schedule, stored))
            return
        if self._presence:
            self._presence.is_stored.set()
        self._set_ready()
        self._log.warn_of_rival_schedule(record)
        record = self._planner.adopt(record, since=self._handled_until)
        self._checked_at = now
        wake_time = self._planner.wake_time(record, stored.controls, now)
        if wake_time is None or now < wake_time:
            self._pause.record_success()
            await self._changes.sleep_until(wake_time, stored.store_revision)
            # A shared feed also covers the record, which spares a burst a read for each task.
            if self._own_feed or self._changes.has_changed_since(stored.store_revision):
                return
            self._checked_at = read_now(self._kv)
        await self._run_when_free(stored, record)

    async def _run_when_free(self, stored: StoredRecord, record: Record) -> None:
        """Try to take a turn, or else wait until the lock's holder has finished."""
        if stored.holder:
            await self._wait_for_holder(stored.holder, stored)
            return
        try:
            await self._take_slot(record)
            # During the wait for the slot, another replica has often taken the run.
            if not self._changes.has_changed_since(stored.store_revision):
                await self._compete(RUN_LOCK, partial(self._advance, stored, record))
        finally:
            self._leave_slot()

    async def _is_returning(self, record: Record) -> bool:
        if self._presence is None or self._handled_until is not None:
            return False
        absence = await self._presence.find_absence()
        return bool(absence and self._planner.was_due_during(absence, record, self._checked_at))

    async def _take_slot(self, record: Record) -> None:
        """Wait for a slot, if the task shares any, and note how long that took."""
        if self._slots is None:
            return
        if self._waited_for != record.next_due:
            self._waited_for = record.next_due
            self._waited = timedelta()
        # The record decides, or else each replica would have to see the task fail for itself.
        slot = self._slots.failing if record.latest_failure else self._slots.healthy
        self._place = await self._wait_in_slot(slot.admit())

    async def _wait_in_slot[T](self, waiting: Awaitable[T]) -> T:
        asked_at = read_now(self._kv)
        result = await waiting
        self._waited += read_now(self._kv) - asked_at
        return result

    def _leave_slot(self) -> None:
        if self._place:
            self._place.leave()
            self._place = None

    async def _start_turn(self, stored: StoredRecord, work: _Turn) -> None:
        """Take a turn under a lock of its own, so that a start does not wait for a long run."""
        if holder := await self._kv.election(self._prefix + START_LOCK).leader():
            await self._wait_for_holder(holder, stored)
        else:
            await self._compete(START_LOCK, work)

    async def _wait_for_holder(self, holder: Item, stored: StoredRecord) -> None:
        # Nobody queues for the lock, where a dead waiter would delay the next run.
        self._pause.record_success()
        async with self._child_task(self._log.warn_of_other_holder(holder, self._store)):
            await self._changes.wait_for_change(max(stored.store_revision, holder.mod_revision))

    async def _compete(self, lock_name: bytes, work: _Turn) -> None:
        lock = self._kv.election(self._prefix + lock_name, ttl=self._ttl)
        turn = asyncio.create_task(self._try_turn(lock, work))
        # After `close`, nobody is left to hear that a request has failed.
        turn.add_done_callback(lambda turn: turn.cancelled() or turn.exception())
        try:
            await asyncio.wait([turn])
        except asyncio.CancelledError:
            await self._end_turn(turn)
            raise
        self._leave_slot()
        if not turn.result():
            await timers.sleep(RETRY_DELAY_S)

    async def _end_turn(self, turn: asyncio.Task[bool]) -> None:
        """Give the function time to finish, and then the turn to record its outcome."""
        self._is_stopping = True
        if (call := self._call) and not call.done():
            await self._drain({call: str(self._claim)})
            await self._stop_function(call)
        await timers.wait([turn], timeout=self._kv.timeout)
        turn.cancel()

    # -- a turn ----------------------------------------------------------------------------------
    async def _try_turn(self, lock: AsyncElection, work: _Turn) -> bool:
        """Return False if the lock is taken."""
        place = self._place
        asked_at = read_now(self._kv)
        permit = await lock.campaign(lowlevel.default_lock_value(self._kv), timeout=0)
        if permit is None:
            return False
        try:
            if own_key := await lock.leader():
                locked_at = from_unix_ms(own_key.timestamp_ms)
                if asked_at > locked_at + _MAX_CLOCK_LEAD:
                    raise _ClockError(
                        asked_at,
                        f"that of dkv's leader is at {locked_at.isoformat()}; synchronise them",
                    )
                if place and not await self._wait_in_slot(place.wait_to_call()):
                    return True
                # If the clock has jumped since, the next turn checks it again.
                now = read_now(self._kv)
                if now <= locked_at + _MAX_CLOCK_LEAD and not self._is_stopping:
                    await work(permit, now)
            if place:
                await place.wait_for_batch()
        finally:
            await permit.release()
        return True

    async def _store_schedule(
        self, stored: StoredRecord, permit: AsyncLeaderPermit, now: datetime
    ) -> None:
        record = self._planner.adopt(stored.record, since=min(self._checked_at, now))
        if await self._store.write(record, stored, permit.held):
            self._handled_until = record.handled_until
            self._log.report_new_schedule(stored.record, record)

    async def _store_return(
        self, stored: StoredRecord, permit: AsyncLeaderPermit, now: datetime
    ) -> None:
        assert stored.record
        since = min(self._checked_at, now)
        record = self._planner.adopt(replace(stored.record, since=since), since)
        if await self._store.write(record, stored, permit.held):
            self._log.report_return(record)

    async def _advance(
        self, stored: StoredRecord, record: Record, permit: AsyncLeaderPermit, now: datetime
    ) -> None:
        """Write the next record, and make the attempt that it claims, if any."""
        host = lowlevel.default_lock_value(self._kv)
        controls = stored.controls
        updated = self._planner.advance(record, controls, now, host, permit.token, self._waited)
        if updated == record:  # The clock has stepped back.
            return
        claim = updated.running_attempt
        try:
            if not await self._store.write(updated, stored, permit.held):
                return
        except Uncertain:
            self._log.report_losses(record, updated)
            if claim:
                await self._record_outcome(replace(claim, outcome="released"), stored, updated)
            raise
        self._pause.record_success()
        self._log.report_losses(record, updated)
        if claim:
            next_due = None if controls.active_pause(now) else updated.next_due
            ended = await self._attempt(claim, permit, next_due)
            await self._record_outcome(ended, stored, updated)

    async def _record_outcome(
        self, attempt: RunAttempt, before_claim: StoredRecord, claimed: Record
    ) -> None:
        action = f"record the outcome {attempt.outcome!r} of {self._description}"
        pause = RetryPause(self._kv, action)
        try:
            while True:
                try:
                    await self._store.finish(attempt, before_claim, claimed)
                    break
                except CURABLE_ERRORS as error:
                    await pause.after(error)
        except RequestError, asyncio.CancelledError:
            logger.warning("could not %s, so %s may count as interrupted", action, attempt)
            raise
        pause.record_success()

    # -- calling the function --------------------------------------------------------------------
    async def _attempt(
        self, claim: RunAttempt, permit: AsyncLeaderPermit, next_due: datetime | None
    ) -> RunAttempt:
        """Run the function until it ends, and stop it if the lock is lost."""
        started_s = lowlevel.current_time(self._kv)
        self._claim = claim
        call = self._call = asyncio.create_task(self._call_function(claim, permit))
        loss = asyncio.create_task(permit.lost.wait())
        warning = asyncio.create_task(self._log.warn_if_overdue(claim, next_due))
        try:
            await asyncio.wait([call, loss], return_when=asyncio.FIRST_COMPLETED)
        finally:
            loss.cancel()
            warning.cancel()
            await self._stop_function(call)
        self._leave_slot()  # The next task's claim then shares a message with this outcome.
        # The wall clock was checked only at the start.
        duration = timedelta(seconds=lowlevel.current_time(self._kv) - started_s)
        ended = replace(claim, outcome="released") if call.cancelled() else call.result()
        return replace(ended, finished_at=claim.started_at + duration)

    async def _call_function(self, claim: RunAttempt, permit: AsyncLeaderPermit) -> RunAttempt:
        # The process may have been paused or closed since it sent the claim.
        if not permit.remaining or self._is_stopping:
            return replace(claim, outcome="released")
        self._mark_as_work()
        logger.info("%s: %s is starting", self._description, claim)
        due = claim.due.astimezone(self._planner.schedule.zone)
        try:
            run = AsyncScheduledRun(permit, due, claim.attempt, claim.requested_by)
            check_has_run(self._function, await invoke(self._function, run))
        except asyncio.CancelledError:
            logger.error("%s: %s was cancelled", self._description, claim)
            return replace(claim, outcome="interrupted")
        except LoggedFailure as failure:
            return replace(claim, outcome="failed", error=failure.type_name)
        except BaseException as error:
            if not is_failure(error):
                raise
            self._log_failure(error)
            return replace(claim, outcome="failed", error=type(error).__name__)
        logger.info("%s: %s has succeeded", self._description, claim)
        return replace(claim, outcome="succeeded")

    def _log_failure(self, error: BaseException) -> None:
        logger.error(
            "%s: %s has failed", self._description, self._claim, exc_info=to_exc_info(error)
        )
