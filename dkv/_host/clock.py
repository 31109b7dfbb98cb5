"""The wall clock, and the clock with which clients time their leases."""

import sys
import time
from collections.abc import Callable
from typing import NamedTuple


class WallClock(NamedTuple):
    """A source of the Unix time, which may step.

    Attributes:
        now_s: Returns the time in seconds.
        max_sleep_s: How often someone who waits for a time must look for a step.
    """

    now_s: Callable[[], float]
    max_sleep_s: float = 1.0


# The clocks of this process's `MemoryCluster`s, by address. An application under test creates its
# own client, which knows nothing else about its cluster.
memory_cluster_clocks: dict[str, WallClock] = {}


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
