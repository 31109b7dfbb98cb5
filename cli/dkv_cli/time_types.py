"""Click parameter types for points in time."""

import re
from datetime import datetime
from typing import Any

import click

from dkv._host.clock import now_ms
from dkv._unix_time import EPOCH, from_unix_ms, to_unix_ms
from dkv_cli.parameter_types import DURATION, REVISION


class RelativeTime(int):
    """A Unix time in milliseconds that was given as a duration before now."""


class Time(click.ParamType[int]):
    """A time in RFC 3339 format, or a duration before now, such as 10m.

    Args:
        is_local: Whether a time without a zone is local, which suits commands that print such
            times. Otherwise it is refused.
    """

    name = "time"

    def __init__(self, *, is_local: bool = False) -> None:
        self._is_local = is_local

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        """Return the Unix time in milliseconds."""
        if isinstance(value, int):
            return value
        if value.lower() in ("now", "latest"):
            hint = "to include the newest changes, omit this option"
            self.fail(f"{value!r} is not a valid time; {hint}", param, ctx)
        # The unit is required, because a bare number could be a Unix time or a revision.
        if match := re.fullmatch(r"([0-9.]+(?:ms|s|m|h|d))(?: ago)?", value):
            return RelativeTime(now_ms() - round(DURATION.convert(match[1], param, ctx) * 1_000))
        try:
            moment = datetime.fromisoformat(value.upper())
        except ValueError:
            examples = "2026-11-24T09:30:00Z, or 10m for ten minutes ago"
            self.fail(f"{value!r} is not a valid time (examples: {examples})", param, ctx)
        if moment.tzinfo is None:
            moment = self._add_zone(moment, value, param, ctx)
        if moment < EPOCH:  # Windows cannot format such times.
            self.fail(f"{value!r} is before 1970; check the year", param, ctx)
        return to_unix_ms(moment)

    def _add_zone(self, moment: datetime, text: str, param: Any, ctx: Any) -> datetime:
        hint = f"write {moment.isoformat()}Z for UTC, or use an offset such as +01:00"
        if not self._is_local or text.isdigit():
            self.fail(f"{text!r} has no time zone; {hint}", param, ctx)
        try:
            local, other = (moment.replace(fold=fold).astimezone() for fold in (0, 1))
        except OverflowError, OSError, ValueError:
            self.fail(f"{text!r} is out of range; check the year", param, ctx)
        if local != other:
            self.fail(f"{text!r} is ambiguous, as the clocks changed then; {hint}", param, ctx)
        return local


class AbsoluteTime(click.ParamType[datetime]):
    """A time in RFC 3339 format, for an option where "ten minutes ago" makes no sense."""

    name = "time"

    def convert(self, value: Any, param: Any, ctx: Any) -> datetime:
        """Return the time."""
        try:
            datetime.fromisoformat(value.upper())
        except ValueError:
            self.fail(f"{value!r} is not a valid time (example: 2026-11-24T09:30:00Z)", param, ctx)
        return from_unix_ms(TIME.convert(value, param, ctx))


class RevisionOrTime(click.ParamType[int | datetime]):
    """A revision, which is a bare number, or a time."""

    name = "revision"

    def convert(self, value: Any, param: Any, ctx: Any) -> int | datetime:
        """Return the revision, or the time."""
        if re.fullmatch(r"[+-]?[0-9]+", str(value)):
            return REVISION.convert(value, param, ctx)
        return from_unix_ms(LOCAL_TIME.convert(value, param, ctx))


TIME = Time()
LOCAL_TIME = Time(is_local=True)
ABSOLUTE_TIME = AbsoluteTime()
REVISION_OR_TIME = RevisionOrTime()
