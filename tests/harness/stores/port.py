"""What the stores in memory share: their disk, and its errors."""

from pathlib import Path
from typing import Any

from dkv.actors.storage.sqlite import fault_of
from dkv.errors import Fault
from tests.harness.stores.disk import SimDisk
from tests.harness.stores.fuse import DiskError
from tests.harness.stores.rot import Place


class Port:
    errors = DiskError
    part = ""

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk

    def read_pages(self) -> None:
        """Called before each read. SQLite itself notices some damage."""
        if Place(self.part, "pages") in self.disk.rotten:
            raise DiskError("database disk image is malformed")

    def fault(self, error: Exception) -> Fault:
        assert isinstance(error, DiskError)
        return fault_of(Path("memory"), error)

    def tidy(self, *, idle: bool) -> Any:
        pass

    def close(self) -> None:
        pass
