"""The agent's clocks and the figures that it reports.

The lag is the time since the last poll whose result can be restored. The age of the last upload
would grow on an idle cluster, and stay small if segments have no base. The lag is computed when it
is scraped, so it grows if the agent hangs. It is infinite until a new process has derived it from a
listing, so repeated crashes cannot hide an outage.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from dkv._host.clock import lease_clock, now_ms
from dkv_services.backup.catalog import Timeline


class Clock(NamedTuple):
    """Returns the Unix time for object names, and a monotonic time for schedules and the lag."""

    wall_ms: Callable[[], int] = now_ms
    monotonic_s: Callable[[], float] = lease_clock


@dataclass
class AgentStatus:
    """The state of the backup. The agent's own thread writes it, and any thread may read it.

    Attributes:
        clock: The agent's clock.
        complete_at_s: The last monotonic time at which the repository is known to have held a
            restorable copy of everything. It is infinitely long ago until the agent has reached
            both the cluster and the repository, so that restarts cannot hide an outage.
        revision: The newest restorable revision.
        last_snapshot_ms: The Unix time at which the newest base was started, or 0.
        uploaded_bytes: The size of all uploads, before encryption.
        errors: The number of failed attempts.
        gaps: How often compaction has outrun the agent.
    """

    clock: Clock
    complete_at_s: float = -math.inf
    revision: int = 0
    last_snapshot_ms: int = 0
    uploaded_bytes: int = 0
    errors: int = 0
    gaps: int = 0

    @property
    def lag_s(self) -> float:
        """How many seconds of writes a restore may lack."""
        complete_at_s = self.complete_at_s  # Read it first, or a race could give a negative lag.
        return self.clock.monotonic_s() - complete_at_s

    def load(self, timeline: Timeline) -> None:
        """Set the gauges from a listing. Without a base, the lag counts from the oldest object."""
        wall_ms = self.clock.wall_ms()
        if timeline.ranges:
            # A leader's clock that was ahead must not hide the lag.
            complete_at_ms = min(timeline.ranges[-1].last_ms, timeline.objects[-1].created_ms)
            self.revision = timeline.ranges[-1].last_revision
            self.last_snapshot_ms = timeline.bases[-1].created_ms
        else:
            complete_at_ms = min((item.created_ms for item in timeline.objects), default=wall_ms)
            self.revision = 0
            self.last_snapshot_ms = 0
        self.complete_at_s = self.clock.monotonic_s() - max(wall_ms - complete_at_ms, 0) / 1_000
