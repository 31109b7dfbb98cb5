"""Monitors free disk space, so that the node rejects writes before the disk is full.

On a full disk, a failing SQLite statement rolls back its whole transaction, and even deletes fail.
So the node reacts in two stages:

* LOW: free space is below the low-water mark. Writes that add data are rejected, which leaves space
  for deletes, Raft's own entries and the writes in flight.
* CRITICAL: free space is below a quarter of the mark, usually because of another program. No
  entries are accepted, and a reserve file of that size is deleted so that accepted work can finish.

Even a delete takes space until it is compacted. The leader therefore also admits only entries that
fit (`DiskReservations`), and each node postpones a commit of state.db that does not.

A checkpoint will copy the pages in a WAL into the database, so their size is subtracted from the
free space in advance. The Raft log's WAL is preallocated, and new entries can fill its unused part
without taking more space. That part counts as free when testing for LOW, but not for CRITICAL.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dkv._host.disk import allocate
from dkv._limits import MAX_IMPLICIT_DELETE_BYTES, MIB
from dkv_actors.core.limits import LOW_WATER_DIVISOR, MAX_LOW_WATER_BYTES, SPACE_AMPLIFICATION
from dkv_actors.core.messages.messages import DiskPressure, LogLine

# Free space may hover around a threshold, so warnings are at least this far apart.
_WARNING_INTERVAL_S = 2.0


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
        log: Receives log lines about changes in disk pressure, and about the reserve file.

    Attributes:
        mark: The low-water mark in bytes.
        free_bytes: The file system's free space at the last measurement, or None if that failed.
        available_bytes: How much of it further writes of keys may use. It can be negative.
    """

    def __init__(
        self,
        directory: Path,
        pending_bytes: Callable[[], int] = lambda: 0,
        preallocated_bytes: Callable[[], int] = lambda: 0,
        log: Callable[[LogLine], None] = lambda _line: None,
    ) -> None:
        self._log = log
        self._logged_pressure = DiskPressure.NONE
        self._next_warning_s = 0.0
        self._has_logged_reserve_failure = False
        self._directory = directory
        self._pending_bytes = pending_bytes
        self._preallocated_bytes = preallocated_bytes
        self._reserve_path = directory / "reserve"
        self._has_reserve = self._reserve_path.exists()
        self.mark = low_water_mark(os.statvfs(directory))
        self.free_bytes: int | None = None
        self.available_bytes = 0
        self.measure()

    @property
    def _reserve_bytes(self) -> int:
        return max(self.mark // 4, 1)

    @property
    def _headroom_bytes(self) -> int:
        # Writes of keys must stop well before CRITICAL, also on followers with a little less space.
        # Otherwise the compaction that frees the space of deleted keys would be rejected too.
        return 3 * self._reserve_bytes // 2

    @property
    def _expiry_bytes(self) -> int:
        """The free space without which no lease can end. On a tiny disk, it exceeds the mark."""
        return self._headroom_bytes + SPACE_AMPLIFICATION * MAX_IMPLICIT_DELETE_BYTES

    def measure(self) -> DiskPressure:
        """Return the disk pressure. While there is enough space, this costs one system call."""
        try:
            stats = os.statvfs(self._directory)
        except OSError:  # The directory is gone.
            self.free_bytes = None
            return DiskPressure.CRITICAL
        self.free_bytes = stats.f_bavail * stats.f_frsize
        free = self.free_bytes - self._pending_bytes()
        self.available_bytes = free - self._headroom_bytes
        if free < self._reserve_bytes:
            self._release_reserve()
            pressure = DiskPressure.CRITICAL
        else:
            if not self._has_reserve and free > 3 * self._reserve_bytes:
                self._allocate_reserve()
            is_low = free + self._preallocated_bytes() < self.mark or free < self._expiry_bytes
            pressure = DiskPressure.LOW if is_low else DiskPressure.NONE
        if pressure != self._logged_pressure:
            self._log_pressure(pressure, free)
        return pressure

    def _log_pressure(self, pressure: DiskPressure, free: int) -> None:
        """Log a change. A warning that comes too soon is left to a later measurement."""
        available = f"{max(free, 0) / MIB:,.1f} MiB available in {self._directory}"
        if pressure == DiskPressure.NONE:
            message = f"enough disk space is free again ({available})"
            self._log(LogLine(severity="info", reason="disk_ok", message=message))
        elif time.monotonic() < self._next_warning_s:
            return
        else:
            self._next_warning_s = time.monotonic() + _WARNING_INTERVAL_S
            problem = (
                "disk is nearly full, so writes may be rejected"
                if pressure == DiskPressure.LOW
                else "disk is full, so this node cannot store writes"
            )
            required_bytes = max(self.mark, self._expiry_bytes)
            message = (
                f"{problem} ({available}, {required_bytes / MIB:,.1f} MiB required); "
                "free up space or enlarge the volume"
            )
            self._log(LogLine(severity="warning", reason="disk_low", message=message))
        self._logged_pressure = pressure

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
                allocate(fd, self._reserve_bytes)
            finally:
                os.close(fd)
            self._has_reserve = True
        except OSError as error:
            self._delete_reserve_file()
            if not self._has_logged_reserve_failure:
                self._has_logged_reserve_failure = True
                message = (
                    f"cannot reserve emergency disk space in {self._reserve_path}: "
                    f"{error.strerror}. The node may exit if another program fills the disk; use "
                    "a dedicated disk"
                )
                self._log(LogLine(severity="warning", reason="unprotected", message=message))

    def _delete_reserve_file(self) -> None:
        with suppress(OSError):
            self._reserve_path.unlink(missing_ok=True)
