"""Sends committed entries to the local state machine, and tracks what it reports back."""

from dkv._limits import MAX_TAIL_ENTRIES
from dkv_actors.core.messages.address import LOG, STATE_MACHINE, Outbox
from dkv_actors.core.messages.entries import WINDOW_BYTES, Entry
from dkv_actors.core.messages.messages import (
    Apply,
    EntryTimes,
    Fetch,
    Fetched,
    ReadChunk,
    TransferEnded,
)
from dkv_actors.core.raft.log_size import LogSize
from dkv_actors.core.raft.log_tail import LogTail

_UNKNOWN_TIMES = EntryTimes()


class StateMachineTracker:
    """Raft's view of the state machine actor.

    Each entry is dispatched once, in order. To bound memory when the state machine is slow, only
    about WINDOW_BYTES may be dispatched but not yet durable. Later entries wait in the log.

    Attributes:
        dispatched_index: The last entry that was sent to the state machine.
        applied_index: The last entry that the state machine has reported as applied.
        durable_index: The last entry whose effects the state machine has written to disk.
        skipped_index: The last entry that the state machine had at startup or from a snapshot.
    """

    def __init__(self, applied_index: int) -> None:
        self.dispatched_index = applied_index
        self.applied_index = applied_index
        self.durable_index = applied_index
        self.skipped_index = applied_index
        self._entry_times: dict[int, EntryTimes] = {}
        # The first index of the outstanding read from the log actor, or 0 if there is none.
        self._fetch_index = 0
        # The members for which the state machine is keeping a snapshot.
        self._snapshot_receivers: set[str] = set()

    def record_applied(self, index: int) -> None:
        """Record that reads and watches see the entries through `index`."""
        self.applied_index = index

    def record_durable(self, index: int) -> None:
        """Record that the effects of the entries through `index` are on disk."""
        self.durable_index = max(self.durable_index, index)

    def record_entry_times(self, index: int, times: EntryTimes) -> None:
        """Keep an entry's timestamps until it is dispatched, so that `dkvctl tail` can show them.

        To bound memory, they are kept only for the next `MAX_TAIL_ENTRIES` entries. That constant
        is the command's page size, and is unrelated to `LogTail`, the in-memory end of the log.
        """
        if self.dispatched_index < index <= self.dispatched_index + MAX_TAIL_ENTRIES:
            self._entry_times[index] = times

    def dispatch(self, tail: LogTail, log_size: LogSize, last_index: int, outbox: Outbox) -> None:
        """Send entries through `last_index`, or fetch them from disk if they are not in memory."""
        capacity = WINDOW_BYTES - log_size.bytes_between(self.durable_index, self.dispatched_index)
        if capacity <= 0 or self._fetch_index:
            return
        entries, _size = tail.slice(self.dispatched_index + 1, last_index, capacity)
        if entries:
            self._send_apply(entries, outbox)
        else:
            self._fetch_index = self.dispatched_index + 1
            outbox.append((LOG, Fetch(first=self._fetch_index, last=last_index)))

    def dispatch_fetched(self, msg: Fetched, last_index: int, outbox: Outbox) -> None:
        """Send entries that were read from disk, through `last_index`, if they are next in line."""
        if not self._fetch_index or msg.first != self._fetch_index:
            return
        self._fetch_index = 0
        entries = tuple(
            entry for entry in msg.entries if self.dispatched_index < entry.index <= last_index
        )
        if entries and entries[0].index == self.dispatched_index + 1:
            self._send_apply(entries, outbox)

    def cancel_fetch(self) -> None:
        """Ignore the result of the outstanding read from disk, if any."""
        self._fetch_index = 0

    def skip_to(self, index: int) -> None:
        """Skip the entries through `index`, because the state machine has installed a snapshot."""
        self.dispatched_index = max(self.dispatched_index, index)
        self.durable_index = max(self.durable_index, index)
        self.skipped_index = max(self.skipped_index, index)
        self._entry_times.clear()

    def read_chunks(self, request: ReadChunk, outbox: Outbox) -> None:
        """Ask for snapshot chunks, which makes the state machine keep that snapshot."""
        self._snapshot_receivers.add(request.member)
        outbox.append((STATE_MACHINE, request))

    def end_transfers(self, installing: set[str], outbox: Outbox) -> None:
        """Release the snapshots of all members other than those that are still `installing`."""
        for member in sorted(self._snapshot_receivers - installing):
            self._snapshot_receivers.remove(member)
            outbox.append((STATE_MACHINE, TransferEnded(member)))

    def _send_apply(self, entries: tuple[Entry, ...], outbox: Outbox) -> None:
        assert entries[0].index == self.dispatched_index + 1, entries[0].index
        self.dispatched_index = entries[-1].index
        times = [self._entry_times.pop(entry.index, _UNKNOWN_TIMES) for entry in entries]
        outbox.append((STATE_MACHINE, Apply(entries=entries, times=tuple(times))))
