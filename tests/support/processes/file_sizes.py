"""The size of files that another process is writing, renaming and deleting."""

from contextlib import suppress
from pathlib import Path


def total_file_size(directory: Path, pattern: str = "*") -> int:
    """Return the size of all files that match. One that disappears meanwhile counts as empty."""
    size = 0
    for file in directory.glob(pattern):
        with suppress(FileNotFoundError):
            size += file.stat().st_size
    return size
