"""Format numbers, times and arbitrary bytes for display."""

import time

_YEAR_9999_S = 253_402_300_799


def format_duration(us: float) -> str:
    """Microseconds as text, for example `1.70 ms`."""
    if us < 1_000:
        return f"{us:.0f} us"
    if us < 1_000_000:
        return f"{us / 1_000:.{2 if us < 100_000 else 0}f} ms"
    return f"{us / 1_000_000:.2f} s"


def format_timestamp(unix_ms: int) -> str:
    """A time in UTC, as in 2026-11-24T09:30:00Z. One beyond the year 9999 is shown as its end."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(min(unix_ms // 1_000, _YEAR_9999_S)))


def format_count(count: int, one: str, several: str = "") -> str:
    """`1 key`, `2 keys`. `several` is the plural, if it is not `one` with an s."""
    return f"{count:,} {one if count == 1 else several or one + 's'}"


def escape(value: bytes | str, keep: str = "") -> str:
    r"""Text that is safe on a terminal. `\xNN` is a control character or a byte that is not UTF-8,
    `\uNNNN` another unprintable character, `\\` a backslash. Characters in `keep` are not
    escaped."""
    text = value.decode("utf-8", "surrogateescape") if isinstance(value, bytes) else value
    if text.isprintable() and "\\" not in text:
        return text
    return "".join(c if c in keep else _escaped(c) for c in text)


def _escaped(char: str) -> str:
    point = ord(char)
    if char == "\\":
        return "\\\\"
    if char.isprintable():
        return char
    if 0xDC80 <= point <= 0xDCFF:
        return f"\\x{point - 0xDC00:02x}"
    if point < 0x80:
        return {"\n": "\\n", "\r": "\\r", "\t": "\\t"}.get(char, f"\\x{point:02x}")
    return f"\\u{point:04x}" if point < 0x10000 else f"\\U{point:08x}"


def join_sentences(*parts: str) -> str:
    """Join texts as sentences. An error's text may or may not end with a full stop."""
    *first, last = (part.strip() for part in parts)
    return " ".join(
        [part if part.endswith((".", "?", "!")) else f"{part}." for part in first] + [last]
    )


def format_lease_id(lease: int) -> str | None:
    """The id in hex, as in the keys of locks; None for no lease. It is text also in JSON, because
    jq and JavaScript round numbers of 62 bits."""
    return f"{lease:x}" if lease else None
