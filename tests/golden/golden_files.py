"""Reads and extends the golden *.txt files, in which each line describes part of the public API."""

import re
from collections.abc import Iterable
from pathlib import Path

DIRECTORY = Path(__file__).parent
_DIAGNOSTIC = re.compile(r"(dkvctl |operation )?(tail|status|top|bench)\b|dkv_actor_")


def filter_stable(lines: Iterable[str]) -> set[str]:
    """Drop the lines about diagnostics, which may change in any release (docs/stability.md)."""
    return {line for line in lines if not _DIAGNOSTIC.match(line)}


def read_golden(name: str) -> set[str]:
    return set((DIRECTORY / f"{name}.txt").read_text().splitlines())


def extend_golden(name: str, lines: Iterable[str]) -> None:
    """Add lines to a golden file without removing any."""
    file = DIRECTORY / f"{name}.txt"
    before = read_golden(name) if file.exists() else set()
    after = before | filter_stable(lines)
    file.write_text("".join(f"{line}\n" for line in sorted(after)))
