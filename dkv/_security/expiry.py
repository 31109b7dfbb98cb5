"""Decide when a certificate is due for renewal, and format its dates for messages."""

from dkv._unix_time import from_unix_ms

EXPIRY_WARNING_S = 30 * 86_400  # Warnings start this long before a certificate expires.


def format_date(unix_s: int) -> str:
    """Return the date in UTC, as in 2026-11-24."""
    return from_unix_ms(unix_s * 1_000).date().isoformat()


def expires_soon(not_before: int, not_after: int, now_s: int) -> bool:
    """Return whether less than 30 days and less than a third of the lifetime remain."""
    return not_after - now_s < min(EXPIRY_WARNING_S, (not_after - not_before) // 3)


def describe_expiry(not_after: int, now_s: int) -> str | None:
    """Return an expiry warning, or None if `not_after` is more than 30 days after `now_s`."""
    remaining_s = not_after - now_s
    if remaining_s > EXPIRY_WARNING_S:
        return None
    if remaining_s < 0:
        return f"expired on {format_date(not_after)}"
    days = remaining_s // 86_400
    remaining = {0: "less than a day", 1: "1 day"}.get(days, f"{days} days")
    return f"expires on {format_date(not_after)} (in {remaining})"
