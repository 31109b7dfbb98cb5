"""The log actor: stores Raft entries, term and vote, and only then sends what depends on them.

All Writes of a turn become one transaction. After its commit, the letters that were sealed in these
Writes (acknowledgements, votes, candidacies) are true, and are sent. The log does not decide what
is committed; consensus tells it. Of the entries it interprets only those that change the
configuration, because their content must outlive them when they are deleted.

If term or vote have changed, the watermark is written before any letter leaves. Everything else is
a chore: the watermark's index, the disk's space, checkpoints, giving space back. Chores follow a
write within 100 ms, and run at most that often while entries come.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any

from dkv.counters import Counters
from dkv.errors import ExitCode, FatalError
from dkv.limits import KIB, MIB, MS, NEVER_US
from dkv.messages.address import CONSENSUS, Instant, Local, Outbox, PeerConnection
from dkv.messages.entries import (
    CONFIGURATION_KINDS,
    Entry,
    LogPosition,
    entry_bytes,
    entry_position,
    is_intact,
)
from dkv.messages.messages import (
    AdvanceBase,
    BaseAdvanced,
    CheckDisk,
    DeclareDataLost,
    DiskPressure,
    DiskSpaceChanged,
    Fetch,
    Fetched,
    Installed,
    Persist,
    Persisted,
    Stop,
    Stopped,
)
from dkv.raft import configuration
from dkv_actors.storage.interfaces import (
    DiskSpace,
    HardState,
    LogStore,
    Watermark,
    WatermarkStore,
    rebase_hard_state,
)

MAX_FETCH_BYTES = 4 * MIB  # of entries that are read at once; two entries may be larger
MAINTENANCE_INTERVAL_US = 100 * MS
_SLOW_SYNC_US = 2 * MS  # the other actors should not wait for a longer one
# So much is a large write. The disk's space is checked after it; it is far below the reserve.
_STEP_BYTES = 128 * KIB
_OVERHEAD_BYTES = 8 * KIB  # that an entry may take on the disk beside its payload


class Log:
    """The actor. `recent` and `configuring` are what the start checks found: the positions of the
    entries after the watermark, and the indexes of the entries that change the configuration."""

    name = Local.LOG

    def __init__(
        self,
        log_store: LogStore,
        watermark_store: WatermarkStore,
        disk_space: DiskSpace,
        hard: HardState,
        watermark: Watermark,
        last: LogPosition,
        recent: Iterable[LogPosition],
        configuring: Iterable[int],
        counters: Counters,
    ) -> None:
        self.counters = counters
        self.deadline = 0  # of the chores
        self._log_store = log_store
        self._watermark_store = watermark_store
        self._disk_space = disk_space
        # the watermark as it was last written
        self._hard = hard
        self._watermark = watermark
        # For the next one: the last entry that is committed and saved, and what others have saved.
        self._reached: tuple[int, int, bytes] = watermark.index, watermark.term, watermark.checksum
        self._acknowledged = watermark.acknowledged
        self._recent: deque[tuple[int, int, bytes]] = deque(recent)
        self._last = last.index
        self._configuring = deque(configuring)
        self._number = 0  # of the last Write
        self._sync_us = _SLOW_SYNC_US  # the recent average; a disk must first prove to be quick
        self._wary_us = 0  # the disk has stalled, and counts as slow until then
        # when they last ran, and after what
        self._chores_us = -MAINTENANCE_INTERVAL_US
        self._chores_number = 0
        self._written_bytes = 0  # since the chores
        self._unchecked_bytes = 0  # since the disk's space was checked
        self._space = 0
        self._must_sync = False  # the next chores write the watermark even if it is unchanged
        self.busy_since_us = 0  # when the turn that goes on began; 0: none does

    def may_be_slow(self, batch: list[Any], now_us: int) -> bool:
        """Whether the turn for this batch may take more than about 2 ms. Only a few new entries on
        a quick disk do not."""
        size = 0
        for msg in batch:
            if type(msg) is not Persist or msg.truncate_from:
                return True
            for entry in msg.entries:
                size += len(entry.payload)
        is_slow = self._sync_us >= _SLOW_SYNC_US or now_us < self._wary_us
        return is_slow or size > _STEP_BYTES or now_us >= self.deadline

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        self.busy_since_us = now.us
        try:
            return self._turn(batch, now)
        except self._log_store.errors as error:
            raise self._log_store.to_fatal_error(error) from error
        except FatalError as fault:
            if fault.exit_code is ExitCode.FILES_CHANGED:
                self._watermark_store.write(self._watermark)  # its file may be the one
            raise
        finally:
            self.busy_since_us = 0

    def _turn(self, batch: list[Any], now: Instant) -> Outbox:
        out: Outbox = []
        sealed: Outbox = []
        number = self._number
        is_stopping = False
        for msg in batch:
            if type(msg) is Persist:
                self._write(msg, sealed)
            elif type(msg) is Stop:
                is_stopping = True
            elif type(msg) is Fetch:  # entries up to the base are deleted
                is_kept = msg.first > self._hard.base.index
                entries = self._read(msg.first, msg.last) if is_kept else ()
                out.append((CONSENSUS, Fetched(msg.first, entries)))
            elif type(msg) is AdvanceBase:
                out.append((CONSENSUS, BaseAdvanced(self._advance_base(msg.through))))
            elif type(msg) is Installed:
                self._rebase(msg)
            elif type(msg) is CheckDisk:
                self._must_sync = True
            else:
                assert type(msg) is DeclareDataLost, msg
                self._declare_data_lost(msg)
        took_us = self._log_store.commit()
        if took_us:
            self._sync_us += (took_us - self._sync_us) // 4
        if (
            took_us > MAINTENANCE_INTERVAL_US
        ):  # stalls may cost the other actors one slow sync per period
            self._wary_us = max(
                self._wary_us, now.us + took_us * MAINTENANCE_INTERVAL_US // _SLOW_SYNC_US
            )
        hard = self._hard
        watermark = self._watermark
        if (
            hard.term != watermark.current_term
            or hard.voted_for != watermark.voted_for
            or is_stopping
        ):
            self._write_watermark()
        if self._number > number:
            out.append((CONSENSUS, Persisted(self._number)))
        out += sealed
        if is_stopping:
            self._log_store.close()
            self._watermark_store.close()
            out.append((Local.NODE, Stopped(self.name.value)))
            self.deadline = NEVER_US
        elif now.us >= self.deadline:
            self._do_chores(now, out)
        else:
            self.deadline = self._chores_us + MAINTENANCE_INTERVAL_US
            if self._unchecked_bytes > _STEP_BYTES:
                self._check_space(out)
        return out

    # -- writes ----------------------------------------------------------------------------------
    def _write(self, write: Persist, sealed: Outbox) -> None:
        assert write.sequence == self._number + 1, (write.sequence, self._number)
        self._number, recent = write.sequence, self._recent
        if write.truncate_from:
            self._truncate(write.truncate_from)
        if write.truncate_from or write.entries:
            self._log_store.replace(write.truncate_from, write.entries)
            self.counters.add("entries", len(write.entries))
        for entry in write.entries:
            assert entry.index == self._last + 1, (entry.index, self._last)
            self._last = entry.index
            recent.append((entry.index, entry.term, entry.checksum))
            if entry.kind in CONFIGURATION_KINDS:
                self._configuring.append(entry.index)
            self._written_bytes += len(entry.payload)
            self._unchecked_bytes += len(entry.payload) + _OVERHEAD_BYTES
        if write.term != self._hard.term or write.voted_for != self._hard.voted_for:
            self._hard = self._hard._replace(term=write.term, voted_for=write.voted_for)
            self._log_store.set_hard_state(self._hard)
        if write.acknowledged:
            self._acknowledged = write.acknowledged
        while recent and recent[0][0] <= write.commit_index:
            self._reached = recent.popleft()  # committed and, after this turn, saved
        for name, frame in write.send_after_sync:
            sealed.append((PeerConnection(name), frame))

    def _truncate(self, index: int) -> None:
        assert self._reached[0] < index <= self._last + 1, (index, self._reached, self._last)
        while self._recent and self._recent[-1][0] >= index:
            self._recent.pop()
        while self._configuring and self._configuring[-1] >= index:
            self._configuring.pop()
        self._last = index - 1
        assert self._last >= self._hard.base.index, (index, self._hard.base)

    def _write_watermark(self) -> None:
        """Call this only after the commit."""
        watermark = Watermark(
            *self._reached, self._hard.term, self._hard.voted_for, self._acknowledged
        )
        self._watermark_store.write(watermark)
        self._watermark = watermark
        self._must_sync = False
        self.counters.add("watermark_writes")

    def _declare_data_lost(self, msg: DeclareDataLost) -> None:
        """End the node for good: it acknowledged an entry that this disk no longer has. The
        watermark records this with a checksum that no log can have, so that every restart fails."""
        self._log_store.commit()
        hard = self._hard
        claim = Watermark(msg.index, hard.term, b"\xff" * 8, hard.term, hard.voted_for)
        self._watermark_store.write(claim)
        self._watermark_store.write(claim)  # into both slots, so that no older claim remains
        raise FatalError(ExitCode.STORAGE_FAULT, msg.message)

    # -- reading and cutting ---------------------------------------------------------------------
    def _read(self, first: int, last: int) -> tuple[Entry, ...]:
        """Read and verify entries: as many as fit into MAX_FETCH_BYTES, but at least two, because
        a leader may need the first only for its checksum. The entry before the first one is read
        too: the checksum chain continues from it."""
        base = self._hard.base
        before: Any = base.checksum if first == base.index + 1 else None
        entry: Any  # the columns of a damaged row may have any type
        found: list[Entry] = []
        size = 0
        for entry in self._log_store.entries(first if before is not None else first - 1, last):
            if before is None:
                before = entry.checksum
                continue
            if entry.index != first + len(found) or not is_intact(entry, before):
                raise _damaged(first + len(found))
            size += entry_bytes(entry)
            if len(found) >= 2 and size > MAX_FETCH_BYTES:
                break
            found.append(entry)
            before = entry.checksum
        if not found:
            raise _damaged(first)
        return tuple(found)

    def _advance_base(self, through: int) -> LogPosition:
        """Delete the entries up to `through`. The configuration that they define moves into the
        hard state, which has its own checksum; so its entries are verified here for the last time.
        They are found by the indexes in memory, because a damaged row may not look like one."""
        (entry,) = self._read(through, through)
        hard = self._hard
        while self._configuring and self._configuring[0] <= through:
            index = self._configuring.popleft()
            (past,) = self._read(index, index)
            hard = hard.with_configuration(configuration.apply_entry(past, hard.configuration()))
        if not hard.formed_index:  # only entries that every member has are deleted
            raise _damaged(through, "and with it the first configuration")
        self._hard = hard._replace(
            base=entry_position(entry), base_cluster_time_ms=entry.cluster_time_ms
        )
        self._log_store.trim(through)
        self._log_store.set_hard_state(self._hard)
        return self._hard.base

    def _rebase(self, msg: Installed) -> None:
        """Empty the log and let it begin after an installed snapshot."""
        base = LogPosition(msg.index, msg.term, msg.checksum)
        assert base.index > self._reached[0], (base, self._reached)
        self._hard = rebase_hard_state(self._hard, base, msg.cluster_time_ms, msg.configuration)
        self._log_store.replace(1, ())
        self._log_store.set_hard_state(self._hard)
        self._last = base.index
        self._reached = base
        self._recent.clear()
        self._configuring.clear()

    # -- chores ----------------------------------------------------------------------------------
    def _do_chores(self, now: Instant, out: Outbox) -> None:
        """They come again until a period has had no write, the disk has enough space, and the file
        has none to give back. While much is written, new entries use the file's free space."""
        is_idle = self._number == self._chores_number
        watermark = self._watermark
        if self._reached[0] != watermark.index or self._acknowledged != watermark.acknowledged:
            self._write_watermark()
        self._log_store.maybe_checkpoint(idle=is_idle)
        has_shrunk = self._written_bytes < _STEP_BYTES and self._log_store.shrink()
        self._check_space(out)
        if self._must_sync and not self._space:  # on a full disk even an overwrite can fail
            self._write_watermark()
        self._chores_us, self._chores_number, self._written_bytes = now.us, self._number, 0
        if has_shrunk and is_idle:
            self.deadline = 0
        else:
            self.deadline = (
                NEVER_US if is_idle and not self._space else now.us + MAINTENANCE_INTERVAL_US
            )

    def _check_space(self, out: Outbox) -> None:
        self._unchecked_bytes, space = 0, self._disk_space.measure()
        if space != self._space:
            self._space = space
            out.append((CONSENSUS, DiskSpaceChanged(DiskPressure(space))))

    def status(self) -> dict[str, Any]:
        """`turn_began_us` (monotonic; 0 between turns) shows a turn that hangs on the disk."""
        return {
            "turn_began_us": self.busy_since_us,
            "base": self._hard.base.index,
            "last": self._last,
            "watermark": self._watermark.index,
            "space_level": self._space,
            **self._log_store.sizes(),
            "counters": self.counters.as_dict(),
        }


def _damaged(index: int, why: str = "") -> FatalError:
    return FatalError(
        ExitCode.STORAGE_FAULT,
        f"entry {index} of the log is damaged or missing{why and ', '}{why}: this disk must "
        "not be trusted any more",
    )
