"""Dates of certificates, as text for people."""

from datetime import UTC, datetime

EXPIRY_WARNING_S = 30 * 86_400  # warnings begin this long before a certificate expires
_YEAR_9999_S = 253_402_300_799


def format_date(unix_s: int) -> str:
    """Return the date in UTC, as in 2026-11-24."""
    return datetime.fromtimestamp(min(unix_s, _YEAR_9999_S), UTC).strftime("%Y-%m-%d")


def describe_expiry(not_after: int, now_s: int) -> str | None:
    """Return in words when a certificate expires, or None if that is more than 30 days ahead."""
    left = not_after - now_s
    if left > EXPIRY_WARNING_S:
        return None
    if left < 0:
        return f"expired on {format_date(not_after)}"
    return f"ends on {format_date(not_after)}, in {left // 86_400} days"
