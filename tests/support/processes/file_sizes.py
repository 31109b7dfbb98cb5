"""Measures files that another process is writing, renaming and deleting."""

from contextlib import suppress
from pathlib import Path


def total_file_size(directory: Path, pattern: str = "*") -> int:
    """Return the total bytes of the matching files, skipping any that are deleted concurrently."""
    size = 0
    for file in directory.glob(pattern):
        with suppress(FileNotFoundError):
            size += file.stat().st_size
    return size
