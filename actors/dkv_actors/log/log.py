"""The log actor, which persists Raft's entries, term and vote.

All writes in a batch become one transaction (group commit). A write may carry messages that promise
durability: acknowledgements, votes and vote requests. The actor sends those only after the
transaction is on disk.

The actor also maintains the watermark. A new term or vote is written to the watermark before any
message is sent. The watermark's index is updated lazily, by a background write that no
acknowledgement waits for.

That update is part of maintenance, together with checkpointing, shrinking the database file and
measuring free disk space. Maintenance runs within 100 ms of a write, and no more often than that
while writes keep coming. Shrinking holds up writes, so it mostly waits until they pause.

The consensus actor decides what is committed, and when to compact the log. Compaction deletes the
oldest entries, and the last deleted entry becomes the log's base. The cluster configuration must
survive this, so configuration changes are the only entries that the log actor interprets.

If Raft sent the durable messages itself, each of its code paths would have to remember to wait for
the disk, and the extra step would delay every write.

Whatever runs on the log's thread delays every write that arrives meanwhile, so a few extra syncs a
second decide the 99th percentile. The rest of the housekeeping keeps out of the way too:

- The watermark's own thread advances its index, and runs a health check's test of the disk. A new
  term or vote waits for that thread. If it hangs, the node goes on storing entries, and the
  watchdog reports the log as stalled. If its write fails, this actor's next turn stops the node.
- Trimming the log shares the sync of any entries in its batch, and normally takes at least 256
  entries at once.
- A checkpoint, at three syncs, comes once in about 1,000 small commits, or sooner in a pause.
  Another thread would need a second connection, which can corrupt the database before SQLite
  3.51.3.

Overlapping the log's own syncs would move durability from SQLite into dkv's code, for no reliable
gain in the 99th percentile.
"""

from collections import deque
from collections.abc import Callable, Iterable

from dkv._errors import ExitCode, FatalError
from dkv._limits import KIB, MIB, MS, NEVER_US, SECOND
from dkv._protocol.status import LogStatus
from dkv_actors.core.counters import Counters
from dkv_actors.core.log_store import (
    DiskSpace,
    HardState,
    LogStore,
    Watermark,
    WatermarkStore,
    rebase_hard_state,
)
from dkv_actors.core.messages.address import CONSENSUS, Instant, Local, Outbox, PeerConnection
from dkv_actors.core.messages.entries import (
    CHECKSUM_BYTES,
    CONFIGURATION_KINDS,
    Entry,
    LogPosition,
    entry_bytes,
    entry_position,
    is_intact,
)
from dkv_actors.core.messages.messages import (
    AdvanceBase,
    AppliedUpTo,
    BaseAdvanced,
    CheckDisk,
    DeclareDataLost,
    DiskSpaceChanged,
    Fetch,
    Fetched,
    Installed,
    Message,
    OutgoingFrame,
    Persist,
    Persisted,
    Stop,
    Stopped,
)
from dkv_actors.core.raft import configuration

MAX_FETCH_BYTES = 4 * MIB
MAINTENANCE_INTERVAL_US = 100 * MS
# Other programs can fill the disk, so even an idle node must keep its measurement current.
IDLE_MAINTENANCE_INTERVAL_US = 1 * SECOND

# All actors share one thread. If fsyncs take this long, the disk counts as slow, and writes move to
# a background thread so that they do not block the other actors.
_SLOW_SYNC_US = 2 * MS
# An fsync that takes longer than this counts as a stall.
_STALLED_SYNC_US = 100 * MS
# After a stalled fsync, the disk counts as slow for this many times the stall's duration. For
# example, a stall of 1 s keeps writes on the background thread for 50 s. Repeated stalls can
# therefore block the other actors for at most 2 % of the time.
_STALL_PENALTY_FACTOR = 50

# Free disk space is measured again after writing this much. The node keeps a far larger reserve
# free, so small writes cannot fill the disk between two measurements.
_LARGE_WRITE_BYTES = 128 * KIB
# An entry may take this much disk space in addition to its payload.
_ENTRY_OVERHEAD_BYTES = 8 * KIB

_SLOW_WATERMARK_US = 2 * MS
# A step of shrinking holds up writes for seven syncs. While they keep coming, it runs this rarely.
_BUSY_SHRINK_INTERVAL_US = 30 * SECOND
# With less available space, shrinking does not wait, so that it ends before the disk is low and
# writes are rejected. The largest write needs about 100 MiB.
_SCARCE_SPACE_BYTES = 256 * MIB

_IMPOSSIBLE_CHECKSUM = b"\xff" * CHECKSUM_BYTES


class _SyncLatency:
    """Predicts whether the next fsync will be slow. A disk counts as slow until it proves fast."""

    def __init__(self) -> None:
        self._moving_average_us = _SLOW_SYNC_US
        self._slow_until_us = 0

    def record(self, duration_us: int, now_us: int) -> None:
        self._moving_average_us += (duration_us - self._moving_average_us) // 4
        if duration_us > _STALLED_SYNC_US:
            penalty_us = duration_us * _STALL_PENALTY_FACTOR
            self._slow_until_us = max(self._slow_until_us, now_us + penalty_us)

    def is_slow(self, now_us: int) -> bool:
        return self._moving_average_us >= _SLOW_SYNC_US or now_us < self._slow_until_us


class Log:
    """The log actor. It implements `Actor`.

    Attributes:
        deadline: When maintenance is due, in monotonic microseconds.
        busy_since_us: When the running call to `handle` began, or 0 if there is none. Other
            threads read this to detect a hung disk.
    """

    name = Local.LOG

    def __init__(
        self,
        log_store: LogStore,
        watermark_store: WatermarkStore,
        disk_space: DiskSpace,
        hard_state: HardState,
        watermark: Watermark,
        last: LogPosition,
        uncommitted: Iterable[LogPosition],
        config_indexes: Iterable[int],
        counters: Counters,
    ) -> None:
        """Create the actor for a log that has passed the startup checks.

        Args:
            log_store: Stores the entries and the hard state.
            watermark_store: Stores the watermark.
            disk_space: Measures the free space.
            hard_state: The hard state in `log_store`.
            watermark: The watermark in `watermark_store`.
            last: The position of the last entry.
            uncommitted: The positions of the entries after the watermark, in order.
            config_indexes: The indexes of the entries that change the configuration, in order.
            counters: The actor's metrics.
        """
        self.counters = counters
        self.deadline = 0
        self.busy_since_us = 0
        self._log_store = log_store
        self._watermark_store = watermark_store
        self._disk_space = disk_space
        self._sync_latency = _SyncLatency()

        self._hard_state = hard_state
        self._last_index = last.index
        self._uncommitted = deque(uncommitted)
        self._config_indexes = deque(config_indexes)
        self._last_sequence = 0  # Consensus numbers its `Persist` messages consecutively.

        self._watermark = watermark  # Its term and vote are durable. The rest may be on its way.
        # These two go into the next watermark. The acks record how much of the committed log each
        # member has acknowledged, so that a member that later loses entries can be detected.
        self._commit_position = watermark.position
        self._member_acks = watermark.acknowledged

        self._last_maintenance_us = -MAINTENANCE_INTERVAL_US
        self._sequence_at_maintenance = 0
        self._bytes_since_maintenance = 0
        self._bytes_since_space_check = 0
        self._next_busy_shrink_us = 0
        self._applied_index = 0
        self._disk = DiskSpaceChanged()
        self._is_disk_check_requested = False

    def may_be_slow(self, batch: list[Message], now_us: int) -> bool:
        """Return whether handling this batch may take more than about 2 ms.

        The event loop handles such a batch on a background thread. Only small appends to a fast
        disk, and measurements of the free space, are handled inline.
        """
        size = 0
        needs_sync = False
        for msg in batch:
            if isinstance(msg, AppliedUpTo):
                continue
            if not isinstance(msg, Persist) or msg.truncate_from:
                return True
            needs_sync = True
            for entry in msg.entries:
                size += len(entry.payload)
        return (
            size > _LARGE_WRITE_BYTES
            or now_us >= self.deadline
            or (needs_sync and self._sync_latency.is_slow(now_us))
            # The disk may hang, and only the watermark's thread has met that so far.
            or 0 < self._watermark_store.busy_since_us < now_us - _SLOW_WATERMARK_US
        )

    def handle(self, batch: list[Message], now: Instant) -> Outbox:
        """Execute a batch of requests as one transaction, then run maintenance if it is due.

        Args:
            batch: The requests. May be empty.
            now: The current time.

        Returns:
            The responses, and the frames for other nodes that were waiting for the writes.

        Raises:
            FatalError: The storage has failed, is corrupt, or has lost data.
        """
        self.busy_since_us = now.us
        try:
            return self._handle_batch(batch, now)
        except self._log_store.errors as error:
            raise self._log_store.to_fatal_error(error) from error
        except FatalError as error:
            if error.exit_code is ExitCode.FILES_CHANGED:
                # Another program has changed files in the data directory, and may have deleted the
                # watermark too. Write it again, because the next start checks the log against it.
                self._watermark_store.write(self._watermark)
            raise
        finally:
            self.busy_since_us = 0

    def _handle_batch(self, batch: list[Message], now: Instant) -> Outbox:
        outbox: Outbox = []
        send_after_sync: list[OutgoingFrame] = []
        previous_sequence = self._last_sequence
        is_stopping = False
        for msg in batch:
            match msg:
                case Persist():
                    self._write(msg)
                    send_after_sync += msg.send_after_sync
                case Fetch():
                    outbox.append((CONSENSUS, self._fetch(msg)))
                case AdvanceBase():
                    self._trim(msg.through)
                    outbox.append((CONSENSUS, BaseAdvanced(self._hard_state.base)))
                case Installed():
                    self._reset_to_snapshot(msg)
                case AppliedUpTo():
                    self._applied_index = msg.index
                case CheckDisk():
                    self._is_disk_check_requested = True
                case DeclareDataLost():
                    self._declare_data_lost(msg)
                case Stop():
                    is_stopping = True
                case _:
                    raise AssertionError(msg)

        sync_us = self._log_store.commit()
        if sync_us:
            self._sync_latency.record(sync_us, now.us)
        # This raises if a background write has failed, so that nothing more is acknowledged.
        self._watermark_store.is_writing()
        if self._has_new_term_or_vote() or is_stopping:
            self._write_watermark(self._watermark_store.write)
        if self._last_sequence > previous_sequence:
            outbox.append((CONSENSUS, Persisted(self._last_sequence, sync_us)))
        for outgoing in send_after_sync:
            outbox.append((PeerConnection(outgoing.member), outgoing.frame))

        if is_stopping:
            self._stop(outbox)
        elif now.us >= self.deadline:
            self._run_maintenance(now, outbox)
        else:
            self.deadline = self._last_maintenance_us + MAINTENANCE_INTERVAL_US
            has_applied = self._applied_index != self._disk.applied_index
            if has_applied or self._bytes_since_space_check > _LARGE_WRITE_BYTES:
                self._check_disk_space(outbox)
        return outbox

    def _stop(self, outbox: Outbox) -> None:
        self._log_store.close()
        self._watermark_store.close()
        outbox.append((Local.NODE, Stopped(self.name.value)))
        self.deadline = NEVER_US

    # -- Writing ---------------------------------------------------------------------------------
    def _write(self, msg: Persist) -> None:
        """Add a write to the open transaction."""
        assert msg.sequence == self._last_sequence + 1, (msg.sequence, self._last_sequence)
        self._last_sequence = msg.sequence
        if msg.truncate_from:
            self._forget_entries_from(msg.truncate_from)
        if msg.truncate_from or msg.entries:
            self._log_store.replace(msg.truncate_from, msg.entries)
            self.counters.add("entries", len(msg.entries))
        for entry in msg.entries:
            assert entry.index == self._last_index + 1, (entry.index, self._last_index)
            self._last_index = entry.index
            self._uncommitted.append(entry_position(entry))
            if entry.kind in CONFIGURATION_KINDS:
                self._config_indexes.append(entry.index)
            self._bytes_since_maintenance += len(entry.payload)
            self._bytes_since_space_check += len(entry.payload) + _ENTRY_OVERHEAD_BYTES

        if msg.term != self._hard_state.term or msg.voted_for != self._hard_state.voted_for:
            self._hard_state = self._hard_state._replace(term=msg.term, voted_for=msg.voted_for)
            self._log_store.set_hard_state(self._hard_state)
        if msg.acknowledged:
            self._member_acks = msg.acknowledged
        while self._uncommitted and self._uncommitted[0].index <= msg.commit_index:
            self._commit_position = self._uncommitted.popleft()

    def _forget_entries_from(self, index: int) -> None:
        """Update the in-memory bookkeeping for a truncation."""
        assert index > self._commit_position.index, (index, self._commit_position)
        assert self._hard_state.base.index < index <= self._last_index + 1, index
        while self._uncommitted and self._uncommitted[-1].index >= index:
            self._uncommitted.pop()
        while self._config_indexes and self._config_indexes[-1] >= index:
            self._config_indexes.pop()
        self._last_index = index - 1

    def _has_new_term_or_vote(self) -> bool:
        return (
            self._hard_state.term != self._watermark.current_term
            or self._hard_state.voted_for != self._watermark.voted_for
        )

    def _write_watermark(self, write: Callable[[Watermark], None]) -> None:
        """Write the watermark, with the store's `write` or `start_write`.

        The log's transaction must be committed first. Otherwise, a crash could leave a watermark
        that demands entries which never reached the disk.
        """
        watermark = Watermark(
            index=self._commit_position.index,
            term=self._commit_position.term,
            checksum=self._commit_position.checksum,
            current_term=self._hard_state.term,
            voted_for=self._hard_state.voted_for,
            acknowledged=self._member_acks,
        )
        write(watermark)
        self._watermark = watermark
        self._is_disk_check_requested = False
        self.counters.add("watermark_writes")

    def _declare_data_lost(self, msg: DeclareDataLost) -> None:
        """Stop the node permanently, because it has lost an entry that it had acknowledged.

        The watermark gets a checksum that no log matches, so that every restart fails too.
        """
        self._log_store.commit()
        watermark = Watermark(
            index=msg.index,
            term=self._hard_state.term,
            checksum=_IMPOSSIBLE_CHECKSUM,
            current_term=self._hard_state.term,
            voted_for=self._hard_state.voted_for,
        )
        # The file alternates between two slots. Overwrite both, so no valid watermark remains.
        self._watermark_store.write(watermark)
        self._watermark_store.write(watermark)
        raise FatalError(ExitCode.STORAGE_FAULT, msg.message)

    # -- Reading and compaction ------------------------------------------------------------------
    def _fetch(self, msg: Fetch) -> Fetched:
        is_compacted = msg.first <= self._hard_state.base.index
        return Fetched(
            first=msg.first, entries=() if is_compacted else self._read(msg.first, msg.last)
        )

    def _read(self, first: int, last: int) -> tuple[Entry, ...]:
        """Read the entries from `first` through `last`, and verify their checksums.

        The result is limited to MAX_FETCH_BYTES, but the first two entries are exempt. To send an
        entry to a follower, a leader also needs the checksum of the preceding entry. It may fetch
        that entry too, and would have nothing to send if the result ended there.
        """
        base = self._hard_state.base
        # Each checksum covers the previous checksum, so the preceding entry must be read too,
        # unless it is the last compacted entry.
        prev_checksum = base.checksum if first == base.index + 1 else None
        start = first - 1 if prev_checksum is None else first
        entries: list[Entry] = []
        size = 0
        for entry in self._log_store.entries(start, last):
            if prev_checksum is None:
                prev_checksum = entry.checksum
                continue
            expected_index = first + len(entries)
            if entry.index != expected_index or not is_intact(entry, prev_checksum):
                raise _make_corruption_error(expected_index)
            size += entry_bytes(entry)
            if len(entries) >= 2 and size > MAX_FETCH_BYTES:
                break
            entries.append(entry)
            prev_checksum = entry.checksum
        if not entries:
            raise _make_corruption_error(first)
        return tuple(entries)

    def _trim(self, index: int) -> None:
        """Delete the entries through `index`, and keep their configuration in the hard state.

        Each configuration entry is verified before its content moves into the hard state. There,
        corrupt content would get a new, valid checksum and could never be detected. The entries are
        located by the indexes in memory, because a corrupt row may no longer look like a
        configuration change.
        """
        (base_entry,) = self._read(index, index)
        hard_state = self._hard_state
        while self._config_indexes and self._config_indexes[0] <= index:
            config_index = self._config_indexes.popleft()
            (entry,) = self._read(config_index, config_index)
            config = configuration.apply_entry(entry, hard_state.configuration())
            hard_state = hard_state.with_configuration(config)
        # Raft never trims the log before it can trim past the cluster's first configuration entry.
        # If the hard state still has no configuration, that entry was lost.
        if not hard_state.initial_config_index:
            raise _make_corruption_error(index, " (it held the initial cluster configuration)")
        # Entries carry the cluster time. Keep its value too.
        self._hard_state = hard_state._replace(
            base=entry_position(base_entry), base_cluster_time_ms=base_entry.cluster_time_ms
        )
        self._log_store.trim(index)
        self._log_store.set_hard_state(self._hard_state)

    def _reset_to_snapshot(self, snapshot: Installed) -> None:
        """Delete all entries, and let the log continue after an installed snapshot."""
        base = LogPosition(snapshot.index, snapshot.term, snapshot.checksum)
        assert base.index > self._commit_position.index, (base, self._commit_position)
        self._hard_state = rebase_hard_state(
            self._hard_state, base, snapshot.cluster_time_ms, snapshot.configuration
        )
        self._log_store.replace(1, ())
        self._log_store.set_hard_state(self._hard_state)
        self._last_index = base.index
        self._commit_position = base
        self._uncommitted.clear()
        self._config_indexes.clear()

    # -- Maintenance -----------------------------------------------------------------------------
    def _run_maintenance(self, now: Instant, outbox: Outbox) -> None:
        is_idle = self._last_sequence == self._sequence_at_maintenance
        self._log_store.maybe_checkpoint(idle=is_idle)
        has_shrunk = (is_idle or self._may_shrink_while_busy(now)) and self._log_store.shrink()
        if is_idle or has_shrunk:
            self._next_busy_shrink_us = now.us + _BUSY_SHRINK_INTERVAL_US
        self._check_disk_space(outbox)
        is_writing_watermark = self._watermark_store.is_writing()
        if not is_writing_watermark and self._is_watermark_due():
            self._write_watermark(self._watermark_store.start_write)
            is_writing_watermark = True  # A later turn must learn how the write has ended.

        self._last_maintenance_us = now.us
        self._sequence_at_maintenance = self._last_sequence
        self._bytes_since_maintenance = 0
        if is_idle and has_shrunk:
            self.deadline = 0  # Continue shrinking at once.
        elif is_idle and not self._disk.disk_pressure and not is_writing_watermark:
            self.deadline = now.us + IDLE_MAINTENANCE_INTERVAL_US
        else:
            self.deadline = now.us + MAINTENANCE_INTERVAL_US

    def _may_shrink_while_busy(self, now: Instant) -> bool:
        # Under heavy load, new entries reuse the file's free pages, so shrinking would be wasted.
        return self._bytes_since_maintenance < _LARGE_WRITE_BYTES and (
            now.us >= self._next_busy_shrink_us or self._disk.available_bytes < _SCARCE_SPACE_BYTES
        )

    def _is_watermark_due(self) -> bool:
        return (
            self._commit_position.index != self._watermark.index
            or self._member_acks != self._watermark.acknowledged
            # A health check tests the disk by rewriting the watermark. Skip that on a full disk,
            # where even an overwrite can fail.
            or (self._is_disk_check_requested and not self._disk.disk_pressure)
        )

    def _check_disk_space(self, outbox: Outbox) -> None:
        self._bytes_since_space_check = 0
        disk_pressure = self._disk_space.measure()
        disk = DiskSpaceChanged(
            disk_pressure, self._disk_space.available_bytes, self._applied_index
        )
        if disk != self._disk:
            self._disk = disk
            outbox.append((CONSENSUS, disk))

    def status(self) -> LogStatus:
        """Return this actor's section of the node status."""
        return LogStatus(
            base_index=self._hard_state.base.index,
            last_index=self._last_index,
            watermark_index=self._watermark.index,
            disk_pressure=self._disk.disk_pressure.value,
            **self._log_store.stats()._asdict(),
            counters=self.counters.as_dict(),
        )


def _make_corruption_error(index: int, detail: str = "") -> FatalError:
    return FatalError(
        ExitCode.STORAGE_FAULT,
        f"Raft log entry {index} is corrupt or missing{detail}; check the disk, then replace this "
        "member with `dkvctl member replace NAME`",
    )
