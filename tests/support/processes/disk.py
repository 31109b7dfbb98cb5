"""A small tmpfs file system for one node, which a test can fill up or corrupt.

The caller must unmount it, unless the test runs in a sandbox (see `namespaces`).
"""

import math
import os
from contextlib import suppress
from pathlib import Path
from random import Random

from tests.support.processes.network import run_privileged

_PAGE_BYTES = 4096
# The watermark file has two pages, and only the start of each page holds data.
_WATERMARK_RECORD_BYTES = 80
STORES = ("log.db", "state.db", "watermark")


class Disk:
    """A tmpfs of `mib` MiB. `data` is the path to use as the node's data directory."""

    def __init__(self, mount_point: Path, mib: int) -> None:
        self.mount_point = mount_point
        self.data = mount_point / "data"
        mount_point.mkdir(parents=True)
        run_privileged("mount", "-t", "tmpfs", "-o", f"size={mib}m", "none", str(mount_point))

    @property
    def size(self) -> int:
        stats = os.statvfs(self.mount_point)
        return stats.f_blocks * stats.f_frsize

    def fill(self, free_bytes: int) -> None:
        """Fill the disk until at most `free_bytes` remain. The node may write concurrently."""
        fd = os.open(self.mount_point / "taken", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            while (excess_bytes := self._available_bytes() - free_bytes) > 0:
                # The allocation fails if the node has taken some of the space in the meantime.
                with suppress(OSError):
                    os.posix_fallocate(fd, os.fstat(fd).st_size, excess_bytes)
        finally:
            os.close(fd)

    def _available_bytes(self) -> int:
        stats = os.statvfs(self.mount_point)
        return stats.f_bavail * stats.f_frsize

    def free(self) -> None:
        """Undo `fill`."""
        (self.mount_point / "taken").unlink(missing_ok=True)

    def corrupt(self, store: str, rng: Random) -> str:
        """Flip bits or zero a page in one of `STORES` or in its WAL, and return a description."""
        files = [self.data / f"{store}{suffix}" for suffix in ("", "-wal")]
        path = rng.choice([file for file in files if file.exists() and file.stat().st_size])
        size = path.stat().st_size
        with path.open("r+b", buffering=0) as file:
            if rng.random() < 0.25:
                page_offset = rng.randrange(math.ceil(size / _PAGE_BYTES)) * _PAGE_BYTES
                os.pwrite(file.fileno(), bytes(min(_PAGE_BYTES, size - page_offset)), page_offset)
                return f"{path.name} lost its page at {page_offset}"
            flips = rng.choice((1, 8, 64))
            for _ in range(flips):
                self._flip_bit(file.fileno(), size, rng)
        return f"{path.name} has {flips} flipped bits"

    @staticmethod
    def _flip_bit(fd: int, size: int, rng: Random) -> None:
        """Flip a random bit. In the watermark file, choose among the bytes that hold data."""
        offset = rng.randrange(size)
        if size <= 2 * _PAGE_BYTES:
            offset = (
                offset % _PAGE_BYTES % _WATERMARK_RECORD_BYTES + offset // _PAGE_BYTES * _PAGE_BYTES
            )
        [byte] = os.pread(fd, 1, offset)
        os.pwrite(fd, bytes((byte ^ 1 << rng.randrange(8),)), offset)
