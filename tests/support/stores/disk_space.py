"""Reports the disk pressure (shortage of space) that a test has set on a simulated disk."""

from dkv.messages.messages import DiskPressure
from tests.support.stores.disk import SimDisk


class MemoryDiskSpace:
    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk

    def measure(self) -> DiskPressure:
        return DiskPressure(self._disk.pressure)
