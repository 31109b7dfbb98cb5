"""Makes Python's garbage collector run rarely, and measures its pauses.

A turn creates thousands of objects but no cycles, so reference counts free them. With the default
settings the collector checks the youngest objects after every 700 new ones, and sometimes all
objects of the node, which stops all threads for tens of milliseconds.
"""

import gc
import time
from typing import Any

_YOUNG = 50_000  # new objects until the collector checks the youngest ones


class GcSettings:
    """`facts` has the number of runs, and the longest pause in microseconds."""

    def __init__(self) -> None:
        self.stats = {"runs": 0, "pause_us_max": 0}
        self._began_ns = 0

    def apply(self) -> None:
        """Exempt all present objects from collection. Call this once, when the node is built."""
        gc.collect()
        gc.freeze()
        gc.set_threshold(_YOUNG, 20, 20)
        gc.callbacks.append(self._time_pause)

    def _time_pause(self, phase: str, _of_run: dict[str, Any]) -> None:
        now_ns = time.monotonic_ns()
        if phase == "start":
            self._began_ns = now_ns
            return
        pause_us = (now_ns - self._began_ns) // 1_000
        self.stats["runs"] += 1
        self.stats["pause_us_max"] = max(self.stats["pause_us_max"], pause_us)
