"""When a task's runs are due.

All times here are in UTC. Python compares two times of one zone by their clock faces, which is
wrong in the hour that the end of daylight saving repeats.
"""

from abc import ABC, abstractmethod
from datetime import UTC, datetime, timedelta, tzinfo

from dkv._unix_time import EPOCH
from dkv.client import Code, Invalid

_MIN_INTERVAL_S = 0.001
_MAX_INTERVAL_S = 1e9
_FIELDS_WITH_SECONDS = 6
# An expression that lists every value of every field has about half as many.
_MAX_EXPRESSION_CHARS = 1_000
# From crontab(5). The record gets the fields, so both spellings are the same schedule.
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class TaskSchedule(ABC):
    """An endless series of due times.

    Attributes:
        description: Identifies the schedule in the record, so its format must not change.
        zone: The zone in which the application sees due times.
    """

    description: str
    zone: tzinfo = UTC

    @abstractmethod
    def next_after(self, time: datetime) -> datetime:
        """Return the first due time that is later than `time`."""

    def latest(self, first: datetime, limit: datetime) -> datetime:
        """Return the last due time from the due time `first` up to and including `limit`."""
        # This bisects, because millions of runs may lie between, and because cronsim's reverse
        # iteration misses runs at changes of daylight saving.
        latest = first
        while (following := self.next_after(latest)) <= limit:
            middle = following + (limit - following) // 2
            latest = self.next_after(middle)
            if latest > limit:
                latest = following
                limit = middle
        return latest


class IntervalSchedule(TaskSchedule):
    """The multiples of a number of seconds since the Unix epoch."""

    def __init__(self, seconds: float) -> None:
        if type(seconds) not in (int, float) or not _MIN_INTERVAL_S <= seconds <= _MAX_INTERVAL_S:
            raise _invalid(f"`every` is {seconds!r}; pass a number of seconds from 0.001 to 1e9")
        self._interval = timedelta(seconds=seconds)
        self.description = f"every {seconds:.15g}s"

    def next_after(self, time: datetime) -> datetime:
        """Return the first due time that is later than `time`."""
        return time - (time - EPOCH) % self._interval + self._interval


class CronSchedule(TaskSchedule):
    """A cron expression, which treats daylight saving as Debian's cron does."""

    def __init__(self, expression: str, timezone: str, *, seconds_first: bool = False) -> None:
        fields = _split_fields(expression, seconds_first)
        self._expression = " ".join(fields)
        self.zone = _load_zone(timezone)
        self.description = f"{self._expression} ({timezone})"
        self.next_after(EPOCH)  # Raises if the expression is invalid.
        has_fixed_offset = self.zone.utcoffset(None) is not None
        if seconds_first and fields[2] != "*" and not has_fixed_offset:
            raise _invalid(
                f"cron expression {expression!r} has seconds and a fixed hour, so daylight saving "
                f"in {timezone} could skip or repeat a run; use five fields, or UTC"
            )

    def next_after(self, time: datetime) -> datetime:
        """Return the first due time that is later than `time`."""
        from cronsim import CronSim, CronSimError  # No other recipe needs it.

        try:
            # From within the repeated hour, cronsim begins with times that have already passed.
            for local_time in CronSim(self._expression, time.astimezone(self.zone)):
                if (due := local_time.astimezone(UTC)) > time:
                    return due
        except CronSimError as error:
            problem = f"is invalid ({str(error).lower()})"
        except ValueError:  # cronsim passes characters such as "²" to `int`.
            problem = "is invalid (bad number)"
        else:
            problem = "never matches"
        raise _invalid(
            f"cron expression {self._expression!r} {problem}; give the minute, hour, day of the "
            "month, month and day of the week, as in '30 2 * * MON-FRI'"
        )


def parse_schedule(
    cron: str | None, every: float | None, timezone: str, *, seconds_first: bool = False
) -> TaskSchedule:
    """Build the schedule for the arguments of `ScheduledTask`, or raise `Invalid`."""
    if cron is not None and every is None:
        return CronSchedule(cron, str(timezone), seconds_first=seconds_first)
    if every is None or cron is not None:
        raise _invalid("a scheduled task needs one schedule; pass either `cron` or `every`")
    if str(timezone) != "UTC":
        raise _invalid("`every` counts from the Unix epoch in any zone; for `timezone`, use `cron`")
    if seconds_first:
        raise _invalid("`seconds_first` applies only to `cron`; remove it")
    return IntervalSchedule(every)


def _split_fields(expression: str, seconds_first: bool) -> list[str]:
    if not isinstance(expression, str):
        raise _invalid(f"`cron` is {expression!r}; pass a string such as '0 2 * * *'")
    if len(expression) > _MAX_EXPRESSION_CHARS:
        raise _invalid(
            f"the cron expression has {len(expression):,} characters, but the limit is "
            f"{_MAX_EXPRESSION_CHARS:,}; give five fields, as in '30 2 * * MON-FRI'"
        )
    fields = _NICKNAMES.get(expression.strip(), expression).split()
    if fields and fields[0].startswith("@"):
        raise _invalid(
            f"cron expression {expression!r} is not supported; give five fields, or one of "
            + ", ".join(_NICKNAMES)
        )
    option = "`seconds_first=True`, or `--seconds-first` for `dkvctl cron`"
    if len(fields) == _FIELDS_WITH_SECONDS and not seconds_first:
        raise _invalid(
            f"cron expression {expression!r} has six fields. In dkv the seconds come first, but "
            f"croniter puts them last, and others end with the year; begin with the seconds and "
            f"add {option}"
        )
    if len(fields) != _FIELDS_WITH_SECONDS and seconds_first:
        raise _invalid(
            f"cron expression {expression!r} does not have six fields; begin it with the seconds, "
            f"or remove {option}"
        )
    return fields


def _load_zone(name: str) -> tzinfo:
    if name == "UTC":
        return UTC  # This one needs no time zone database.
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise _invalid(
            f"time zone {name!r} not found; use a name such as 'Europe/Berlin', and run "
            "`pip install tzdata` if this host has no time zone database"
        ) from None


def _invalid(message: str) -> Invalid:
    return Invalid(Code.BAD_REQUEST, message)
