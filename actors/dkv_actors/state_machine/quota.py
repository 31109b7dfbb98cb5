"""Tracks whether the data in state.db has reached the storage quota."""

from dkv.kv.compaction import pinned_tombstone_bytes
from dkv.kv.state import State
from dkv.messages.address import Local, Outbox
from dkv.messages.messages import LogLine

# Once the quota is reached, `put` operations are rejected until 1/20 of it is free.
_HYSTERESIS_DIVISOR = 20
_QUOTA_REACHED = LogLine(
    severity="warning",
    reason="quota",
    message="the data has reached the quota: delete keys, or raise --quota",
)
_BELOW_QUOTA = LogLine(severity="info", reason="quota", message="the data is below the quota again")


class Quota:
    """The storage quota of one node.

    Attributes:
        size: The quota in bytes, or 0 for no quota.
        is_reached: The result of the last measurement.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.is_reached = False

    def measure(self, state: State, outbox: Outbox) -> None:
        """Update `is_reached`, and append a log message to `outbox` if its value changes."""
        if not self.size:
            return
        limit = self.size - self.size // _HYSTERESIS_DIVISOR if self.is_reached else self.size
        used_bytes = state.store.sizes()["live_bytes"]
        # Compaction keeps ("pins") the latest revision's tombstones until a newer revision exists.
        # Suppose a client deletes all keys, and these tombstones alone fill the quota. If they
        # counted, every `put` would be rejected, and no key would be left to delete. Nothing could
        # create the newer revision, so the store would stay full forever.
        is_reached = used_bytes >= limit and used_bytes - pinned_tombstone_bytes(state) >= limit
        if is_reached != self.is_reached:
            self.is_reached = is_reached
            outbox.append((Local.EVENT_LOOP, _QUOTA_REACHED if is_reached else _BELOW_QUOTA))
