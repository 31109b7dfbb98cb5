"""Format numbers, durations and messages for display."""


def format_duration(duration_us: float) -> str:
    """Format a duration in microseconds with a suitable unit, for example `1.70 ms`."""
    if duration_us < 1_000:
        return f"{duration_us:.0f} us"
    if duration_us < 100_000:
        return f"{duration_us / 1_000:.2f} ms"
    if duration_us < 1_000_000:
        return f"{duration_us / 1_000:.0f} ms"
    return f"{duration_us / 1_000_000:.2f} s"


def format_size(size_bytes: int) -> str:
    """Format a size in binary units, for example `4.0 MiB`."""
    for unit, unit_bytes in (("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10)):
        if size_bytes >= unit_bytes:
            return f"{size_bytes / unit_bytes:,.1f} {unit}"
    return format_count(size_bytes, "byte")


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Format a count with its noun, as in `1 key` or `2 keys`. The default plural appends an s."""
    noun = singular if count == 1 else plural or f"{singular}s"
    return f"{count:,} {noun}"


def shorten(value: bytes, max_bytes: int = 100) -> bytes:
    """Truncate a value that is shown inside a message or a table cell."""
    return value if len(value) <= max_bytes else value[:max_bytes] + b"..."


def join_sentences(*parts: str) -> str:
    """Join message parts, adding a full stop between them where one is missing."""
    *leading, last = (part.strip() for part in parts)
    sentences = [part if part.endswith((".", "?", "!")) else f"{part}." for part in leading]
    return " ".join([*sentences, last])


def format_lease_id(lease: int) -> str | None:
    """Return a lease id in hex, as it appears in lock keys, or None for 0 (no lease).

    JSON output also uses this string, because jq and JavaScript would round a 62-bit number.
    """
    return f"{lease:x}" if lease else None
