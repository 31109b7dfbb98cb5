"""Advisory locks on whole files, which last until the file is closed."""

import errno
import sys

if sys.platform != "win32":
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
