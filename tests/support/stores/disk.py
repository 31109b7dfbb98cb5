"""An in-memory data directory that models crashes, I/O errors and corruption.

The directory has three parts: the Raft log (log.db), the state machine's data (state.db), and the
watermark.

Transactions are atomic across a crash, as in SQLite. The watermark file has two slots that are
written alternately, and only such a slot can be torn.
"""

import sqlite3
from collections.abc import Callable, Iterable
from random import Random
from typing import Any, NamedTuple

from dkv._limits import INT_MAX
from dkv_actors.core.kv.store import Meta, RecordId
from dkv_actors.core.kv.version import Version, version_bytes
from dkv_actors.core.log_store import HardState, Watermark
from dkv_actors.core.messages.entries import Entry, entry_bytes
from tests.support.stores import corruption
from tests.support.stores.fault_injector import DiskError, FaultInjector

LOG = "log"
STATE = "state"
WATERMARK = "watermark"
PARTS = (LOG, STATE, WATERMARK)
_SYNC_STEPS = {LOG: "log.commit", STATE: "state.commit", WATERMARK: "watermark.write"}


class UndoRecord(NamedTuple):
    """The previous content of a row, so that a write can be undone."""

    kind: (
        str  # "entry", "hard" (the hard state), "slot", "started", "version", "session" or "meta".
    )
    row_id: Any
    old_value: Any  # None if the row did not exist.


class StateFile:
    """The content of a state.db, with undo records for the changes that are not durable."""

    def __init__(self) -> None:
        self.meta: Meta | None = None
        self.records: dict[RecordId, bytes] = {}
        self.versions: dict[int, tuple[Version, int]] = {}  # Each version with its checksum, by id.
        self.undo: list[UndoRecord] = []  # For the open transaction.
        self.committing: list[UndoRecord] = []  # For the commit in progress.

    def copy(self) -> StateFile:
        clone = StateFile()
        clone.meta = self.meta
        clone.records = {**self.records}
        clone.versions = {**self.versions}
        clone.undo = [*self.undo]
        clone.committing = [*self.committing]
        return clone

    def begin_commit(self) -> None:
        self.committing = self.undo
        self.undo = []

    def end_commit(self) -> None:
        self.committing = []

    def forget(self) -> None:
        """Roll back the open transaction."""
        self._roll_back(self.undo)

    def lose_unsynced(self, rng: Random | None) -> None:
        """Simulate a power loss. With `rng`, a commit in progress may survive."""
        self.forget()
        if rng is None or rng.random() < 0.5:
            self._roll_back(self.committing)
        self.end_commit()

    def _roll_back(self, changes: list[UndoRecord]) -> None:
        for kind, row_id, old_value in reversed(changes):
            match kind:
                case "meta":
                    self.meta = old_value
                case "session":
                    _restore_row(self.records, row_id, old_value)
                case "version":
                    _restore_row(self.versions, row_id, old_value)
        changes.clear()


def _state_property(name: str) -> Any:
    """Forward an attribute of the disk to its current state.db."""
    return property(
        lambda disk: getattr(disk.state, name), lambda disk, value: setattr(disk.state, name, value)
    )


class SimDisk:
    """The data directory of one simulated node."""

    def __init__(self) -> None:
        self.injector = FaultInjector()
        self.pressure = 0  # The reported free space: 0 is enough, 1 is low and 2 is critical.
        # Each new version lowers this. While it is negative, a commit of the state fails.
        self.available_bytes = INT_MAX
        # If set, space is low while the stored versions take more than this.
        self.capacity_bytes: int | None = None
        # If set, the log and the versions share a volume of this size.
        self.volume_bytes: int | None = None
        self.versions_per_scan: int | None = None  # Overrides the state store's default.
        self.sync_us = 0  # The duration that a log commit reports.
        self.full = False  # If true, every write fails, whatever `pressure` says.
        self.undo: list[UndoRecord] = []  # For the log's open transaction.
        # The commits of the current turn, which are not durable yet. See `begin_turn`.
        self._in_flight: dict[str, list[list[UndoRecord]]] = {}
        self.corrupt_items: set[corruption.CorruptItem] = set()
        self._clear(PARTS)

    def _clear(self, parts: Iterable[str]) -> None:
        if LOG in parts:
            self.hard_state: HardState | None = None
            self.entries: dict[int, Entry] = {}
        if WATERMARK in parts:
            # Each slot holds a sequence number and a watermark, or None if it is invalid.
            self.slots: list[tuple[int, Watermark] | None] = [None, None]
            # The content of a slot that is being written in the background.
            self.started_slot: tuple[int, Watermark] | None = None
        if STATE in parts:
            self.state = StateFile()
            self.staged: StateFile | None = None  # A snapshot that is being received.
            self.all_versions: dict[int, Version] = {}  # Includes compacted versions.
        self.corrupt_items = {item for item in self.corrupt_items if item.part not in parts}

    # -- the current state.db --------------------------------------------------------------------
    meta = _state_property("meta")
    records = _state_property("records")
    versions = _state_property("versions")
    state_undo = _state_property("undo")

    @property
    def room_bytes(self) -> int:
        """What the stored versions leave of `capacity_bytes`. It can be negative."""
        if self.capacity_bytes is None:
            return INT_MAX
        return self.capacity_bytes - self._state_bytes

    @property
    def free_bytes(self) -> int:
        """What the log and the stored versions leave of `volume_bytes`."""
        if self.volume_bytes is None:
            return INT_MAX
        return self.volume_bytes - self._state_bytes - sum(map(entry_bytes, self.entries.values()))

    @property
    def _state_bytes(self) -> int:
        return sum(version_bytes(version) for version, _checksum in self.versions.values())

    def step(self, name: str, write: Callable[[], Any]) -> Any:
        """Run a write, subject to fault injection. Every change of durable data uses this."""
        if self.full:
            raise DiskError(f"database or disk is full at {name}", sqlite3.SQLITE_FULL)
        return self.injector.step(name, write)

    # -- turns -----------------------------------------------------------------------------------
    def begin_turn(self, part: str) -> None:
        """Mark the start of a turn, in which the log actor handles one batch of messages.

        Until `end_turn`, its log and watermark commits are in flight, and a crash keeps only a
        prefix of them. Outside a turn, a commit is durable when it returns.
        """
        self._in_flight[part] = []

    def end_turn(self, part: str) -> None:
        """Make the commits of the turn durable."""
        self._in_flight.pop(part, None)

    def record_commit(self, part: str, changes: list[UndoRecord]) -> None:
        """Record a committed transaction."""
        if part in self._in_flight:
            self._in_flight[part].append([*changes])

    def adopt(self) -> None:
        """Replace the state with the received snapshot."""
        assert self.staged is not None
        self.state = self.staged
        self.staged = None

    # -- crashes -----------------------------------------------------------------------------------
    def lose_unsynced(self, rng: Random | None = None) -> None:
        """Simulate a power loss.

        With `rng`, an unfinished turn keeps a random prefix of its commits, and a watermark slot
        that was being written may be torn. A background write of a slot is lost, torn or kept.
        Without `rng`, the turn keeps all of its commits, and a background write is lost.
        """
        self._undo(self.undo)
        self.undo.clear()
        self.state.lose_unsynced(rng)
        if self.staged is not None:
            self.staged.lose_unsynced(rng)
            if self.staged.meta is not None and self.staged.meta.snapshot_index:
                self.adopt()  # A real node adopts a complete snapshot at startup.
        if rng is not None:
            for part in sorted(self._in_flight):
                self._interrupt_commits(self._in_flight[part], rng)
            if started := self.started_slot:
                slot = started[0] % 2
                self.slots[slot] = rng.choice((self.slots[slot], None, started))
        self.started_slot = None
        self._in_flight.clear()
        self.injector = FaultInjector()

    def _interrupt_commits(self, commits: list[list[UndoRecord]], rng: Random) -> None:
        durable_count = rng.randint(0, len(commits))
        for changes in reversed(commits[durable_count:]):
            self._undo(changes)
        interrupted_commit = commits[durable_count] if durable_count < len(commits) else []
        if interrupted_commit and interrupted_commit[0].kind == "slot" and rng.random() < 0.5:
            self.slots[interrupted_commit[0].row_id] = None

    def _undo(self, changes: list[UndoRecord]) -> None:
        for kind, row_id, old_value in reversed(changes):
            match kind:
                case "hard":
                    self.hard_state = old_value
                case "slot":
                    self.slots[row_id] = old_value
                case "started":
                    self.started_slot = old_value
                case "entry":
                    _restore_row(self.entries, row_id, old_value)

    # -- durable state -----------------------------------------------------------------------------
    def has_durable_entry(self, index: int, checksum: bytes) -> bool:
        """Return whether the entry is durable in the log, or has been trimmed from its start."""
        hard_state: HardState | None = self._get_durable("hard", 0, self.hard_state)
        if self.undo or hard_state is None:
            return False
        entry: Entry | None = self._get_durable("entry", index, self.entries.get(index))
        # `base` is the last entry that was trimmed from the log.
        return entry.checksum == checksum if entry else index <= hard_state.base.index

    def _get_durable(self, kind: str, row_id: Any, current_value: Any) -> Any:
        """Return a row's value as it was before any in-flight commit."""
        changes = (change for commit in self._in_flight.get(LOG, ()) for change in commit)
        return next(
            (
                change.old_value
                for change in changes
                if (change.kind, change.row_id) == (kind, row_id)
            ),
            current_value,
        )

    @property
    def last_index(self) -> int:
        """The last index of the log."""
        return max(self.entries, default=self.hard_state.base.index if self.hard_state else 0)

    @property
    def term(self) -> int:
        hard_state = self._get_durable("hard", 0, self.hard_state)
        return hard_state.term if hard_state and not self.undo else 0

    def watermarks(self) -> list[Watermark]:
        """Return the watermarks in the valid slots, oldest first."""
        return [watermark for _sequence, watermark in sorted(filter(None, self.slots))]

    def durable_votes(self) -> dict[str, tuple[int, int]]:
        """Return (term, vote) of the log and of the watermark."""
        hard_state = self._get_durable("hard", 0, self.hard_state)
        slots = [self._get_durable("slot", index, slot) for index, slot in enumerate(self.slots)]
        _sequence, watermark = max(filter(None, slots), default=(0, None))
        return {
            "log": (hard_state.term, hard_state.voted_for)
            if hard_state and not self.undo
            else (0, 0),
            "watermark": (watermark.current_term, watermark.voted_for) if watermark else (0, 0),
        }

    # -- the whole directory ---------------------------------------------------------------------
    def copy(self) -> SimDisk:
        """Return an image of the directory, as a power cut at this moment would leave it."""
        clone = SimDisk()
        clone._copy_from(self, PARTS)
        clone.undo = [*self.undo]
        clone.lose_unsynced()
        # A later crash can still undo these commits, and no older copy can be ahead of its disk.
        for commits in self._in_flight.values():
            for changes in reversed(commits):
                clone._undo(changes)
        return clone

    def roll_back(self, image: SimDisk, parts: Iterable[str] = PARTS) -> None:
        """Replace the files of `parts` by those of an earlier image. The node must be down."""
        self.lose_unsynced()
        self._copy_from(image.copy(), parts)

    def wipe(self, parts: Iterable[str] = PARTS) -> None:
        """Delete the files of `parts`. The node must be down."""
        self.lose_unsynced()
        self._clear(parts)

    def _copy_from(self, other: SimDisk, parts: Iterable[str]) -> None:
        if LOG in parts:
            self.hard_state = other.hard_state
            self.entries = {**other.entries}
        if WATERMARK in parts:
            self.slots = [*other.slots]
        if STATE in parts:
            self.state = other.state.copy()
            self.staged = other.staged.copy() if other.staged else None
            self.all_versions = {**other.all_versions}
        unaffected = {item for item in self.corrupt_items if item.part not in parts}
        self.corrupt_items = unaffected | {
            item for item in other.corrupt_items if item.part in parts
        }

    # -- faults ------------------------------------------------------------------------------------
    def corrupt(self, kind: str, rng: Random) -> str:
        """Apply one of `corruption.CORRUPTIONS`.

        Returns:
            A description, or an empty string if there was nothing of this kind to corrupt.
        """
        return corruption.CORRUPTIONS[kind](self, rng)

    def fail_sync(self, part: str, *, done: bool = False) -> None:
        """Make the next sync of `part` fail.

        With `done`, the data reaches the disk despite the error, which a node cannot detect.
        """
        self.injector.fail_next = _SYNC_STEPS[part]
        self.injector.fail_after_write = done


def _restore_row(rows: dict[Any, Any], row_id: Any, old_value: Any) -> None:
    if old_value is None:
        rows.pop(row_id, None)  # Corruption may already have removed the row.
    else:
        rows[row_id] = old_value
