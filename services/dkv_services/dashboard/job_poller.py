"""Poll the queues and schedules while a browser shows the Work view.

The work per poll is bounded: one step of the search for names (`name_search`), and the status of
the queues and schedules that were read longest ago.
"""

import asyncio
import heapq
import time
from collections.abc import Callable, Iterable
from typing import Any

from dkv._protocol.ranges import ALL_KEYS, KeyRange
from dkv._text.escaping import printable
from dkv.client import AsyncClient, Compacted, Denied, Invalid, RequestError
from dkv.recipes._base import read_now
from dkv.recipes._scheduled_task import build_status_read
from dkv.recipes._work_queue import QueueKeys, list_jobs, read_status, sample_failures
from dkv_services.admin.monitoring.name_search import FoundNames, NameSearch
from dkv_services.admin.readable_ranges import fetch_readable_ranges
from dkv_services.dashboard import job_rows
from dkv_services.dashboard.model import ClusterModel
from dkv_services.dashboard.payloads import FailureRow, JobTables, QueueRow, ScheduleRow
from dkv_services.formatting.json_values import to_json_value

MAX_TABLE_ROWS = 200
MAX_FAILURES_SHOWN = 20
QUEUES_PER_POLL = 20
SCHEDULES_PER_POLL = 200
_LETTERS_PER_QUEUE = 5
_RETRIES_PER_QUEUE = 5
_SCHEDULES_PER_REQUEST = 40
_POLL_INTERVAL_S = 1.0
# A node logs each denial, so what cannot be read is tried again only after this many polls.
_POLLS_AFTER_DENIAL = 60


class _PolledRecipe[RowT: (QueueRow, ScheduleRow)]:
    """What is known about a queue or a schedule.

    Attributes:
        row: None until it has been read.
        failures: Its latest failures.
        due_poll: The number of the poll from which it should be read again, or 0 if it is new.
        was_missing: Whether it did not exist when it was last read.
    """

    def __init__(self) -> None:
        self.row: RowT | None = None
        self.failures: list[FailureRow] = []
        self.due_poll = 0
        self.was_missing = False


class JobPoller:
    """Searches for queues and schedules, and refreshes the known ones round-robin."""

    def __init__(self, kv: AsyncClient, complete_advice: Callable[[str], str] = str) -> None:
        self._kv = kv
        self._complete_advice = complete_advice
        self._poll_count = 0
        self._is_restricted = False
        self._reset([ALL_KEYS])

    def _reset(self, ranges: list[KeyRange]) -> None:
        """Forget everything, because the client may now read other ranges."""
        self._ranges = ranges
        self._search = NameSearch(self._kv, ranges)
        self._queues: dict[bytes, _PolledRecipe[QueueRow]] = {}
        self._schedules: dict[bytes, _PolledRecipe[ScheduleRow]] = {}
        self._has_loaded = False

    async def run(self, model: ClusterModel) -> None:
        """Keep `model.jobs` up to date until cancelled."""
        while True:
            start_s = time.monotonic()
            if model.jobs_streams:
                tables = await self.poll_once()
            else:
                tables = {}
                self._search.rest()
                if model.jobs:
                    self._discard_rows()
            if tables != model.jobs:  # A feed sends each new object.
                model.jobs = tables
            await asyncio.sleep(_POLL_INTERVAL_S + time.monotonic() - start_s)

    async def poll_once(self) -> JobTables:
        """Advance the search, read the rows that are due, and return the tables."""
        self._poll_count += 1
        try:
            if self._is_restricted:
                ranges = await fetch_readable_ranges(self._kv, ALL_KEYS)
                if ranges != self._ranges:
                    self._reset(ranges)
            await self._find_names()
            for name in self._select_due(self._queues, QUEUES_PER_POLL):
                await self._read_queue(name)
            names = self._select_due(self._schedules, SCHEDULES_PER_POLL)
            for start in range(0, len(names), _SCHEDULES_PER_REQUEST):
                await self._read_schedules(names[start : start + _SCHEDULES_PER_REQUEST])
        except RequestError as error:
            if isinstance(error, Denied) and not self._is_restricted:
                self._is_restricted = True
                return await self.poll_once()
            self._discard_rows()
            return {"problem": str(error)}
        return self._build_tables()

    def _discard_rows(self) -> None:
        """Keep only the names, so that an outdated state is never shown."""
        self._queues = {name: _PolledRecipe() for name in self._queues}
        self._schedules = {name: _PolledRecipe() for name in self._schedules}
        self._has_loaded = False

    async def _find_names(self) -> None:
        found = FoundNames([], [])
        try:
            await self._search.step(found)
        finally:
            for name in found.queues:
                self._queues.setdefault(name, _PolledRecipe())
            for name in found.schedules:
                self._schedules.setdefault(name, _PolledRecipe())

    def _select_due[RowT: (QueueRow, ScheduleRow)](
        self, entries: dict[bytes, _PolledRecipe[RowT]], count: int
    ) -> list[bytes]:
        due = (name for name, entry in entries.items() if entry.due_poll <= self._poll_count)
        return heapq.nsmallest(count, due, key=lambda name: entries[name].due_poll)

    async def _read_queue(self, name: bytes) -> None:
        entry = self._queues[name]
        entry.due_poll = self._poll_count + 1
        keys = QueueKeys(name + b"/")
        arguments = (self._kv, keys, keys.dead_letters(None))
        letters = []
        retries = []
        try:
            status = await read_status(*arguments)
            if status.unreadable:
                entry.due_poll += _POLLS_AFTER_DENIAL
            elif status.dead:
                letters = await list_jobs(*arguments, "dead", _LETTERS_PER_QUEUE, values=False)
            if status.failing:
                retries = await sample_failures(self._kv, keys, _RETRIES_PER_QUEUE)
        except Compacted:
            return  # The next poll reads a newer revision.
        except (Denied, Invalid) as error:
            self._record_refusal(name, entry, error)
            return
        # Between its last job and its turn as an idle worker, a worker briefly has no key.
        if status.exists or (entry.row and not entry.was_missing):
            entry.row = job_rows.build_queue_row(
                name, status, read_now(self._kv), self._complete_advice
            )
        elif entry.was_missing:
            del self._queues[name]
        entry.failures = [job_rows.build_letter_row(name, letter) for letter in letters]
        entry.failures += [job_rows.build_retry_row(name, failure) for failure in retries]
        entry.was_missing = not status.exists

    async def _read_schedules(self, names: list[bytes]) -> None:
        now = read_now(self._kv)  # After the read, its delay would count against the schedules.
        try:
            outcome = await self._kv.txn(then=[build_status_read(name, now) for name in names])
        except (Denied, Invalid) as error:
            if len(names) == 1:
                self._record_refusal(names[0], self._schedules[names[0]], error)
                return
            for name in names:
                await self._read_schedules([name])
            return
        for name, status in zip(names, outcome.results, strict=True):
            entry = self._schedules[name]
            entry.due_poll = self._poll_count + 1
            entry.row = job_rows.build_schedule_row(status, now, self._complete_advice)
            entry.failures = job_rows.build_attempt_rows(status)
            if status.outcome == "missing":
                del self._schedules[name]

    def _record_refusal[RowT: (QueueRow, ScheduleRow)](
        self, name: bytes, entry: _PolledRecipe[RowT], error: RequestError
    ) -> None:
        if isinstance(error, Denied) and not self._is_restricted:
            raise error
        entry.due_poll = self._poll_count + _POLLS_AFTER_DENIAL
        entry.row = {"name": to_json_value(name), "problems": [printable(str(error))]}
        entry.failures = []

    def _build_tables(self) -> JobTables:
        entries: list[_PolledRecipe[Any]] = [*self._queues.values(), *self._schedules.values()]
        self._has_loaded |= self._search.is_complete and all(each.due_poll for each in entries)
        failures = (failure for entry in entries for failure in entry.failures)
        queues = _sort_rows(self._queues.items())
        schedules = _sort_rows(self._schedules.items())
        return {
            "queues": queues[:MAX_TABLE_ROWS],
            "queue_count": len(queues),
            "schedules": schedules[:MAX_TABLE_ROWS],
            "schedule_count": len(schedules),
            "failures": heapq.nlargest(MAX_FAILURES_SHOWN, failures, lambda row: row["time_ms"]),
            "is_loading": not self._has_loaded,
            "is_restricted": self._ranges != [ALL_KEYS],
        }


def _sort_rows[RowT: (QueueRow, ScheduleRow)](
    entries: Iterable[tuple[bytes, _PolledRecipe[RowT]]],
) -> list[RowT]:
    """Return the rows with problems, the paused ones, and the others, each group by name."""
    rows = {name: entry.row for name, entry in entries if entry.row}
    order = sorted((not row["problems"], not row.get("pause"), name) for name, row in rows.items())
    return [rows[name] for _is_healthy, _is_active, name in order]
