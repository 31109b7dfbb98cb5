"""Finds the queues and schedules under some prefixes, and checks each of them."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Literal, NamedTuple

from msgspec.structs import replace

from dkv import lowlevel
from dkv._protocol.ranges import KeyRange
from dkv._retry_log import RetryLog
from dkv._text.escaping import quote_key
from dkv.client import AccessList, AsyncClient, Code, Compacted, Denied, DkvError, Invalid
from dkv.recipes import (
    AsyncScheduleControl,
    QueueHealth,
    ScheduleHealth,
    ScheduleStatus,
)
from dkv.recipes._base import read_now
from dkv.recipes._scheduled_task import DEFAULT_MAX_OVERDUE_S
from dkv.recipes._work_queue import (
    DEFAULT_MAX_AGE_S,
    DEFAULT_MAX_DURATION_S,
    QueueKeys,
    find_queue_problems,
    read_status,
)
from dkv_services.admin.monitoring.name_search import FoundNames, NameSearch
from dkv_services.admin.readable_ranges import find_readable_ranges
from dkv_services.formatting.text import format_count

logger = logging.getLogger(__name__)

# A queue without jobs leaves no key when its workers die. This is long enough for somebody to act
# on that, and keeps the names of short-lived queues from piling up.
FORGET_AFTER_S = 86_400
# With this many, a survey searches about 120,000 keys, and leaves the rest to the next ones.
_SEARCH_STEPS = 4
# The client sends the requests of this many checks together.
_CONCURRENT_CHECKS = 64

PrefixProblem = Literal["unreachable", "denied", "missing"]


class Limits(NamedTuple):
    """The arguments of `WorkQueue.check` and `ScheduleControl.check`."""

    max_age_s: float = DEFAULT_MAX_AGE_S
    max_job_duration_s: float | None = DEFAULT_MAX_DURATION_S
    max_overdue_s: float = DEFAULT_MAX_OVERDUE_S
    max_run_duration_s: float | None = None
    allow_missing: bool = False


class PrefixReport(NamedTuple):
    """How monitoring a prefix has gone.

    Attributes:
        problem: Why its queues and schedules may not all be reported, if there is a reason.
        searched_at_s: The Unix time at which a search last reached its end, or 0.
    """

    problem: PrefixProblem | None
    searched_at_s: float


@dataclass(frozen=True)
class SurveyResult:
    """The state at one time. What could not be read is left out."""

    time: datetime
    prefixes: dict[bytes, PrefixReport]
    queues: list[QueueHealth] = field(default_factory=list)
    schedules: list[ScheduleHealth] = field(default_factory=list)


class _Prefix:
    """Searches the readable keys at or under one name.

    Attributes:
        is_readable: Whether the client may read its whole folder.
        searched_at_s: See `PrefixReport`.
    """

    def __init__(self, kv: AsyncClient, prefix: bytes) -> None:
        self.is_readable = False
        self.searched_at_s = 0.0
        self._kv = kv
        self._name = prefix.removesuffix(b"/")
        self._folder = self._name + b"/" if prefix else b""
        self._ranges: list[KeyRange] = []
        self._search = NameSearch(kv, [])

    def covers(self, name: bytes) -> bool:
        return name == self._name or name.startswith(self._folder)

    async def search(self, rules: AccessList, elapsed_s: float, found: FoundNames) -> None:
        folder = KeyRange.under(self._folder)
        ranges = find_readable_ranges(rules, folder)
        self.is_readable = ranges == [folder]
        if self._name:
            # The key may be a schedule's record. A grant of the folder does not include it.
            ranges += find_readable_ranges(rules, KeyRange.only(self._name))
        if ranges != self._ranges:
            self._ranges = ranges
            self._search = NameSearch(self._kv, ranges)
        self._search.rest(elapsed_s)
        for _ in range(_SEARCH_STEPS):
            if await self._search.step(found):
                self.searched_at_s = lowlevel.wall_time(self._kv)
            if self._search.is_resting:
                break


class _Names[HealthT: (QueueHealth, ScheduleHealth)]:
    """The known names of one kind.

    Args:
        check: Checks one.
        exists: Tells from the result whether the name is in use.

    Attributes:
        denials: The error for each name that the last `check_all` was not allowed to read.
    """

    def __init__(
        self, check: Callable[[bytes], Awaitable[HealthT]], exists: Callable[[HealthT], bool]
    ) -> None:
        self.denials: dict[bytes, Denied] = {}
        self._check: Callable[[bytes], Awaitable[HealthT]] = check
        self._exists: Callable[[HealthT], bool] = exists
        self._seen_at_s: dict[bytes, float | None] = {}

    def add(self, names: Iterable[bytes]) -> None:
        """Add names that may be in use."""
        for name in names:
            self._seen_at_s.setdefault(name, None)

    async def check_all(self, now_s: float) -> dict[bytes, HealthT]:
        """Check the names that are in use, or were lately, and forget the others."""
        self.denials = {}
        results: dict[bytes, HealthT] = {}
        names = sorted(self._seen_at_s)
        for start in range(0, len(names), _CONCURRENT_CHECKS):
            group = names[start : start + _CONCURRENT_CHECKS]
            outcomes = await asyncio.gather(*map(self._check, group), return_exceptions=True)
            for name, outcome in zip(group, outcomes, strict=True):
                if isinstance(outcome, Denied):
                    self.denials[name] = outcome
                elif isinstance(outcome, BaseException):
                    raise outcome
                elif self._remember(name, self._exists(outcome), now_s):
                    results[name] = outcome
        return results

    def _remember(self, name: bytes, exists: bool, now_s: float) -> bool:
        if exists:
            self._seen_at_s[name] = now_s
        elif (seen_at_s := self._seen_at_s[name]) is None or now_s - seen_at_s > FORGET_AFTER_S:
            del self._seen_at_s[name]
        return name in self._seen_at_s


class Surveyor:
    """Takes surveys, one at a time, and remembers the names that it has found.

    Args:
        kv: The client, whose reads must be linearizable.
        prefixes: Names, with or without their last "/". The empty one stands for all keys.
        limits: What counts as a problem.
    """

    def __init__(self, kv: AsyncClient, prefixes: Iterable[bytes], limits: Limits) -> None:
        self._kv = kv
        self._limits = limits
        self._prefixes = {prefix: _Prefix(kv, prefix) for prefix in prefixes}
        self._queues = _Names(self._check_queue, lambda health: health.status.exists)
        self._schedules = _Names(
            self._check_schedule, lambda health: health.status.outcome != "missing"
        )
        self._empty_queues: set[bytes] = set()
        self._surveyed_at_s = 0.0
        self._logged_counts = ""
        clock = partial(lowlevel.current_time, kv)
        self._log = RetryLog("read the queues and schedules", clock, logger.warning)

    async def survey(self) -> SurveyResult:
        """Continue the search, and check every known name. A failure is part of the result."""
        now = read_now(self._kv)
        now_s = now.timestamp()
        try:
            await self._find_names(now_s)
            queues = await self._queues.check_all(now_s)
            schedules = await self._schedules.check_all(now_s)
        except DkvError as error:
            self._log.record_failure(error)
            problem: PrefixProblem = "denied" if isinstance(error, Denied) else "unreachable"
            return SurveyResult(now, self._report(lambda _prefix: problem))
        self._log_denial()
        self._empty_queues = {name for name, health in queues.items() if not health.status.exists}
        reports = self._report(partial(self._judge, [*queues, *schedules]))
        self._log_counts(len(queues), len(schedules))
        healths = _excuse_dead_letter_queues([*queues.values()])
        return SurveyResult(now, reports, healths, [*schedules.values()])

    async def _find_names(self, now_s: float) -> None:
        rules = await self._kv.access.rules()
        elapsed_s = abs(now_s - self._surveyed_at_s)  # The clock may have been set back.
        self._surveyed_at_s = now_s
        found = FoundNames([], [])
        try:
            for prefix in self._prefixes.values():
                await prefix.search(rules, elapsed_s, found)
        finally:
            self._queues.add(found.queues)
            self._schedules.add(found.schedules)

    async def _check_queue(self, name: bytes) -> QueueHealth:
        keys = QueueKeys(name + b"/")
        try:
            status = await read_status(self._kv, keys, keys.dead_letters(None))
        except Compacted:  # A second try reads a newer revision.
            status = await read_status(self._kv, keys, keys.dead_letters(None))
        problems = find_queue_problems(
            status,
            read_now(self._kv),
            self._limits.max_age_s,
            self._limits.max_job_duration_s,
            # Between two jobs, a worker briefly has no key, so it takes two surveys to be sure.
            allow_missing=self._limits.allow_missing or name not in self._empty_queues,
        )
        return QueueHealth(status, tuple(problems))

    async def _check_schedule(self, name: bytes) -> ScheduleHealth:
        try:
            health = await AsyncScheduleControl(self._kv, name + b"/").check(
                max_overdue=self._limits.max_overdue_s, max_duration=self._limits.max_run_duration_s
            )
        except Invalid:  # A record was copied to a key that is too long for a schedule's name.
            return ScheduleHealth(ScheduleStatus("", "missing"), ())
        is_accepted = self._limits.allow_missing and health.status.outcome == "missing"
        return replace(health, problems=()) if is_accepted else health

    def _log_denial(self) -> None:
        errors = []
        for name, prefix in self._prefixes.items():
            if not prefix.is_readable:
                cure = "grant it with `dkvctl access grant USER --read PREFIX`, or name other ones"
                message = f"this user lacks read access to the prefix {quote_key(name)}; {cure}"
                errors.append(Denied(Code.DENIED, message))
        errors += [*self._queues.denials.values(), *self._schedules.denials.values()]
        if errors:
            self._log.record_failure(errors[0])
        else:
            self._log.record_success()

    def _log_counts(self, queues: int, schedules: int) -> None:
        counts = f"{format_count(queues, 'queue')} and {format_count(schedules, 'schedule')}"
        if counts != self._logged_counts:
            self._logged_counts = counts
            logger.info("monitoring %s", counts)

    def _judge(self, names: list[bytes], prefix: _Prefix) -> PrefixProblem | None:
        denied = [*self._queues.denials, *self._schedules.denials]
        if not prefix.is_readable or any(map(prefix.covers, denied)):
            return "denied"
        is_empty = prefix.searched_at_s and not any(map(prefix.covers, names))
        return "missing" if is_empty and not self._limits.allow_missing else None

    def _report(
        self, judge: Callable[[_Prefix], PrefixProblem | None]
    ) -> dict[bytes, PrefixReport]:
        return {
            name: PrefixReport(judge(prefix), prefix.searched_at_s)
            for name, prefix in self._prefixes.items()
        }


def _excuse_dead_letter_queues(queues: list[QueueHealth]) -> list[QueueHealth]:
    """Drop the problems that a custom dead-letter queue has because it needs no workers."""
    letters: Counter[str] = Counter()
    for health in queues:
        letters.update(dict.fromkeys(health.status.dead_letter_queues, health.status.dead))

    def excuse(health: QueueHealth) -> QueueHealth:
        name = health.status.name
        if name not in letters or health.status.waiting > letters[name]:
            return health
        problems = [each for each in health.problems if each.code not in ("old", "missing")]
        return replace(health, problems=tuple(problems))

    return [excuse(health) for health in queues]
