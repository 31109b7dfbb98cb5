"""An in-memory watermark store.

The watermark records the log's position and vote outside log.db, so that a node can detect a
truncated or outdated log. Writes alternate between two slots, because a crash can tear the slot
that is being written.
"""

from collections.abc import Callable

from dkv._errors import FatalError
from dkv_actors.core.log_store import Watermark
from tests.support.stores.base import MemoryStoreBase
from tests.support.stores.disk import LOG, SimDisk, UndoRecord
from tests.support.stores.fault_injector import DiskError, PowerLossError


class MemoryWatermarkStore(MemoryStoreBase):
    """`schedule` receives a function that ends a background write, and calls it at some time."""

    def __init__(
        self,
        disk: SimDisk,
        schedule: Callable[[Callable[[], None]], None] = lambda finish: finish(),
    ) -> None:
        super().__init__(disk)
        self.busy_since_us = 0
        self._schedule = schedule
        self._sequence = 0
        self._error: FatalError | None = None  # Of a background write.

    def read(self) -> Watermark | None:
        self._await_background_write()
        valid_slots = [slot for slot in self.disk.slots if slot is not None]
        if not valid_slots:
            return None
        self._sequence, watermark = max(valid_slots)
        return watermark

    def write(self, watermark: Watermark) -> None:
        self._await_background_write()
        self._sequence += 1
        self._write_slot((self._sequence, watermark), is_awaited=True)

    def start_write(self, watermark: Watermark) -> None:
        assert not self.is_writing()
        self._sequence += 1
        self.disk.started_slot = content = (self._sequence, watermark)
        # If a power loss undoes the preceding log transaction, this write has never begun.
        self.disk.record_commit(LOG, [UndoRecord("started", 0, None)])

        def finish() -> None:
            if self.disk.started_slot is content:
                self._finish_background_write(is_awaited=False)

        self._schedule(finish)

    def is_writing(self) -> bool:
        if self._error:
            raise self._error
        return self.disk.started_slot is not None

    def close(self) -> None:
        self._finish_background_write(is_awaited=True)

    def _await_background_write(self) -> None:
        self._finish_background_write(is_awaited=True)
        if self._error:
            raise self._error

    def _finish_background_write(self, *, is_awaited: bool) -> None:
        if content := self.disk.started_slot:
            self.disk.started_slot = None
            try:
                self._write_slot(content, is_awaited=is_awaited)
            except FatalError as error:
                self._error = error

    def _write_slot(self, content: tuple[int, Watermark], *, is_awaited: bool) -> None:
        slot = content[0] % 2
        old_value = self.disk.slots[slot]

        def set_slot(value: tuple[int, Watermark] | None) -> None:
            self.disk.slots[slot] = value
            # `disk.step` may simulate a power loss as soon as this function returns. If that undoes
            # the preceding log transaction, it must undo this write too, so record the old value.
            if is_awaited:
                self.disk.record_commit(LOG, [UndoRecord("slot", slot, old_value)])

        try:
            self.disk.step("watermark.write", lambda: set_slot(content))
        except DiskError as error:
            raise self.to_fatal_error(error) from error
        except PowerLossError:
            if self.disk.slots[slot] != content:
                set_slot(None)  # The write is torn.
            raise
