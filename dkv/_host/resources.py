"""The process's resource limits and usage."""

import sys
from contextlib import suppress

if sys.platform != "win32":
    import fcntl
    import resource

# macOS reports an infinite hard limit, but only guarantees this many files (its OPEN_MAX). It
# rejects a soft limit that is too high, or accepts it without effect. Linux's hard limit is finite.
_GUARANTEED_OPEN_FILES = 10_240


def request_open_files(count: int = _GUARANTEED_OPEN_FILES) -> int:
    """Raise the soft open file limit to `count` if allowed. It is only 256 by default on macOS.

    Returns:
        How many files the process can now open, which may be more or less than `count`.
    """
    if sys.platform != "win32":
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        ceiling = _GUARANTEED_OPEN_FILES if hard == resource.RLIM_INFINITY else hard
        if soft == resource.RLIM_INFINITY:
            return ceiling
        count = min(max(count, soft), ceiling)
        if count > soft:
            try:
                resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))
            except ValueError, OSError:  # A system-wide limit is lower.
                return soft
    return count


def count_page_faults() -> int:
    """Return the process's minor page faults, a cheap measure of newly used memory."""
    faults = 0
    if sys.platform != "win32":
        faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    return faults


def measure_resident_bytes() -> int:
    """Return how much memory the process occupies. Without /proc, that is its peak so far."""
    size = 0
    if sys.platform != "win32":
        try:
            with open("/proc/self/statm", "rb", buffering=0) as file:
                size = int(file.read().split()[1]) * resource.getpagesize()
        except OSError:
            unit = 1 if sys.platform == "darwin" else 1_024
            size = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
    return size


def request_pipe_size(fd: int, size: int) -> None:
    """Set a pipe's capacity in bytes, if the system allows it. Only Linux does."""
    if sys.platform != "win32" and hasattr(fcntl, "F_SETPIPE_SZ"):
        with suppress(OSError):
            fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, size)
