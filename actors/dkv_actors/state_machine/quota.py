"""Finds out whether the data in state.db has reached the quota."""

from dkv.kv.compaction import pinned_tombstone_bytes
from dkv.kv.state import State
from dkv.messages.address import Local, Outbox
from dkv.messages.messages import LogLine

_HYSTERESIS = 20  # puts are allowed again when a twentieth of the quota is free
_REACHED = LogLine(
    "warning", "quota", "the data has reached the quota: delete keys, or raise --quota"
)
_LEFT = LogLine("info", "quota", "the data is below the quota again")


class Quota:
    """`size` is in bytes; 0 means no quota."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.is_reached = False

    def measure(self, state: State, out: Outbox) -> None:
        """Bring `is_reached` up to date, and log a change."""
        if not self.size:
            return
        limit = self.size - self.size // _HYSTERESIS if self.is_reached else self.size
        in_use = state.store.sizes()["live_bytes"]
        is_reached = in_use >= limit and in_use - pinned_tombstone_bytes(state) >= limit
        if is_reached != self.is_reached:
            self.is_reached = is_reached
            out.append((Local.EVENT_LOOP, _REACHED if is_reached else _LEFT))
