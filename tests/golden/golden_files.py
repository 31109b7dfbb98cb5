"""The recorded lists: a text file each, with one promise per line."""

import re
from collections.abc import Iterable
from pathlib import Path

DIRECTORY = Path(__file__).parent
_DIAGNOSTIC = re.compile(
    r"(dkvctl |operation )?(tail|status|top|bench|conformance)\b|dkv_(actor|thread)_"
)


def promises(lines: Iterable[str]) -> set[str]:
    """The lines that are not about diagnostics, which may change (docs/stability.md)."""
    return {line for line in lines if not _DIAGNOSTIC.match(line)}


def read(name: str) -> set[str]:
    return set((DIRECTORY / f"{name}.txt").read_text().splitlines())


def add(name: str, lines: Iterable[str]) -> int:
    """Add new lines to a list, and remove none. Returns how many were new."""
    file = DIRECTORY / f"{name}.txt"
    before = read(name) if file.exists() else set()
    after = before | promises(lines)
    file.write_text("".join(f"{line}\n" for line in sorted(after)))
    return len(after - before)
