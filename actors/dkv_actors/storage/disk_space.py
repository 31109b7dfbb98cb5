"""Watches the free disk space, so that the node refuses writes before the disk is full.

On a full disk a failed SQLite statement rolls back a whole transaction, and then not even a delete
works. So writes that need space are refused while there is still room for no-ops, ticks, deletes
and the work under way. If another program fills the disk, the node deletes its reserve file, so
that it can finish what it has accepted.

Pages in SQLite's WALs count as used twice, because a checkpoint copies them into the files. Space
that log.db's WAL has in advance counts as free for levels 0 and 1, because entries can use it.

The reserve file has a quarter of the low-water mark.

    free >= mark       0 enough
    free <  mark       1 low: writes that need space are refused
    free <  reserve    2 critical: no entries are accepted; the reserve file is deleted
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dkv.limits import LOW_WATER_DIVISOR, MAX_LOW_WATER_BYTES

ENOUGH = 0
LOW = 1
CRITICAL = 2


def low_water_mark(disk: os.statvfs_result) -> int:
    """The low-water mark: if fewer bytes are free, writes that need space are refused."""
    return min(MAX_LOW_WATER_BYTES, disk.f_blocks * disk.f_frsize // LOW_WATER_DIVISOR)


def has_free_space(directory: Path, size: int) -> bool:
    """Whether the free space stays above the mark after `size` more bytes."""
    try:
        disk = os.statvfs(directory)
    except OSError:  # the folder is gone: the next write reports that
        return False
    return disk.f_bavail * disk.f_frsize >= low_water_mark(disk) + size


class FileDiskSpace:
    """The free space of a data directory's file system."""

    def __init__(
        self,
        directory: Path,
        unsettled: Callable[[], int] = lambda: 0,
        prepared: Callable[[], int] = lambda: 0,
        warn: Callable[[str], None] | None = None,
    ) -> None:
        """`unsettled` returns by how many bytes the files will grow without any new command,
        `prepared` how many bytes the files have in advance for new entries. `warn` is told, once,
        if the reserve file cannot be made."""
        self._warn = warn
        self._directory = directory
        self._unsettled = unsettled
        self._prepared = prepared
        self._reserve = directory / "reserve"
        self._reserved = self._reserve.exists()
        self.mark = low_water_mark(os.statvfs(directory))
        self.measure()

    @property
    def _reserve_bytes(self) -> int:
        return max(self.mark // 4, 1)

    def measure(self) -> int:
        """The space level: 0, 1 or 2 (see above). It costs only one
        system call as long as there is enough space."""
        try:
            disk = os.statvfs(self._directory)
        except OSError:  # as above
            return CRITICAL
        free = disk.f_bavail * disk.f_frsize - self._unsettled()
        if free < self._reserve_bytes:
            self._release()
            return CRITICAL
        if not self._reserved and free > 3 * self._reserve_bytes:
            self._allocate()
        return LOW if free + self._prepared() < self.mark else ENOUGH

    def limit_preallocation(self, size: int) -> int:
        """How many of `size` bytes may be written in advance. On a small disk these are fewer, and
        none if the free space would fall below the mark."""
        size = min(size, self._reserve_bytes)
        return size if has_free_space(self._directory, size + self._unsettled()) else 0

    def _release(self) -> None:
        if self._reserved:
            self._reserved = False
            self._remove()

    def _allocate(self) -> None:
        """Create the reserve file. If that fails, the node works without it, and tries again at the
        next check."""
        try:
            handle = os.open(self._reserve, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                os.posix_fallocate(handle, 0, self._reserve_bytes)
            finally:
                os.close(handle)
            self._reserved = True
        except OSError as error:
            self._remove()
            warn = self._warn
            self._warn = None
            if warn is not None:
                warn(
                    f"{self._reserve} cannot be made ({error.strerror}), so this node may end if "
                    "another program fills its disk; give it a disk of its own"
                )

    def _remove(self) -> None:
        with suppress(OSError):
            self._reserve.unlink(missing_ok=True)
