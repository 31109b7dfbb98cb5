"""log.db in memory."""

from collections.abc import Iterable, Iterator

from dkv.errors import ExitCode, FatalError
from dkv.messages.entries import Entry
from dkv_actors.storage.interfaces import HardState
from tests.support.stores.base import MemoryStoreBase
from tests.support.stores.corruption import CorruptItem
from tests.support.stores.disk import LOG, UndoRecord

_HARD = CorruptItem(LOG, "hard")


class MemoryLogStore(MemoryStoreBase):
    part = LOG

    def hard_state(self) -> HardState | None:
        self.read_pages()
        if _HARD in self.disk.corrupt_items:
            raise FatalError(ExitCode.STORAGE_FAULT, "the hard state (term and vote) is damaged")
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
        def do() -> None:
            if truncate_from:
                self._drop([i for i in self.disk.entries if i >= truncate_from])
            for entry in entries:
                assert entry.index not in self.disk.entries
                self.disk.entries[entry.index] = entry
                self._changed("entry", entry.index, None)

        self.disk.step("log.replace", do)

    def trim(self, through: int) -> None:
        gone = [i for i in self.disk.entries if i <= through]
        self.disk.step("log.cut", lambda: self._drop(gone))

    def _drop(self, indexes: list[int]) -> None:
        for index in indexes:
            self._changed("entry", index, self.disk.entries.pop(index))

    def set_hard_state(self, hard_state: HardState) -> None:
        def do() -> None:
            self._changed("hard", 0, self.disk.hard_state)
            self.disk.hard_state = hard_state
            self.disk.corrupt_items.discard(_HARD)

        self.disk.step("log.keep", do)

    def _changed(self, what: str, number: int, before: object) -> None:
        self.disk.undo.append(UndoRecord(what, number, before))

    def commit(self) -> int:
        if not self.disk.undo:
            return 0

        def do() -> None:
            self.disk.committed(LOG, self.disk.undo)
            self.disk.undo.clear()

        self.disk.step("log.commit", do)
        return self.disk.sync_us

    def shrink(self) -> bool:
        return False

    def sizes(self) -> dict[str, int]:
        return {"log_bytes": sum(len(e.payload) for e in self.disk.entries.values())}

    def close(self) -> None:
        self.commit()
