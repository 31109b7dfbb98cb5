"""`Planner`: decides from a task's record and the time what happens next."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from dkv._schedule_record import Attempt, Record, SkippedRuns
from dkv.recipes._scheduled_task.schedule import TaskSchedule


class Absence(NamedTuple):
    """What is known of a time in which a task was not part of its application.

    Attributes:
        since: When the task was removed.
        seen_at: When it was last known to be absent.
    """

    since: datetime
    seen_at: datetime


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

    def wake_time(self, record: Record, now: datetime) -> datetime:
        """Return from when `advance` has work to do with the result of `adopt`."""
        if record.last_run and record.last_run.outcome == "running":
            return now
        if (last := self._unfinished_attempt(record)) is None:
            return record.next_due
        if last.outcome == "released":
            return now
        ended_at = last.finished_at or last.started_at
        time_left_s = (record.next_due - ended_at).total_seconds()
        if self.retry_delay_s >= time_left_s:
            return record.next_due
        return ended_at + timedelta(seconds=self.retry_delay_s)

    def advance(
        self, record: Record, now: datetime, host: str, token: int, waited: timedelta
    ) -> Record:
        """Return the next record. If its last run is "running", it is the caller's claim.

        The caller must hold the lock, and `wake_time` must have come. `waited` is how long it has
        waited for its slot, which does not count as a delay.
        """
        if record.last_run and record.last_run.outcome == "running":
            # Its replica no longer holds the lock, and has recorded no outcome.
            ended = replace(record.last_run, outcome="interrupted", finished_at=now)
            return replace(record, last_run=ended)
        first_missed = record.next_due
        if last := self._unfinished_attempt(record):
            number = last.attempt if last.outcome == "released" else last.attempt + 1
            if number == 1:
                first_missed = last.due
            elif now < record.next_due:
                retry = Attempt(last.due, number, host, token, "running", now)
                return record.with_claim(retry)
        due = self.schedule.latest(first_missed, now)
        if (now - waited - due).total_seconds() > self.max_delay_s:
            return self._with_next_due(replace(record, skipped=SkippedRuns(first_missed, due)))
        if due > first_missed:
            last_missed = self.schedule.latest(first_missed, due - timedelta.resolution)
            record = replace(record, skipped=SkippedRuns(first_missed, last_missed))
        claim = Attempt(due, 1, host, token, "running", now)
        return self._with_next_due(record.with_claim(claim))

    def _unfinished_attempt(self, record: Record) -> Attempt | None:
        """Return the last attempt, if its run may still get another."""
        last = record.last_run
        if last is None or last.outcome == "succeeded" or last.due < record.since:
            return None
        if record.skipped and record.skipped.last >= last.due:
            return None
        return last if last.outcome == "released" or last.attempt < self.max_attempts else None

    def _with_next_due(self, record: Record) -> Record:
        return replace(record, next_due=self.schedule.next_after(record.handled_until))
