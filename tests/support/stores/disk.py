"""One data directory in memory: its content, what a crash leaves of it, and how it fails.

A crash leaves only whole transactions, as SQLite does. Only a slot of the watermark can be torn.
"""

from collections.abc import Callable, Iterable
from random import Random
from typing import Any, NamedTuple

from dkv.kv.store import Meta
from dkv.kv.version import Version
from dkv.messages.entries import Entry
from dkv_actors.storage.interfaces import HardState, Watermark
from tests.support.stores import corruption
from tests.support.stores.fault_injector import DiskError, FaultInjector

LOG = "log"
STATE = "state"
WATERMARK = "watermark"
PARTS = (LOG, STATE, WATERMARK)
_SYNCS = {LOG: "log.commit", STATE: "state.commit", WATERMARK: "watermark.write"}


class UndoRecord(NamedTuple):
    """The content before a step, so that the step can be undone."""

    what: str  # entry, hard, slot; version, session, meta
    number: int
    before: Any


class StateFile:
    """One state.db, with its uncommitted changes, and those of the commit that goes on."""

    def __init__(self) -> None:
        self.meta: Meta | None = None
        self.sessions: dict[int, bytes] = {}
        self.versions: dict[int, tuple[Version, int]] = {}
        self.undo: list[UndoRecord] = []
        self.committing: list[UndoRecord] = []

    def copy(self) -> "StateFile":
        twin = StateFile()
        twin.meta = self.meta
        twin.sessions = {**self.sessions}
        twin.versions = {**self.versions}
        twin.undo = [*self.undo]
        twin.committing = [*self.committing]
        return twin

    def begin_commit(self) -> None:
        self.committing = self.undo
        self.undo = []

    def end_commit(self) -> None:
        self.committing = []

    def forget(self) -> None:
        """Roll back what was not given to a commit."""
        self._roll_back(self.undo)

    def lose_unsynced(self, dice: Random | None) -> None:
        """Cut the power. A commit that goes on is lost, or has reached the disk just now."""
        self.forget()
        if dice is None or dice.random() < 0.5:
            self._roll_back(self.committing)
        self.end_commit()

    def _roll_back(self, changes: list[UndoRecord]) -> None:
        for what, number, before in reversed(changes):
            match what:
                case "meta":
                    self.meta = before
                case "session":
                    _put_back(self.sessions, number, before)
                case "version":
                    _put_back(self.versions, number, before)  # rot may have removed it already
        changes.clear()


def _of_state(name: str) -> Any:
    """Forward an attribute of the disk to its current state.db."""
    return property(
        lambda disk: getattr(disk.state, name), lambda disk, value: setattr(disk.state, name, value)
    )


class SimDisk:
    def __init__(self) -> None:
        self.injector = FaultInjector()
        self.pressure = 0
        self.sync_us = 0  # what a commit of the log reports as its duration
        self.full = False  # every write fails, though the node should have noticed before
        self.undo: list[UndoRecord] = []  # uncommitted changes of the log
        self._flying: dict[
            str, list[list[UndoRecord]]
        ] = {}  # committed in a turn that has not ended
        self.corrupt_items: set[corruption.CorruptItem] = set()
        self._clear(PARTS)

    def _clear(self, parts: Iterable[str]) -> None:
        if LOG in parts:
            self.hard_state: HardState | None = None
            self.entries: dict[int, Entry] = {}
        if WATERMARK in parts:
            self.slots: list[tuple[int, Watermark] | None] = [None, None]
        if STATE in parts:
            self.state = StateFile()
            self.staged: StateFile | None = None
            self.all_versions: dict[int, Version] = {}  # also deleted ones, to check answers with
        self.corrupt_items = {place for place in self.corrupt_items if place.part not in parts}

    # -- the current state.db --------------------------------------------------------------------
    meta = _of_state("meta")
    sessions = _of_state("sessions")
    versions = _of_state("versions")
    state_undo = _of_state("undo")

    def step(self, name: str, do: Callable[[], Any]) -> Any:
        """Execute a change. Every change of durable data goes through here."""
        if self.full:
            raise DiskError(f"database or disk is full at {name}")
        return self.injector.step(name, do)

    # -- turns -----------------------------------------------------------------------------------
    def begin_turn(self, part: str) -> None:
        """Begin a turn of LOG (with the watermark). Its commits are being written until `end_turn`:
        a crash may leave any number of them. Without this call, a commit is durable when it
        returns."""
        self._flying[part] = []

    def end_turn(self, part: str) -> None:
        """End the turn. Its commits are durable, and its letters leave."""
        self._flying.pop(part, None)

    def committed(self, part: str, changes: list[UndoRecord]) -> None:
        """Record a committed transaction."""
        if part in self._flying:
            self._flying[part].append([*changes])

    def adopt(self) -> None:
        """Make the received snapshot the state."""
        assert self.staged is not None
        self.state = self.staged
        self.staged = None

    # -- a crash ---------------------------------------------------------------------------------
    def lose_unsynced(self, dice: Random | None = None) -> None:
        """Cut the power. With `dice`, a turn that has not ended keeps only the first few of its
        commits, and a watermark slot that was being written can be torn. Without, it keeps all of
        them."""
        self._undo(self.undo)
        self.undo.clear()
        self.state.lose_unsynced(dice)
        if self.staged is not None:
            self.staged.lose_unsynced(dice)
            if self.staged.meta is not None and self.staged.meta.snapshot_index:
                self.adopt()  # as the next start does
        if dice is not None:
            for part in sorted(self._flying):
                self._tear(self._flying[part], dice)
        self._flying.clear()
        self.injector = FaultInjector()

    def _tear(self, commits: list[list[UndoRecord]], dice: Random) -> None:
        found = dice.randint(0, len(commits))
        for changes in reversed(commits[found:]):
            self._undo(changes)
        begun = commits[found] if found < len(commits) else []
        if begun and begun[0].what == "slot" and dice.random() < 0.5:
            self.slots[begun[0].number] = None

    def _undo(self, changes: list[UndoRecord]) -> None:
        for what, number, before in reversed(changes):
            match what:
                case "hard":
                    self.hard_state = before
                case "slot":
                    self.slots[number] = before
                case "entry":
                    _put_back(self.entries, number, before)

    # -- what a crash would leave ----------------------------------------------------------------
    def has_durable_entry(self, index: int, check: bytes) -> bool:
        """Return whether the log on disk has this entry, or has deleted it because all members have
        it."""
        hard = self._durable("hard", 0, self.hard_state)
        if self.undo or hard is None:
            return False
        entry = self._durable("entry", index, self.entries.get(index))
        return entry.checksum == check if entry else index <= hard.base.index

    def _durable(self, what: str, number: int, now: Any) -> Any:
        changes = (c for commit in self._flying.get(LOG, ()) for c in commit)
        return next((c.before for c in changes if c[:2] == (what, number)), now)

    @property
    def last_index(self) -> int:
        """The last index of the log."""
        return max(self.entries, default=self.hard_state.base.index if self.hard_state else 0)

    @property
    def term(self) -> int:
        hard = self._durable("hard", 0, self.hard_state)
        return hard.term if hard and not self.undo else 0

    def durable_votes(self) -> dict[str, tuple[int, int]]:
        """Return (term, vote) of the log and of the watermark."""
        hard = self._durable("hard", 0, self.hard_state)
        slots = [self._durable("slot", n, slot) for n, slot in enumerate(self.slots)]
        seen = [slot for slot in slots if slot is not None]
        watermark = max(seen)[1] if seen else None
        return {
            "log": (hard.term, hard.voted_for) if hard and not self.undo else (0, 0),
            "watermark": (watermark.current_term, watermark.voted_for) if watermark else (0, 0),
        }

    # -- the whole directory ---------------------------------------------------------------------
    def copy(self) -> "SimDisk":
        """Return an image of the directory, as a power cut at this moment would leave it."""
        twin = SimDisk()
        twin._take(self, PARTS)
        twin.undo = [*self.undo]
        twin.lose_unsynced()
        return twin

    def roll_back(self, image: "SimDisk", parts: Iterable[str] = PARTS) -> None:
        """Replace the files of `parts` by those of an earlier image. The node must be down."""
        self.lose_unsynced()
        self._take(image.copy(), parts)

    def wipe(self, parts: Iterable[str] = PARTS) -> None:
        """Delete the files of `parts`. The node must be down."""
        self.lose_unsynced()
        self._clear(parts)

    def _take(self, other: "SimDisk", parts: Iterable[str]) -> None:
        if LOG in parts:
            self.hard_state = other.hard_state
            self.entries = {**other.entries}
        if WATERMARK in parts:
            self.slots = [*other.slots]
        if STATE in parts:
            self.state = other.state.copy()
            self.staged = other.staged.copy() if other.staged else None
            self.all_versions = {**other.all_versions}
        kept = {place for place in self.corrupt_items if place.part not in parts}
        self.corrupt_items = kept | {place for place in other.corrupt_items if place.part in parts}

    # -- what goes wrong -------------------------------------------------------------------------
    def corrupt(self, what: str, dice: Random) -> str:
        """Damage a row, slot or page: one of `corruption.CORRUPTIONS`. Returns a description, or an empty text
        if there was nothing of this kind to damage."""
        return corruption.CORRUPTIONS[what](self, dice)

    def fail_sync(self, part: str, *, done: bool = False) -> None:
        """Let the next commit of LOG or STATE, or write of the watermark, fail. With `done` it has
        reached the disk nevertheless, which the kernel does not tell."""
        self.injector.fail_next = _SYNCS[part]
        self.injector.fail_after_write = done


def _put_back(rows: dict[int, Any], number: int, before: Any) -> None:
    if before is None:
        rows.pop(number, None)
    else:
        rows[number] = before
