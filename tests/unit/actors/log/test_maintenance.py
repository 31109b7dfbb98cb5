"""The log actor's periodic maintenance, and its prediction of which batches will be slow.

Maintenance checks the free disk space and updates the watermark.
"""

from typing import Any

import pytest

from dkv._limits import KIB, MS
from dkv_actors.core.counters import Counters
from dkv_actors.core.log_store import Watermark
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import EntryKind, create_entry, entry_position
from dkv_actors.core.messages.messages import (
    AppliedUpTo,
    DiskPressure,
    DiskSpaceChanged,
    Fetch,
    Persist,
)
from dkv_actors.log.log import IDLE_MAINTENANCE_INTERVAL_US, MAINTENANCE_INTERVAL_US, Log
from tests.support.actors.sample_log import GENESIS, HARD_STATE
from tests.support.stores import MemoryDiskSpace, MemoryLogStore, MemoryWatermarkStore, SimDisk


class LogHarness:
    """A log actor on a fast simulated disk that has just run its maintenance."""

    def __init__(self) -> None:
        self.disk = SimDisk()
        self._last_entry = GENESIS
        self.now_us = 0
        self.disk.sync_us = 300
        store = MemoryLogStore(self.disk)
        last = entry_position(GENESIS)
        store.create(HARD_STATE, [GENESIS])
        stores = store, MemoryWatermarkStore(self.disk), MemoryDiskSpace(self.disk)
        self.log = Log(*stores, HARD_STATE, Watermark(*last, 0, 0), last, (), (), Counters())
        self.handle(self.next_persist())

    def next_persist(self, size: int = 0) -> Persist:
        index = self._last_entry.index + 1
        self._last_entry = create_entry(
            self._last_entry.checksum,
            index=index,
            term=1,
            kind=EntryKind.NOOP,
            cluster_time_ms=5,
            timestamp_ms=6,
            payload=bytes(size),
        )
        return Persist(index - 1, 0, (self._last_entry,), 0, 0, index, ())

    def handle(self, *messages: Any) -> list[Any]:
        return [msg for _to, msg in self.log.handle(list(messages), Instant(self.now_us, 0))]


def test_maintenance_advances_watermark_then_goes_idle() -> None:
    harness = LogHarness()
    harness.handle(harness.next_persist())
    assert (harness.log.status().watermark_index, harness.log.deadline) == (
        2,
        MAINTENANCE_INTERVAL_US,
    )
    for _ in range(2):
        harness.now_us = harness.log.deadline
        harness.handle()
    assert harness.log.status().watermark_index == 3
    assert harness.log.deadline == harness.now_us + IDLE_MAINTENANCE_INTERVAL_US


@pytest.mark.parametrize(("size", "writes"), [(0, 17), (128 * KIB, 1)])
def test_heavy_writes_trigger_early_disk_space_check(size: int, writes: int) -> None:
    harness = LogHarness()
    harness.disk.pressure = DiskPressure.LOW
    output = [msg for _ in range(writes) for msg in harness.handle(harness.next_persist(size))]
    assert type(output[-1]) is DiskSpaceChanged


def test_only_small_writes_to_fast_disk_are_predicted_fast() -> None:
    harness = LogHarness()
    log = harness.log
    small = harness.next_persist(KIB)
    assert not log.may_be_slow([small], 0)
    assert log.may_be_slow([small], MAINTENANCE_INTERVAL_US)
    assert log.may_be_slow([small] * 129, 0)
    assert log.may_be_slow([small, Fetch(1, 2)], 0)
    harness.disk.sync_us = 10 * MS
    harness.handle(small)
    assert log.may_be_slow([small], 0)
    assert not log.may_be_slow([AppliedUpTo(1)], 0)
    harness.disk.sync_us = 300
    for _ in range(3):
        harness.handle(harness.next_persist())
    assert not log.may_be_slow([small], 0)


def test_status_reports_start_time_of_blocked_write() -> None:
    """`busy_since_us` is when the actor began its current batch of messages, or 0 if it is idle."""
    start_times = []

    class ObservingStore(MemoryLogStore):
        def commit(self) -> int:
            start_times.append(log.busy_since_us)
            return 0

    disk = SimDisk()
    last = entry_position(GENESIS)
    stores = ObservingStore(disk), MemoryWatermarkStore(disk), MemoryDiskSpace(disk)
    log = Log(*stores, HARD_STATE, Watermark(*last, 0, 0), last, (), (), Counters())
    log.handle([Persist(1, 0, (), 0, 0, 0, ())], Instant(77, 0))
    assert (start_times, log.busy_since_us) == ([77], 0)
