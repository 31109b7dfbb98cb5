"""What consensus knows of this node's state machine, and how it passes entries to it."""

from dkv.messages.address import LOG, MACHINE, Outbox
from dkv.messages.entries import WINDOW_BYTES, Entry
from dkv.messages.messages import Apply, EntryTimes, Fetch, Fetched, NextExpiry
from dkv.raft.log_size import LogSize
from dkv.raft.log_tail import LogTail

_UNKNOWN_TIMES = EntryTimes()


class StateMachineTracker:
    """Hands over each entry once, in order, and at most one window beyond what state.db has
    saved. The other entries wait on disk."""

    def __init__(self, applied: int) -> None:
        self.dispatched_index = self.durable_index = (
            applied  # passed to the state machine; saved in state.db
        )
        self.times: dict[int, EntryTimes] = {}  # by index, of the next entries to hand over
        self.fetching = 0  # the first index that the log was asked for; 0: none
        # What the state machine has stated. Each holds until it states something else.
        self.quota_reached = False
        self.next_expiry = NextExpiry(0)
        self.proposed_compaction: tuple[bytes, ...] = ()

    def hand_over(self, tail: LogTail, log_size: LogSize, limit: int, out: Outbox) -> None:
        """Pass on entries through `limit`, or ask the log for those that have left the memory."""
        room = WINDOW_BYTES - log_size.bytes_between(self.durable_index, self.dispatched_index)
        if room <= 0 or self.fetching:
            return
        entries, _size = tail.slice(self.dispatched_index + 1, limit, room)
        if entries:
            self._apply(entries, out)
        else:
            self.fetching = self.dispatched_index + 1
            out.append((LOG, Fetch(self.fetching, limit)))

    def hand_over_fetched(self, msg: Fetched, limit: int, out: Outbox) -> None:
        """Pass on entries through `limit` that the log has read, if they are the next ones."""
        if self.fetching and msg.first == self.fetching:
            self.fetching = 0
            entries = tuple(e for e in msg.entries if self.dispatched_index < e.index <= limit)
            if entries and entries[0].index == self.dispatched_index + 1:
                self._apply(entries, out)

    def _apply(self, entries: tuple[Entry, ...], out: Outbox) -> None:
        assert entries[0].index == self.dispatched_index + 1, (
            entries[0].index,
            self.dispatched_index,
        )
        self.dispatched_index = entries[-1].index
        times = tuple([self.times.pop(entry.index, _UNKNOWN_TIMES) for entry in entries])
        out.append((MACHINE, Apply(entries=entries, times=times)))
