"""Finds the parts of this node that are stalled (see `dkv_actors.core.health`).

A part is a component that can block, such as the event loop or the log writer. Each part publishes
when its current step began. The watchdog only compares those times with the clock. It has no thread
and takes no lock, so it works while other threads hang.
"""

from collections.abc import Callable

from dkv._host.clock import monotonic_us
from dkv_actors.core.health import PARTS
from dkv_actors.core.timing import STALL_US


class Watchdog:
    """The watched parts of one node."""

    def __init__(self) -> None:
        self._busy_since_us: dict[str, list[Callable[[], int]]] = {}

    def watch(self, part: str, busy_since_us: Callable[[], int]) -> None:
        """Start watching a part. One with several threads is stalled if any of them is.

        Args:
            part: One of `dkv_actors.core.health.PARTS`.
            busy_since_us: Returns when the part's current step began, in microseconds of monotonic
                time, or 0 while it is idle. It must not block.
        """
        self._busy_since_us.setdefault(part, []).append(busy_since_us)

    def stalled(self) -> list[str]:
        """Return the stalled parts, in the order of `dkv_actors.core.health.PARTS`."""
        cutoff_us = monotonic_us() - STALL_US
        return [
            part
            for part in PARTS
            if any(0 < since_us() < cutoff_us for since_us in self._busy_since_us.get(part, ()))
        ]
