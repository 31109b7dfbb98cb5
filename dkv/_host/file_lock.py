"""Advisory locks on whole files, which last until the file is closed."""

import errno
import os
import sys
from contextlib import suppress
from pathlib import Path

if sys.platform == "win32":
    from dkv._host import windows
else:
    import fcntl


def lock_file(fd: int, *, wait: bool = False, shared: bool = False) -> None:
    """Lock an open file or directory, as flock(2) does.

    Args:
        fd: The descriptor.
        wait: Whether to wait for a conflicting lock to be released.
        shared: Whether others may hold shared locks at the same time.

    Raises:
        BlockingIOError: The file is locked, and `wait` is false.
        OSError: Such locks are not supported, as on Windows and some network file systems.
    """
    if sys.platform != "win32":
        mode = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        fcntl.flock(fd, mode if wait else mode | fcntl.LOCK_NB)
    else:
        raise OSError(errno.ENOTSUP, "file locks are not supported")


def lock_directory(path: Path) -> int:
    """Wait for exclusive use of a directory, and return the descriptor that holds the lock.

    Raises:
        OSError: The directory cannot be opened.
    """
    if sys.platform == "win32":
        fd = windows.open_lock_file(str(path / ".lock"))
    else:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        with suppress(OSError):  # Some network file systems do not support locks.
            lock_file(fd, wait=True)
    return fd
