"""An in-memory implementation of the Raft log store (log.db).

Each write is a named `disk.step`, at which a test can inject a fault. Undo records let a simulated
crash roll back uncommitted writes.
"""

from collections.abc import Iterable, Iterator

from dkv._errors import ExitCode, FatalError
from dkv_actors.core.log_store import HardState, LogStats
from dkv_actors.core.messages.entries import Entry
from tests.support.stores.base import MemoryStoreBase
from tests.support.stores.corruption import CorruptItem
from tests.support.stores.disk import LOG, UndoRecord

# A test adds this to `disk.corrupt_items` to simulate a corrupt term and vote.
_HARD_STATE = CorruptItem(LOG, "hard")


class MemoryLogStore(MemoryStoreBase):
    part = LOG  # Which file of the simulated disk this store represents.

    def hard_state(self) -> HardState | None:
        # This raises an error if a test has corrupted a page of the file.
        self.read_pages()
        if _HARD_STATE in self.disk.corrupt_items:
            raise FatalError(ExitCode.STORAGE_FAULT, "the hard state (term and vote) is corrupt")
        return self.disk.hard_state

    def create(self, hard_state: HardState, entries: Iterable[Entry]) -> None:
        self.set_hard_state(hard_state)
        self.replace(0, entries)
        self.commit()

    def entries(self, first: int, last: int) -> Iterator[Entry]:
        self.read_pages()
        entries = self.disk.entries
        last = min(last, max(entries, default=0))
        return iter([entries[i] for i in range(first, last + 1) if i in entries])

    def replace(self, truncate_from: int, entries: Iterable[Entry]) -> None:
        """Delete the entries from `truncate_from` on, unless it is 0, and append `entries`."""

        def write() -> None:
            if truncate_from:
                self._drop([i for i in self.disk.entries if i >= truncate_from])
            for entry in entries:
                assert entry.index not in self.disk.entries
                self.disk.entries[entry.index] = entry
                self._record_undo("entry", entry.index, None)

        self.disk.step("log.replace", write)

    def trim(self, through: int) -> None:
        indexes = [i for i in self.disk.entries if i <= through]
        self.disk.step("log.trim", lambda: self._drop(indexes))

    def _drop(self, indexes: list[int]) -> None:
        for index in indexes:
            self._record_undo("entry", index, self.disk.entries.pop(index))

    def set_hard_state(self, hard_state: HardState) -> None:
        def write() -> None:
            self._record_undo("hard", 0, self.disk.hard_state)
            self.disk.hard_state = hard_state
            self.disk.corrupt_items.discard(_HARD_STATE)

        self.disk.step("log.set_hard_state", write)

    def _record_undo(self, kind: str, row_id: int, old_value: object) -> None:
        self.disk.undo.append(UndoRecord(kind, row_id, old_value))

    def commit(self) -> int:
        """Commit, and return the simulated duration of the fsync in microseconds."""
        if not self.disk.undo:
            return 0

        def write() -> None:
            self.disk.record_commit(LOG, self.disk.undo)
            self.disk.undo.clear()

        self.disk.step("log.commit", write)
        return self.disk.sync_us

    def shrink(self) -> bool:
        """Return False, because there are no free pages to release."""
        return False

    def stats(self) -> LogStats:
        return LogStats(log_bytes=sum(len(entry.payload) for entry in self.disk.entries.values()))

    def close(self) -> None:
        self.commit()
