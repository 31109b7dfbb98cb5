"""The stored form of an operator's pause.

A pause is a key without a lease. Its value holds absolute times, so it keeps its end through a
restore or an import. Its author is the user that the cluster has recorded for the key.
"""

from datetime import datetime, timedelta
from typing import Annotated, Protocol

import msgspec
from msgspec import Meta, Struct

from dkv._errors import Code, Invalid
from dkv._stored_json import decode_or_none
from dkv._unix_time import from_unix_ms, to_unix_ms

# From this age on, a pause without an end has probably been forgotten.
_MAX_ENDLESS_AGE = timedelta(days=1)
_MAX_DURATION_S = 1e9
_UnixMs = Annotated[int, Meta(ge=0, le=10**14)]


class Pause(Struct, frozen=True):
    """A time in which an operator lets no work start.

    Attributes:
        since: When it began.
        until: When it ends, or None if it lasts until somebody resumes the work.
        author: The user that has last written it.
    """

    since: datetime
    until: datetime | None = None
    author: str = ""

    def is_active(self, now: datetime) -> bool:
        """Check whether the pause has yet to end.

        Args:
            now: The current time, with a time zone.

        Returns:
            Whether it has no end, or a later one.
        """
        return self.until is None or now < self.until

    def is_forgotten(self, now: datetime) -> bool:
        """Check whether monitoring should report the pause.

        Args:
            now: The current time, with a time zone.

        Returns:
            Whether it has no end, and is at least a day old.
        """
        return self.until is None and now - self.since >= _MAX_ENDLESS_AGE


class _PauseValue(Struct, frozen=True, omit_defaults=True):
    since_ms: _UnixMs
    until_ms: _UnixMs | None = None


class _PauseKey(Protocol):
    """An `Item` with all its fields, or the `Event` of a put."""

    @property
    def value(self) -> bytes | None: ...
    @property
    def author(self) -> str: ...
    @property
    def timestamp_ms(self) -> int: ...


def begin_pause(now: datetime, duration: float | None, current: Pause | None = None) -> Pause:
    """Return a pause that is ready to be stored.

    Args:
        now: The current time, with a time zone.
        duration: Seconds from now until its end, or None for no end.
        current: The stored pause, if any. If that is active, the result keeps its beginning.

    Raises:
        Invalid: `duration` is not a positive number of seconds.
    """
    since = current.since if current and current.is_active(now) else now
    if duration is None:
        return Pause(since)
    is_number = isinstance(duration, int | float) and not isinstance(duration, bool)
    if not is_number or not 0 < duration <= _MAX_DURATION_S:
        raise Invalid(
            Code.BAD_REQUEST,
            f"the pause's duration is {duration!r}; pass more than 0 and at most 1e9 seconds, or "
            "omit it for a pause without an end",
        )
    return Pause(since, now + timedelta(seconds=duration))


def encode_pause(pause: Pause) -> bytes:
    """Return the value of a pause's key."""
    until_ms = to_unix_ms(pause.until) if pause.until else None
    return msgspec.json.encode(_PauseValue(to_unix_ms(pause.since), until_ms))


def parse_pause(item: _PauseKey) -> Pause:
    """Decode a pause's key. Any other value counts as a pause without an end, which is reported."""
    value = decode_or_none(item.value, _PauseValue) or _PauseValue(item.timestamp_ms)
    # The author's clock may have been ahead.
    since = from_unix_ms(min(value.since_ms, item.timestamp_ms))
    until = None if value.until_ms is None else from_unix_ms(value.until_ms)
    return Pause(since, until, item.author)
