"""The alarm for a reached storage quota.

`dkv_actors.core.kv.quota` decides which writes are rejected.
"""

from dkv._limits import MIB
from dkv_actors.core.kv.state import State
from dkv_actors.core.messages.address import Local, Outbox
from dkv_actors.core.messages.messages import LogLine

# The alarm lasts until 1/20 of the quota is free, so that it does not flap.
_HYSTERESIS_DIVISOR = 20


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
        if not self.size or not state.is_loaded:
            return
        limit = self.size - self.size // _HYSTERESIS_DIVISOR if self.is_reached else self.size
        live_bytes = state.keys.usage.live_bytes
        is_reached = live_bytes >= limit
        if is_reached != self.is_reached:
            self.is_reached = is_reached
            outbox.append((Local.EVENT_LOOP, self._describe_change(live_bytes)))

    def _describe_change(self, live_bytes: int) -> LogLine:
        usage = f"{live_bytes / MIB:,.1f} MiB of {self.size / MIB:,.1f} MiB"
        if self.is_reached:
            message = f"storage quota exceeded ({usage}); delete keys or raise --quota"
            return LogLine(severity="warning", reason="quota", message=message)
        message = f"storage usage is below the quota again ({usage})"
        return LogLine(severity="info", reason="quota", message=message)
