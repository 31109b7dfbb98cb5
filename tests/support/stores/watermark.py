"""An in-memory watermark store.

The watermark records the log's position and vote outside log.db, so that a node can detect a
truncated or outdated log. Writes alternate between two slots, because a crash can tear the slot
that is being written.
"""

from dkv_actors.core.log_store import Watermark
from tests.support.stores.base import MemoryStoreBase
from tests.support.stores.disk import LOG, SimDisk, UndoRecord
from tests.support.stores.fault_injector import DiskError, PowerLossError


class MemoryWatermarkStore(MemoryStoreBase):
    def __init__(self, disk: SimDisk) -> None:
        super().__init__(disk)
        self._sequence = 0

    def read(self) -> Watermark | None:
        valid_slots = [slot for slot in self.disk.slots if slot is not None]
        if not valid_slots:
            return None
        self._sequence, watermark = max(valid_slots)
        return watermark

    def write(self, watermark: Watermark) -> None:
        self._sequence += 1
        slot = self._sequence % 2
        old_value = self.disk.slots[slot]

        def write_slot() -> None:
            self.disk.slots[slot] = (self._sequence, watermark)
            # `disk.step` may simulate a power loss as soon as this function returns. If that undoes
            # the preceding log transaction, it must undo this write too, so record the old value.
            self.disk.record_commit(LOG, [UndoRecord("slot", slot, old_value)])

        try:
            self.disk.step("watermark.write", write_slot)
        except DiskError as error:
            raise self.to_fatal_error(error) from error
        except PowerLossError:
            if self.disk.slots[slot] != (self._sequence, watermark):
                self.disk.slots[slot] = None  # The write is torn.
                self.disk.record_commit(LOG, [UndoRecord("slot", slot, old_value)])
            raise
