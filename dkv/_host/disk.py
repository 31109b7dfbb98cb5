"""Makes writes durable, and reserves disk space.

On macOS, fsync(2) only hands the data to the drive, which may keep it in a volatile cache and write
it out of order. `F_FULLFSYNC` also flushes that cache, as fsync does on Linux.
"""

import errno
import os
import struct
import sys

if sys.platform != "win32":
    import fcntl

UNSUPPORTED_ERRNOS = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY, errno.ENOSYS)
# From macOS's <sys/fcntl.h>. Python does not export these.
_F_PREALLOCATE = 42
_F_ALLOCATEALL = 4
_F_PEOFPOSMODE = 3
_FSTORE = struct.Struct("Iiqqq")  # Flags, position mode, offset, length, and bytes allocated.
_ZEROS_PER_WRITE = 2**20


def sync_file(fd: int) -> None:
    """Make a file's content and metadata survive a power failure, or raise `OSError`."""
    if not _full_sync(fd):
        os.fsync(fd)


def sync_data(fd: int) -> None:
    """Like `sync_file`, but faster where the system can leave out the file's timestamps."""
    if not _full_sync(fd):
        getattr(os, "fdatasync", os.fsync)(fd)


def allocate(fd: int, size: int) -> None:
    """Make an empty file occupy `size` bytes of the disk, or raise `OSError`."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size)
    elif _try_fcntl(fd, _F_PREALLOCATE, _FSTORE.pack(_F_ALLOCATEALL, _F_PEOFPOSMODE, 0, size, 0)):
        os.ftruncate(fd, size)
    else:
        while size:
            size -= os.write(fd, bytes(min(size, _ZEROS_PER_WRITE)))


def _full_sync(fd: int) -> bool:
    """Sync with `F_FULLFSYNC`. Return False if the system or the file system lacks it."""
    if sys.platform != "win32" and hasattr(fcntl, "F_FULLFSYNC"):
        return _try_fcntl(fd, fcntl.F_FULLFSYNC, 0)
    return False


def _try_fcntl(fd: int, command: int, argument: int | bytes) -> bool:
    """Run an fcntl(2) command, and return whether it is supported.

    Other errors are raised. A fallback after an I/O error could report success for lost data.
    """
    if sys.platform != "win32":
        try:
            fcntl.fcntl(fd, command, argument)
            return True
        except OSError as error:
            if error.errno not in UNSUPPORTED_ERRNOS:
                raise
    return False
