"""The clocks of the library, which reads them nowhere else.

An application's tests may replace the clocks of `time`. The wall clock follows that, because it
decides what is due. Timeouts and leases must keep real time, so their clocks avoid `time.monotonic`
and `time.perf_counter`, which such tests move and stop, maybe before this module is imported.
"""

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


def now_ns() -> int:
    """Return the current Unix time in nanoseconds."""
    return time.time_ns()


def now_ms() -> int:
    """Return the current Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def now_s() -> float:
    """Return the current Unix time in seconds."""
    return time.time()


if sys.platform == "win32":
    from dkv._host import windows

    monotonic_us = windows.read_performance_counter_us
else:
    # These are the clocks behind `time.monotonic`, on macOS and elsewhere.
    _MONOTONIC = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)

    def monotonic_us() -> int:
        """Return microseconds of the clock for timeouts, since an arbitrary start."""
        return time.clock_gettime_ns(_MONOTONIC) // 1_000


def monotonic_s() -> float:
    """Return `monotonic_us` in seconds."""
    return monotonic_us() / 1_000_000


def replaceable_monotonic_s() -> float:
    """Return the clock of asyncio's event loops, which a test may have replaced."""
    return time.monotonic()


def is_ahead_of_real_time(seconds: float) -> bool:
    """Return whether a monotonic time is too far ahead of `monotonic_s` to be a real one."""
    return seconds > monotonic_s() + 1


def lease_clock() -> float:
    """Return seconds of a monotonic clock that also runs while the machine is suspended.

    The clock for timeouts stops during a suspend on Linux and macOS, so a laptop would wake up and
    assume that it still holds its locks.
    """
    if sys.platform == "win32":
        seconds = monotonic_s()  # The performance counter includes standby and hibernation.
    else:
        # macOS has no CLOCK_BOOTTIME, but its CLOCK_MONOTONIC includes sleep.
        seconds = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return seconds
