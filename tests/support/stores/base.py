"""The base class of the in-memory stores."""

import sqlite3
from pathlib import Path
from typing import Any

from dkv._errors import FatalError
from dkv_actors.runtime.storage.errors import storage_error
from tests.support.stores.corruption import CorruptItem
from tests.support.stores.disk import SimDisk
from tests.support.stores.fault_injector import DiskError


class MemoryStoreBase:
    errors = DiskError
    part = ""  # The file that the store represents: "log" or "state".

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk

    def read_pages(self) -> None:
        """Fail a read if a page of the file is corrupt in a way that SQLite would detect."""
        if CorruptItem(self.part, "pages") in self.disk.corrupt_items:
            raise DiskError("database disk image is malformed", sqlite3.SQLITE_CORRUPT)

    def to_fatal_error(self, error: Exception) -> FatalError:
        assert isinstance(error, DiskError)
        return storage_error(Path("memory"), error)

    def maybe_checkpoint(self, *, idle: bool) -> Any:
        pass

    def close(self) -> None:
        pass
