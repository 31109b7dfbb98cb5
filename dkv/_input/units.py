"""Parses the durations and sizes of command lines."""

import re

_SECONDS_PER_UNIT = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600, "d": 86_400}
_BYTES_PER_UNIT = {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}
_DURATION_PATTERN = r"([0-9]{1,9}(?:\.[0-9]{1,6})?)(ms|s|m|h|d)?"
_SIZE_PATTERN = r"([0-9]{1,18})(KiB|MiB|GiB|TiB)?"


def parse_duration(text: str, *, needs_unit: bool = True) -> float:
    """Return the seconds of a duration such as 500ms, 90s, 10m, 1h or 7d.

    Args:
        text: The duration.
        needs_unit: Whether to refuse a bare number other than 0, instead of reading it as seconds.

    Raises:
        ValueError: The text is no duration.
    """
    match = re.fullmatch(_DURATION_PATTERN, text)
    if match is None:
        raise ValueError(f"{text!r} is not a valid duration (examples: 500ms, 90s, 10m, 1h, 7d)")
    seconds = float(match[1]) * _SECONDS_PER_UNIT[match[2] or "s"]
    if seconds and not match[2] and needs_unit:
        raise ValueError(f"{text!r} needs a unit, such as {text}s, {text}m or {text}h")
    return seconds


def parse_size(text: str) -> int:
    """Return the bytes of a size such as 4096, 64KiB, 10MiB or 2GiB, or raise `ValueError`."""
    match = re.fullmatch(_SIZE_PATTERN, text)
    if match is None:
        raise ValueError(f"{text!r} is not a valid size (examples: 4096, 64KiB, 10MiB, 2GiB)")
    return int(match[1]) * _BYTES_PER_UNIT.get(match[2], 1)
