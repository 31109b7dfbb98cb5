"""The wall clock, and the clock with which clients time their leases."""

import sys
import time


def now_ms() -> int:
    """Return the current Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def lease_clock() -> float:
    """Return seconds of a monotonic clock that also runs while the machine is suspended.

    `time.monotonic` stops during a suspend on Linux and macOS, so a laptop would wake up and
    assume that it still holds its locks.
    """
    if sys.platform == "win32":
        # This is QueryPerformanceCounter, which includes standby and hibernation.
        seconds = time.perf_counter()
    else:
        # macOS has no CLOCK_BOOTTIME, but its CLOCK_MONOTONIC includes sleep.
        seconds = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return seconds
