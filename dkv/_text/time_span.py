"""Spells a span of time for people, in messages and tables."""


def format_time_span(seconds: float) -> str:
    """Format a span roughly, in its largest unit that occurs twice, as in `90s` or `5h`."""
    for unit, unit_s in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.0f}{unit}"
    return f"{max(seconds, 0):.0f}s"
