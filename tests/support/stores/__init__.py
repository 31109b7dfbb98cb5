"""In-memory implementations of the storage interfaces, with fault injection.

`tests/storage/contract` checks that they behave like the real stores.
"""

from tests.support.stores.disk import SimDisk
from tests.support.stores.disk_space import MemoryDiskSpace
from tests.support.stores.fault_injector import DiskError, FaultInjector, PowerLossError
from tests.support.stores.log_store import MemoryLogStore
from tests.support.stores.state_store import MemoryStateStore, MemoryStores
from tests.support.stores.watermark import MemoryWatermarkStore

__all__ = [
    "DiskError",
    "FaultInjector",
    "MemoryDiskSpace",
    "MemoryLogStore",
    "MemoryStateStore",
    "MemoryStores",
    "MemoryWatermarkStore",
    "PowerLossError",
    "SimDisk",
]
