"""Tells consensus when the next session or lease expires, so that the leader appends a TICK."""

from dkv.kv.state import State
from dkv.messages.messages import NextExpiry


class ExpiryReports:
    def __init__(self) -> None:
        # Finding it takes a look at every session. They all have the same TTL, so it never becomes
        # earlier; a TICK that comes too soon does no harm.
        self._of_sessions = 0
        self._reported: tuple[int, int] | None = None

    def news(self, state: State) -> NextExpiry | None:
        """Return a report at the first call, and whenever the time has changed."""
        self._of_sessions = self._of_sessions or state.sessions.next_expiry()
        ticks = self._of_sessions, state.leases.next_expiry()
        if ticks == self._reported:
            return None
        self._reported = ticks
        return NextExpiry(min(ticks) or max(ticks), state.applied_index, bool(state.leases.by_id))
