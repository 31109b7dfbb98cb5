"""Reads the status of a schedule from its record, its lock and its pauses."""

from collections.abc import Iterable
from datetime import datetime
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from dkv import lowlevel
from dkv._pause import Pause, parse_pause
from dkv._schedule_record import Record, RunAttempt, RunOutcome, parse_record
from dkv.client import Do, Item, Outcome
from dkv.recipes._base import name_prefix, to_text
from dkv.recipes._scheduled_task.keys import PAUSES, RUN_LOCK

ScheduleOutcome = RunOutcome | Literal["skipped", "missing", "damaged"]


class ScheduleStatus(Struct, frozen=True):
    """The state of a schedule, as of one revision.

    A running attempt that has lost its lock shows as "interrupted". A run that is "released" has
    yet to start, so it counts as the next one.

    Attributes:
        name: The schedule's name.
        outcome: What has become of its latest run: "running", "succeeded", "failed",
            "interrupted", "released" or "skipped", or None before the first. Without a record, it
            is "missing", or "damaged" if the key holds something else.
        schedule: When its runs are due, such as "0 4 * * * (UTC)", or None without a record.
        next_due: The due time of the first run that has yet to start. It is None during a pause,
            and without a record.
        last_run: The attempt that was claimed last, of a scheduled or a triggered run.
        last_failure: The latest attempt that has failed or was interrupted, unless one has
            succeeded since.
        last_skipped: The due time of the latest run that was skipped, if any.
        pause: The pause that is in effect, if any.
        resumed_at: When the latest pause has ended, if that is known.
    """

    name: str
    outcome: ScheduleOutcome | None
    schedule: str | None = None
    next_due: datetime | None = None
    last_run: RunAttempt | None = None
    last_failure: RunAttempt | None = None
    last_skipped: datetime | None = None
    pause: Pause | None = None
    resumed_at: datetime | None = None


def build_status_read(name: bytes, now: datetime) -> Do:
    """Return an operation whose result is the status of the schedule `name`, even a missing one."""
    prefix = name_prefix(name)
    key = prefix[:-1]

    def parse(outcome: Outcome) -> ScheduleStatus:
        item, locks, pauses = outcome.results
        if item is None:
            return ScheduleStatus(to_text(key), "missing")
        if (record := parse_record(item.value)) is None:
            return ScheduleStatus(to_text(key), "damaged")
        return _build_status(key, record, _find_locks(locks.items), _find_pauses(pauses.items), now)

    listings = [Do.list(prefix + part, full=True) for part in (RUN_LOCK + b"/", PAUSES)]
    return lowlevel.map_result(Do.txn(then=[Do.get(key), *listings]), parse)


def parse_statuses(items: Iterable[Item], now: datetime) -> list[ScheduleStatus]:
    """Return the status of each schedule in a listing with all fields. Pass over other keys."""
    records = {}
    locks: set[tuple[bytes, int]] = set()
    pauses: dict[bytes, Pause] = {}
    for item in items:
        if record := parse_record(item.value or b""):
            records[item.key] = record
        locks |= _find_locks([item])
        pauses |= _find_pauses([item])
    return [_build_status(name, record, locks, pauses, now) for name, record in records.items()]


def _find_locks(items: Iterable[Item]) -> set[tuple[bytes, int]]:
    """Return the lock's name and the fencing token of each contender among the items."""
    return {
        (item.key.rpartition(b"/")[0], item.create_revision)
        for item in items
        if item.lease and item.key.endswith(b"/%x" % item.lease)
    }


def _find_pauses(items: Iterable[Item]) -> dict[bytes, Pause]:
    """Return the last pause of each schedule among items that are in key order."""
    parts = ((item, item.key.rpartition(b"/" + PAUSES)[0]) for item in items)
    return {name: parse_pause(item) for item, name in parts if name}


def _build_status(
    name: bytes,
    record: Record,
    locks: set[tuple[bytes, int]],
    pauses: dict[bytes, Pause],
    now: datetime,
) -> ScheduleStatus:
    last = record.latest_attempt
    failure = record.latest_failure
    outcome: ScheduleOutcome | None = last.outcome if last else None
    if last and outcome == "running":
        # Only another replica could record an interruption, and there may be none.
        if (name + b"/" + RUN_LOCK, last.token) not in locks:
            outcome = "interrupted"
            last = failure = replace(last, outcome="interrupted")
    elif record.skipped and (last is None or record.skipped.last >= last.due):
        outcome = "skipped"
    pause = pauses.get(name)
    is_paused = pause is not None and pause.is_active(now)
    return ScheduleStatus(
        name=to_text(name),
        outcome=outcome,
        schedule=record.schedule,
        next_due=None if is_paused else _find_next_due(record, outcome),
        last_run=last,
        last_failure=failure,
        last_skipped=record.skipped.last if record.skipped else None,
        pause=pause if is_paused else None,
        resumed_at=pause.until if pause and not is_paused else None,
    )


def _find_next_due(record: Record, outcome: ScheduleOutcome | None) -> datetime:
    last = record.last_run
    # A released run has yet to start, unless a pause or a new schedule has left it out.
    if outcome == "released" and last and last.outcome == "released" and last.due >= record.since:
        return last.due
    return record.next_due
