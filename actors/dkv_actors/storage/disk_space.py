"""Monitors free disk space, so that the node rejects writes before the disk is full.

On a full disk, a failing SQLite statement rolls back its whole transaction, and even deletes fail.
So the node reacts in two stages:

* LOW: free space is below the low-water mark. Writes that add data are rejected, which leaves space
  for deletes, Raft's own entries and the writes in flight.
* CRITICAL: free space is below a quarter of the mark, usually because of another program. No
  entries are accepted, and a reserve file of that size is deleted so that accepted work can finish.

A checkpoint will copy the pages in a WAL into the database, so their size is subtracted from the
free space in advance. The Raft log's WAL is preallocated, and new entries can fill its unused part
without taking more space. That part counts as free when testing for LOW, but not for CRITICAL.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dkv.limits import LOW_WATER_DIVISOR, MAX_LOW_WATER_BYTES
from dkv.messages.messages import DiskPressure


def low_water_mark(stats: os.statvfs_result) -> int:
    """Return the number of free bytes below which writes that add data are rejected."""
    return min(MAX_LOW_WATER_BYTES, stats.f_blocks * stats.f_frsize // LOW_WATER_DIVISOR)


def has_free_space(directory: Path, size: int) -> bool:
    """Return whether free space would stay above the low-water mark after writing `size` bytes."""
    try:
        stats = os.statvfs(directory)
    except OSError:  # The directory is gone, which the next write will report.
        return False
    return stats.f_bavail * stats.f_frsize >= low_water_mark(stats) + size


class FileDiskSpace:
    """Measures a data directory's free space and manages its reserve file.

    Args:
        directory: The data directory.
        pending_bytes: Returns how much the files may still grow without any new entry.
        preallocated_bytes: Returns how much allocated space is available for new entries.
        warn: Called at most once, if the reserve file cannot be created.

    Attributes:
        mark: The low-water mark in bytes.
    """

    def __init__(
        self,
        directory: Path,
        pending_bytes: Callable[[], int] = lambda: 0,
        preallocated_bytes: Callable[[], int] = lambda: 0,
        warn: Callable[[str], None] | None = None,
    ) -> None:
        self._warn = warn
        self._directory = directory
        self._pending_bytes = pending_bytes
        self._preallocated_bytes = preallocated_bytes
        self._reserve_path = directory / "reserve"
        self._has_reserve = self._reserve_path.exists()
        self.mark = low_water_mark(os.statvfs(directory))
        self.measure()

    @property
    def _reserve_bytes(self) -> int:
        return max(self.mark // 4, 1)

    def measure(self) -> DiskPressure:
        """Return the disk pressure. While there is enough space, this costs one system call."""
        try:
            stats = os.statvfs(self._directory)
        except OSError:  # The directory is gone.
            return DiskPressure.CRITICAL
        free = stats.f_bavail * stats.f_frsize - self._pending_bytes()
        if free < self._reserve_bytes:
            self._release_reserve()
            return DiskPressure.CRITICAL
        if not self._has_reserve and free > 3 * self._reserve_bytes:
            self._allocate_reserve()
        return (
            DiskPressure.LOW if free + self._preallocated_bytes() < self.mark else DiskPressure.NONE
        )

    def limit_preallocation(self, size: int) -> int:
        """Return how many of `size` bytes may be preallocated: fewer on a small or full disk."""
        size = min(size, self._reserve_bytes)
        return size if has_free_space(self._directory, size + self._pending_bytes()) else 0

    def _release_reserve(self) -> None:
        if self._has_reserve:
            self._has_reserve = False
            self._delete_reserve_file()

    def _allocate_reserve(self) -> None:
        """Try to create the reserve file. After a failure, the next measurement tries again."""
        try:
            fd = os.open(self._reserve_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                os.posix_fallocate(fd, 0, self._reserve_bytes)
            finally:
                os.close(fd)
            self._has_reserve = True
        except OSError as error:
            self._delete_reserve_file()
            warn = self._warn
            self._warn = None
            if warn is not None:
                warn(
                    f"{self._reserve_path} cannot be made ({error.strerror}), so this node may "
                    "end if another program fills its disk; give it a disk of its own"
                )

    def _delete_reserve_file(self) -> None:
        with suppress(OSError):
            self._reserve_path.unlink(missing_ok=True)
