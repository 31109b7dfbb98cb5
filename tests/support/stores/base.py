"""What the stores in memory share: their disk, and its errors."""

from pathlib import Path
from typing import Any

from dkv.errors import FatalError
from dkv_actors.storage.sqlite import storage_error
from tests.support.stores.corruption import CorruptItem
from tests.support.stores.disk import SimDisk
from tests.support.stores.fault_injector import DiskError


class MemoryStoreBase:
    errors = DiskError
    part = ""

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk

    def read_pages(self) -> None:
        """Called before each read. SQLite itself notices some damage."""
        if CorruptItem(self.part, "pages") in self.disk.corrupt_items:
            raise DiskError("database disk image is malformed")

    def to_fatal_error(self, error: Exception) -> FatalError:
        assert isinstance(error, DiskError)
        return storage_error(Path("memory"), error)

    def maybe_checkpoint(self, *, idle: bool) -> Any:
        pass

    def close(self) -> None:
        pass
