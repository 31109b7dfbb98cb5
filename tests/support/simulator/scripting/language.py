"""Parses the script language, in which the first character of a line determines its meaning.

    The first line is a sentence that summarizes what the script tests.

    > crash n1                  A command with its arguments (see `commands`).
    = n2: leader, term 2        An assertion that must be true now (see `assertions`).

All other lines are comments. A block is a run of commands followed by assertions. Assertions about
messages count only those sent since the block began.
"""

from typing import NamedTuple


class Line(NamedTuple):
    number: int
    is_assertion: bool
    text: str


class Script(NamedTuple):
    summary: str
    lines: tuple[Line, ...]


def parse_script(text: str) -> Script:
    summary, _end, _rest = text.partition("\n")
    assert summary.endswith("."), "a script must begin with a summary sentence"
    lines = tuple(
        Line(number, line[0] == "=", line[2:].strip())
        for number, line in enumerate(text.splitlines(), 1)
        if line.startswith(("> ", "= "))
    )
    assert any(line.is_assertion for line in lines), "a script must contain an assertion"
    return Script(summary, lines)


def parse_duration(text: str) -> int:
    """Convert a duration such as `30us`, `500ms` or `2s` to microseconds."""
    for unit, factor in (("us", 1), ("ms", 1_000), ("s", 1_000_000)):
        number = text.removesuffix(unit)
        if number != text and number.lstrip("-").isdigit():
            return int(number) * factor
    raise ValueError(f"{text!r} is not a duration: write 30us, 500ms or 2s")
