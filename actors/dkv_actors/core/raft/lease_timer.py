"""Cluster time, and the leader's timer for expiring leases and client sessions.

Replicas must expire the same leases at the same log index, so they cannot use their own clocks.
Instead, the leader stamps every entry with the cluster time. The state machine reports its next
expiry time. When that time has come, the leader appends an EXPIRE entry, and applying that entry
performs the expiry.
"""

from dkv._limits import MS
from dkv_actors.core.limits import EXPIRY_GRACE_US
from dkv_actors.core.messages.messages import NextExpiry
from dkv_actors.core.timing import Timing


class ClusterClock:
    """Continues the cluster time of the last log entry, using the leader's monotonic clock."""

    def __init__(self, cluster_time_ms: int, now_us: int, max_step_us: int) -> None:
        self._time_ms = float(cluster_time_ms)
        self._updated_us = now_us
        self._max_step_us = max_step_us

    def advance(self, now_us: int) -> int:
        """Advance the clock, and return the cluster time in milliseconds.

        One call adds at most `max_step_us`, so that a pause of the leader does not expire leases.
        """
        elapsed_us = min(now_us - self._updated_us, self._max_step_us)
        self._updated_us = now_us
        self._time_ms += max(elapsed_us, 0) / MS
        return int(self._time_ms)


class LeaseTimer:
    """Decides when the leader appends an EXPIRE entry.

    Clients cannot renew their leases during an election, or while the leader rejects all writes.
    Nothing expires for a grace period afterwards.

    Each leader has its own timer. So if an EXPIRE entry is lost in a failover, the next leader
    appends another.
    """

    def __init__(self, now_us: int, timing: Timing) -> None:
        # A renewal may have to wait for the largest entry, which takes up to an election timeout.
        self._grace_us = max(EXPIRY_GRACE_US, timing.election_us_max)
        self._grace_until_us = now_us + self._grace_us
        self._last_expire_index = 0

    def restart_grace_period(self, now_us: int) -> None:
        """Postpone all expiry, because clients cannot renew at the moment."""
        self._grace_until_us = now_us + self._grace_us

    def is_due(self, expiry: NextExpiry, cluster_time_ms: int, now_us: int) -> bool:
        """Return whether to append an EXPIRE entry, given the state machine's latest report."""
        return (
            expiry.cluster_time_ms <= cluster_time_ms
            and expiry.applied_index >= self._last_expire_index
            and now_us >= self._grace_until_us
        )

    def await_entry(self, index: int) -> None:
        """Ignore the state machine's reports until it has applied the EXPIRE entry at `index`."""
        self._last_expire_index = index
