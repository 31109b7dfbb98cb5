"""`Planner`: decides from a task's record, its controls and the time what happens next."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from dkv._pause import Pause
from dkv._schedule_record import Record, RunAttempt, SkippedRuns
from dkv._unix_time import from_unix_ms
from dkv.client import Item
from dkv.recipes._scheduled_task.schedule import TaskSchedule


class Absence(NamedTuple):
    """What is known of a time in which a task was not part of its application.

    Attributes:
        since: When the task was removed.
        seen_at: When it was last known to be absent.
    """

    since: datetime
    seen_at: datetime


class Controls(NamedTuple):
    """What operators have asked of a task.

    Attributes:
        pauses: Its pauses, oldest first. Only the last can be active.
        request: The key of the next request for a run.
    """

    pauses: tuple[Pause, ...] = ()
    request: Item | None = None

    def active_pause(self, now: datetime) -> Pause | None:
        """Return the pause that has yet to end, if any."""
        return self.pauses[-1] if self.pauses and self.pauses[-1].is_active(now) else None


@dataclass(frozen=True)
class Planner:
    """The options of `ScheduledTask` that decide which runs start."""

    schedule: TaskSchedule
    max_attempts: int
    retry_delay_s: float
    max_delay_s: float

    def adopt(self, record: Record | None, since: datetime) -> Record:
        """Return the record with this schedule. If that is a change, it applies after `since`."""
        description = self.schedule.description
        if record is None:
            return Record(description, since, self.schedule.next_after(since))
        if record.schedule != description:
            record = replace(record, schedule=description, since=since)
        return self._with_next_due(record)

    def was_due_during(self, absence: Absence, record: Record, returned_at: datetime) -> bool:
        """Return whether a run was due while the task was absent, so that nobody has missed it."""
        if record.handled_until > absence.seen_at:  # Some replica has had the task since.
            return False
        return self.schedule.next_after(max(record.handled_until, absence.since)) <= returned_at

    def wake_time(self, record: Record, controls: Controls, now: datetime) -> datetime | None:
        """Return from when `advance` has work to do with the result of `adopt`, if ever."""
        if record.running_attempt or _released_trigger(record) or controls.request:
            return now
        if self._omit_paused_runs(record, controls, now) != record:
            return now  # Until that is stored, monitoring takes those runs for overdue.
        if pause := controls.active_pause(now):
            return pause.until
        return self._next_start(record, now)

    def advance(
        self,
        record: Record,
        controls: Controls,
        now: datetime,
        host: str,
        token: int,
        waited: timedelta,
    ) -> Record:
        """Return the next record. If it has a running attempt, that is the caller's claim.

        The caller must hold the lock. `waited` is how long it has waited for its slot, which does
        not count as a delay.
        """
        if last := record.running_attempt:
            # Its replica no longer holds the lock, and has recorded no outcome.
            return record.with_outcome(replace(last, outcome="interrupted", finished_at=now))
        skipped = record.skipped
        record = self._omit_paused_runs(record, controls, now)
        if record.skipped != skipped:
            return record  # A record holds one span, which the claim could replace.
        # Requests come first, because a task whose runs overrun always has one that is due.
        claim = RunAttempt(now, 1, host, token, "running", now)
        if last := _released_trigger(record):
            return record.with_claim(replace(claim, due=last.due, requested_by=last.requested_by))
        if request := controls.request:
            due = from_unix_ms(request.timestamp_ms)
            return record.with_claim(replace(claim, due=due, requested_by=request.author))
        if controls.active_pause(now) or now < self._next_start(record, now):
            return record
        return self._claim_scheduled_run(record, claim, waited)

    def _omit_paused_runs(self, record: Record, controls: Controls, now: datetime) -> Record:
        """Return the record after the pauses that have ended, up to the first that skips runs."""
        for pause in controls.pauses:
            if pause.until is None or pause.is_active(now):
                continue
            before = pause.since - timedelta.resolution
            if self.schedule.next_after(max(record.handled_until, before)) >= pause.until:
                continue  # It has no runs, or none are left. What it has held up is still to do.
            first = self._first_unstarted(record)
            record = self._with_next_due(replace(record, since=pause.until - timedelta.resolution))
            # As ever, a run that has not started when the next is due is skipped.
            if first <= before:
                return replace(
                    record, skipped=SkippedRuns(first, self.schedule.latest(first, before))
                )
        return record

    def _next_start(self, record: Record, now: datetime) -> datetime:
        """Return when the next attempt of a scheduled run is due."""
        if (last := self._unfinished_attempt(record)) is None:
            return record.next_due
        if last.outcome == "released":
            return now
        ended_at = last.finished_at or last.started_at
        time_left_s = (record.next_due - ended_at).total_seconds()
        if self.retry_delay_s >= time_left_s:
            return record.next_due
        return ended_at + timedelta(seconds=self.retry_delay_s)

    def _claim_scheduled_run(self, record: Record, claim: RunAttempt, waited: timedelta) -> Record:
        """Give the claim its due time and number, or skip the runs that are too late."""
        now = claim.started_at
        last = self._unfinished_attempt(record)
        if last and (number := _next_number(last)) > 1 and now < record.next_due:
            return record.with_claim(replace(claim, due=last.due, attempt=number))
        first_missed = self._first_unstarted(record)
        due = self.schedule.latest(first_missed, now)
        if (now - waited - due).total_seconds() > self.max_delay_s:
            return self._with_next_due(replace(record, skipped=SkippedRuns(first_missed, due)))
        if due > first_missed:
            last_missed = self.schedule.latest(first_missed, due - timedelta.resolution)
            record = replace(record, skipped=SkippedRuns(first_missed, last_missed))
        return self._with_next_due(record.with_claim(replace(claim, due=due)))

    def _first_unstarted(self, record: Record) -> datetime:
        last = self._unfinished_attempt(record)
        return last.due if last and _next_number(last) == 1 else record.next_due

    def _unfinished_attempt(self, record: Record) -> RunAttempt | None:
        """Return the last attempt, if its run may still get another."""
        last = record.last_run
        if last is None or last.outcome == "succeeded" or last.due < record.since:
            return None
        if record.skipped and record.skipped.last >= last.due:
            return None
        return last if last.outcome == "released" or last.attempt < self.max_attempts else None

    def _with_next_due(self, record: Record) -> Record:
        return replace(record, next_due=self.schedule.next_after(record.handled_until))


def _next_number(last: RunAttempt) -> int:
    return last.attempt if last.outcome == "released" else last.attempt + 1


def _released_trigger(record: Record) -> RunAttempt | None:
    """Return the triggered run that a replica has taken up and given back, if any."""
    run = record.triggered_run
    return run if run and run.outcome == "released" else None
