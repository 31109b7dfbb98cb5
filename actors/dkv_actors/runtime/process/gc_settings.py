"""Makes Python's garbage collector run rarely, and measures its pauses.

Handling a batch of messages creates thousands of objects but no cycles, so reference counting frees
them. By default the collector would scan the youngest generation after every 2,000 allocations, and
occasionally the whole heap, which pauses all threads for tens of milliseconds.

The collector skips a frozen container however large it grows, so the indexes are frozen while they
are still empty. Only reference counting frees a frozen object, so whatever a node discards after
long use, such as the state that a snapshot replaces, must not be part of a reference cycle.
"""

import gc
import time
from typing import Any

from dkv._protocol.status import GcStats

_GEN0_THRESHOLD = 50_000


class GcSettings:
    """Tunes the garbage collector.

    Attributes:
        stats: The number of collections and the longest pause, for the `status` response.
    """

    def __init__(self) -> None:
        self.stats = GcStats()
        self._start_ns = 0

    def apply(self) -> None:
        """Freeze all existing objects and raise the thresholds. Call this once, after startup."""
        gc.collect()
        gc.freeze()
        gc.set_threshold(_GEN0_THRESHOLD, 20, 20)
        gc.callbacks.append(self._time_pause)

    def freeze(self) -> None:
        """Freeze the objects that were created since, in a time that does not grow with them."""
        gc.collect(generation=0)  # Short-lived cycles would otherwise never be freed.
        gc.freeze()

    def _time_pause(self, phase: str, _info: dict[str, Any]) -> None:
        now_ns = time.monotonic_ns()
        if phase == "start":
            self._start_ns = now_ns
            return
        pause_us = (now_ns - self._start_ns) // 1_000
        self.stats.runs += 1
        self.stats.pause_us_max = max(self.stats.pause_us_max, pause_us)
