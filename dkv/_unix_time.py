"""Converts and formats Unix times in milliseconds, the form in which dkv stores times.

`datetime.fromtimestamp` and `time.gmtime` would not do: on Windows, they fail after the year 3000.
"""

from datetime import UTC, datetime, timedelta

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def to_unix_ms(time: datetime) -> int:
    """Convert a time that has a zone, rounding down."""
    return (time - EPOCH) // _MILLISECOND


_MIN_MS = to_unix_ms(datetime.min.replace(tzinfo=UTC))
_MAX_MS = to_unix_ms(datetime.max.replace(tzinfo=UTC))


def from_unix_ms(unix_ms: int) -> datetime:
    """Return the time in UTC, or the nearest one in the years 1 to 9999."""
    return EPOCH + min(max(unix_ms, _MIN_MS), _MAX_MS) * _MILLISECOND


def format_timestamp(unix_ms: int) -> str:
    """Format a time in RFC 3339, as in 2026-11-24T09:30:00Z."""
    return from_unix_ms(unix_ms).isoformat(timespec="seconds").replace("+00:00", "Z")


def format_timestamp_ms(unix_ms: int) -> str:
    """Like `format_timestamp`, but with milliseconds: 2026-11-24T09:30:00.250Z."""
    return from_unix_ms(unix_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")
