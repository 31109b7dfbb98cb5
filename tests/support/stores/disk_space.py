"""Reports the disk pressure (shortage of space) that a test has set on a simulated disk."""

from dkv.messages.messages import DiskPressure
from tests.support.stores.disk import SimDisk


class MemoryDiskSpace:
    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk

    @property
    def available_bytes(self) -> int:
        return self._disk.available_bytes

    def measure(self) -> DiskPressure:
        if self.available_bytes < 0:
            return DiskPressure.CRITICAL
        return DiskPressure(self._disk.pressure)
