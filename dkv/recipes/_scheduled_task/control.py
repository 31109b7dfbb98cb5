"""`AsyncScheduleControl`: checks, pauses and triggers a task from outside its replicas.

A pause is kept after its end, because the replicas must leave out its runs, and none may be up at
that time. A later pause deletes it once the record has passed it.

A request is an empty key with the requester's lease. The transaction that claims its run writes
the claim into it, and the requester withdraws it by deleting it. Only one of the two can succeed.
"""

from contextlib import suppress
from datetime import datetime

from msgspec import Struct
from msgspec.structs import replace

from dkv._compat import timers
from dkv._pause import Pause, begin_pause, encode_pause, parse_pause
from dkv._schedule_record import parse_attempt
from dkv.client import AsyncClient, Code, DkvError, Do, If, Invalid, Item, Rejected, Uncertain
from dkv.recipes._base import (
    TRANSIENT_ERRORS,
    Key,
    RetryPause,
    name_prefix,
    read_now,
    require_async_client,
    to_text,
)
from dkv.recipes._checks import check_seconds
from dkv.recipes._permit import wait_for_change
from dkv.recipes._scheduled_task.check import DEFAULT_MAX_OVERDUE_S, ScheduleHealth, find_problems
from dkv.recipes._scheduled_task.keys import CONTROL_MARKER, PAUSES, REQUESTS, RUN_LOCK
from dkv.recipes._scheduled_task.record import RecordStore, StoredRecord
from dkv.recipes._scheduled_task.status import ScheduleStatus, build_status_read

_DEFAULT_TIMEOUT_S = 30.0
# How long a request outlives a requester that was killed.
_REQUEST_TTL_S = 10.0
# Pauses pile up only while no replica is up, and each read of the task includes them.
_MAX_EARLIER_PAUSES = 16


class ScheduleNotFound(Invalid):
    """No scheduled task of this name has ever started, or its record was deleted."""


class RunNotStarted(DkvError, TimeoutError):
    """No replica has taken up a request in time. It was withdrawn, so its run never starts."""


class TriggeredRun(Struct, frozen=True):
    """A run that a replica has taken up.

    Attributes:
        due: When it was requested. The function gets this as its due time.
        requested_by: The user that has requested it.
        host: The host name and process id of the replica.
    """

    due: datetime
    requested_by: str
    host: str


class AsyncScheduleControl:
    """The asynchronous version of `ScheduleControl`, which describes the arguments."""

    def __init__(self, kv: AsyncClient, name: Key) -> None:
        require_async_client(kv, self)
        self._kv = kv
        self._prefix = name_prefix(name)
        self._description = f"scheduled task {to_text(self._prefix[:-1])!r}"
        self._store = RecordStore(kv, self._prefix[:-1])

    async def status(self) -> ScheduleStatus:
        """Read the status: the latest run, the next due time and any pause.

        Returns:
            The status. If there is no such task, its `outcome` is "missing".
        """
        return await self._read_status(read_now(self._kv))

    async def check(
        self, *, max_overdue: float = DEFAULT_MAX_OVERDUE_S, max_duration: float | None = None
    ) -> ScheduleHealth:
        """Check the schedule, for monitoring.

        It fails if its record is missing or damaged, if its latest run was skipped, if no attempt
        has succeeded since one failed or was interrupted, or if it exceeds a limit. During a pause,
        it fails only for `max_duration`, or once a pause without an end is a day old.

        Args:
            max_overdue: Seconds for which a run may be due without starting.
            max_duration: Seconds for which a run may be in progress. Default: no limit.

        Returns:
            The status and its problems. The result is true if there are none.

        Raises:
            Invalid: A limit is negative.
        """
        check_seconds("max_overdue", max_overdue)
        if max_duration is not None:
            check_seconds("max_duration", max_duration)
        now = read_now(self._kv)  # After the read, its delay would count against the schedule.
        status = await self._read_status(now)
        return ScheduleHealth(status, tuple(find_problems(status, now, max_overdue, max_duration)))

    async def pause(self, duration: float | None = None) -> Pause:
        """Let no scheduled run or retry start. A run in progress continues.

        Runs that are due during the pause are not made up. If the task is already paused, this
        replaces the end and the author of that pause.

        Args:
            duration: Seconds until the pause ends by itself. Default: it lasts until `resume`.

        Returns:
            The pause.

        Raises:
            ScheduleNotFound: There is no such task.
            Invalid: `duration` is not positive, or the task's key holds something else.
        """
        while True:
            stored = await self._read()
            now = read_now(self._kv)
            current = stored.controls.active_pause(now)
            pause = begin_pause(now, duration, current)
            if written := await self._write_pause(pause, stored, is_new=current is None):
                return written

    async def resume(self) -> bool:
        """End the pause. The task continues with its next due time.

        Returns:
            Whether the task was paused.

        Raises:
            ScheduleNotFound: There is no such task.
            Invalid: The task's key holds something else.
        """
        while True:
            stored = await self._read()
            now = read_now(self._kv)
            if (current := stored.controls.active_pause(now)) is None:
                return False
            if await self._write_pause(replace(current, until=now), stored, is_new=False):
                return True

    async def run(self, *, timeout: float | None = None) -> TriggeredRun:
        """Ask for an extra run, also during a pause, and wait until a replica has taken it up.

        The run gets one attempt, and moves no due time. If the call is cancelled or interrupted,
        the request is withdrawn, unless it has been taken up.

        Args:
            timeout: Seconds to wait. By default, the call waits for a run that is in progress,
                however long that takes, and then for 30 seconds.

        Returns:
            The run, which may not have finished. The task's record gets its outcome.

        Raises:
            RunNotStarted: No replica has taken the request up in time.
            ScheduleNotFound: There is no such task.
            Invalid: `timeout` is negative, or the task's key holds something else.
            Uncertain: The run may have started, or may yet start.
        """
        if timeout is not None:
            check_seconds("timeout", timeout)
        await self._read()
        async with self._kv.lease(_REQUEST_TTL_S) as lease:
            key = b"%b%b%x" % (self._prefix, REQUESTS, lease.id)
            puts = [Do.put(key, b"", lease=lease), self._mark_change()]
            revision = (await self._kv.txn(then=puts)).store_revision
            try:
                if timeout is None:
                    await self._wait_for_earlier_holder(revision)
                with suppress(TimeoutError):
                    async with timers.timeout(_DEFAULT_TIMEOUT_S if timeout is None else timeout):
                        await self._wait_for_change(key, revision)
                return await self._settle(key, revision)
            except Rejected as error:
                raise self._unknown_outcome(error.code, str(error)) from None

    def _mark_change(self) -> Do:
        return Do.put(self._prefix + CONTROL_MARKER, b"")

    async def _read_status(self, now: datetime) -> ScheduleStatus:
        read = build_status_read(self._prefix, now)
        outcome = await self._kv.txn(then=[read], consistency="linearizable")
        status: ScheduleStatus = outcome.results[0]
        return status

    async def _read(self) -> StoredRecord:
        stored = await self._store.read()
        if stored.record is None:
            raise ScheduleNotFound(
                Code.BAD_REQUEST,
                f"there is no {self._description}; check the name with "
                "`dkvctl schedule list PREFIX`, and that a replica has started",
            )
        return stored

    async def _write_pause(
        self, pause: Pause, stored: StoredRecord, *, is_new: bool
    ) -> Pause | None:
        """Add a pause or replace the last one. Return None if the task's keys have changed."""
        assert stored.record
        earlier = stored.pause_items
        if is_new:
            key = self._next_pause_key(earlier)
        else:
            key = earlier[-1].key
            earlier = earlier[:-1]
        needed = [
            item
            for item in earlier
            if (until := parse_pause(item).until) and until > stored.record.next_due
        ][-_MAX_EARLIER_PAUSES:]
        deletions = [Do.delete(item.key) for item in earlier if item not in needed]
        # The record may change meanwhile, or else a busy task could never be paused.
        conditions = [If.exists(self._prefix[:-1]), self._store.has_same_controls(stored)]
        operations = [
            *deletions,
            self._mark_change(),
            Do.put(key, encode_pause(pause)),
            Do.get(key),
        ]
        outcome = await self._kv.txn(conditions, operations)
        return parse_pause(outcome.results[-1]) if outcome else None

    def _next_pause_key(self, pauses: tuple[Item, ...]) -> bytes:
        start = self._prefix + PAUSES
        numbers = [item.key.removeprefix(start) for item in pauses]
        return b"%b%010d" % (start, max(map(int, filter(bytes.isdigit, numbers)), default=0) + 1)

    async def _wait_for_earlier_holder(self, revision: int) -> None:
        """Wait for a turn from before the request. A later one would have seen the request."""
        with suppress(*TRANSIENT_ERRORS):
            holder = await self._kv.election(self._prefix + RUN_LOCK).leader()
            if holder and holder.create_revision < revision:
                await self._wait_for_change(holder.key, holder.mod_revision)

    async def _wait_for_change(self, key: bytes, mod_revision: int) -> None:
        pause = RetryPause(self._kv, f"wait for a run of {self._description}")
        while True:
            try:
                is_unchanged = If.mod_revision(key) == mod_revision
                if not (outcome := await self._kv.txn([is_unchanged], consistency="linearizable")):
                    return
                await wait_for_change(self._kv, outcome.store_revision, pause, key=key)
            except TRANSIENT_ERRORS as error:
                await pause.after(error)

    async def _settle(self, key: bytes, revision: int) -> TriggeredRun:
        """Withdraw the request if it is still open, or else return its run."""
        is_open = If.mod_revision(key) == revision
        count_holders = Do.list(self._prefix + RUN_LOCK + b"/", keys_only=True, limit=1)
        outcome = await self._kv.txn([is_open], [Do.delete(key), count_holders], [Do.get(key)])
        if outcome:
            cause = "check that a replica is up"
            if outcome.results[-1].items:
                cause = "another run is in progress, so allow more time"
            raise RunNotStarted(
                f"no replica of {self._description} has taken up the request in time, so it was "
                f"withdrawn; {cause}"
            )
        (item,) = outcome.results
        if (claim := parse_attempt(item.value) if item else None) is None:
            raise self._unknown_outcome(Code.LEASE_NOT_FOUND, "it has expired or was deleted")
        return TriggeredRun(claim.due, claim.requested_by or "", claim.host)

    def _unknown_outcome(self, code: Code, cause: str) -> Uncertain:
        message = (
            f"lost track of the request for a run of {self._description}: {cause}; check whether "
            "it has run with `dkvctl schedule list PREFIX`"
        )
        return Uncertain(code, message, "unknown")
