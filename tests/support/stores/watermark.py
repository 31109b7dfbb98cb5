"""The watermark in memory: two slots, of which a crash can tear the one being written."""

from dkv_actors.storage.interfaces import Watermark
from tests.support.stores.base import MemoryStoreBase
from tests.support.stores.disk import LOG, SimDisk, UndoRecord
from tests.support.stores.fault_injector import DiskError, PowerLossError


class MemoryWatermarkStore(MemoryStoreBase):
    def __init__(self, disk: SimDisk) -> None:
        super().__init__(disk)
        self._sequence = 0

    def read(self) -> Watermark | None:
        found = [s for s in self.disk.slots if s is not None]
        if not found:
            return None
        self._sequence, watermark = max(found)
        return watermark

    def write(self, watermark: Watermark) -> None:
        self._sequence += 1
        slot = self._sequence % 2
        before = self.disk.slots[slot]

        def do() -> None:
            self.disk.slots[slot] = (self._sequence, watermark)
            # Inside the step: a power cut right after it may undo the transaction before it, and
            # then this slot too.
            self.disk.committed(LOG, [UndoRecord("slot", slot, before)])

        try:
            self.disk.step("watermark.write", do)
        except DiskError as error:
            raise self.to_fatal_error(error) from error
        except PowerLossError:
            if self.disk.slots[slot] != (self._sequence, watermark):
                self.disk.slots[slot] = None  # torn
                self.disk.committed(LOG, [UndoRecord("slot", slot, before)])
            raise
