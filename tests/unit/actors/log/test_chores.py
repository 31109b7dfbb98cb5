"""When the log does its chores, and which of its turns it expects to be slow."""

from typing import Any

import pytest

from dkv.counters import Counters
from dkv.limits import KIB, MS, NEVER_US
from dkv.messages.address import Instant
from dkv.messages.entries import EntryKind, create_entry, entry_position
from dkv.messages.messages import DiskSpaceChanged, Fetch, Persist
from dkv_actors.log.log import MAINTENANCE_INTERVAL_US, Log
from dkv_actors.storage.interfaces import Watermark
from tests.support.stores import MemoryDiskSpace, MemoryLogStore, MemoryWatermarkStore, SimDisk
from tests.unit.actors.log.test_trimming import FIRST, HARD


class Running:
    """A log on a quick disk, which has just done its chores."""

    def __init__(self) -> None:
        self.disk = SimDisk()
        self._last = FIRST
        self.now_us = 0
        self.disk.sync_us = 300
        store = MemoryLogStore(self.disk)
        last = entry_position(FIRST)
        store.create(HARD, [FIRST])
        stores = store, MemoryWatermarkStore(self.disk), MemoryDiskSpace(self.disk)
        self.log = Log(*stores, HARD, Watermark(*last, 0, 0), last, (), (), Counters())
        self.turn(self.write())

    def write(self, size: int = 0) -> Persist:
        index = self._last.index + 1
        self._last = create_entry(
            self._last.checksum,
            index=index,
            term=1,
            kind=EntryKind.NOOP,
            cluster_time_ms=5,
            wall_ms=6,
            payload=bytes(size),
        )
        return Persist(index - 1, 0, (self._last,), 0, 0, index, ())

    def turn(self, *letters: Any) -> list[Any]:
        return [x for _to, x in self.log.handle(list(letters), Instant(self.now_us, 0))]


def test_the_watermark_follows_in_a_chore_and_then_the_log_rests() -> None:
    running = Running()
    running.turn(running.write())
    assert (running.log.status()["watermark"], running.log.deadline) == (2, MAINTENANCE_INTERVAL_US)
    for _ in range(2):
        running.now_us = running.log.deadline
        running.turn()
    assert (running.log.status()["watermark"], running.log.deadline) == (3, NEVER_US)


@pytest.mark.parametrize(("size", "writes"), [(0, 17), (128 * KIB, 1)])
def test_a_full_disk_is_noticed_before_the_chores_if_much_is_written(
    size: int, writes: int
) -> None:
    running = Running()
    running.disk.pressure = 1
    said = [x for _ in range(writes) for x in running.turn(running.write(size))]
    assert type(said[-1]) is DiskSpaceChanged


def test_only_small_writes_to_a_quick_disk_are_expected_to_be_quick() -> None:
    running = Running()
    log = running.log
    small = running.write(KIB)
    assert not log.may_be_slow([small], 0)
    assert log.may_be_slow([small], MAINTENANCE_INTERVAL_US)
    assert log.may_be_slow([small] * 129, 0)
    assert log.may_be_slow([small, Fetch(1, 2)], 0)
    running.disk.sync_us = 10 * MS
    running.turn(small)
    assert log.may_be_slow([small], 0)
    running.disk.sync_us = 300
    for _ in range(3):
        running.turn(running.write())
    assert not log.may_be_slow([small], 0)


def test_the_facts_say_since_when_a_turn_waits_for_the_disk() -> None:
    seen = []

    class WatchedStore(MemoryLogStore):
        def commit(self) -> int:
            seen.append(log.status()["turn_began_us"])
            return 0

    disk = SimDisk()
    last = entry_position(FIRST)
    stores = WatchedStore(disk), MemoryWatermarkStore(disk), MemoryDiskSpace(disk)
    log = Log(*stores, HARD, Watermark(*last, 0, 0), last, (), (), Counters())
    log.handle([Persist(1, 0, (), 0, 0, 0, ())], Instant(77, 0))
    assert (seen, log.status()["turn_began_us"]) == ([77], 0)
