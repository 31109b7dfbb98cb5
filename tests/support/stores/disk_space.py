"""Reports the disk pressure (shortage of space) of a simulated disk."""

from dkv_actors.core.messages.messages import DiskPressure
from tests.support.stores.disk import SimDisk


class MemoryDiskSpace:
    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk

    @property
    def available_bytes(self) -> int:
        return min(self._disk.available_bytes, self._disk.free_bytes)

    def measure(self) -> DiskPressure:
        if self.available_bytes < 0:
            return DiskPressure.CRITICAL
        if not self._disk.pressure and self._disk.room_bytes < 0:
            return DiskPressure.LOW
        return DiskPressure(self._disk.pressure)
