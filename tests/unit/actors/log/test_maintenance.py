"""The log actor's periodic maintenance, and its prediction of which batches will be slow.

Maintenance checks the free disk space, updates the watermark and shrinks the log's file.
"""

from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from dkv._errors import ExitCode, FatalError
from dkv._limits import KIB, MS, SECOND
from dkv_actors.core.counters import Counters
from dkv_actors.core.log_store import Watermark
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import EntryKind, create_entry, entry_position
from dkv_actors.core.messages.messages import (
    AppliedUpTo,
    CheckDisk,
    DiskPressure,
    DiskSpaceChanged,
    Fetch,
    Persist,
    Persisted,
    Stop,
)
from dkv_actors.log.log import IDLE_MAINTENANCE_INTERVAL_US, MAINTENANCE_INTERVAL_US, Log
from tests.support.actors.sample_log import GENESIS, HARD_STATE
from tests.support.stores import MemoryDiskSpace, MemoryLogStore, MemoryWatermarkStore, SimDisk
from tests.support.stores.disk import WATERMARK


class LogHarness:
    """A log actor on a fast simulated disk that has just run its maintenance.

    A background write of the watermark ends only with `finish_watermark`.
    """

    def __init__(self) -> None:
        self.disk = SimDisk()
        self._last_entry = GENESIS
        self.now_us = 0
        self.disk.sync_us = 300
        store = MemoryLogStore(self.disk)
        last = entry_position(GENESIS)
        store.create(HARD_STATE, [GENESIS])
        self._started_writes = []
        watermark_store = MemoryWatermarkStore(self.disk, self._started_writes.append)
        stores = store, watermark_store, MemoryDiskSpace(self.disk)
        self.log = Log(*stores, HARD_STATE, Watermark(*last, 0, 0), last, (), (), Counters())
        self.handle(self.next_persist())
        self.finish_watermark()

    def finish_watermark(self) -> None:
        self._started_writes.pop()()

    @property
    def stored_watermark(self) -> Watermark:
        return self.disk.watermarks()[-1]

    def maintain(self, *messages: Any) -> list[Any]:
        self.now_us = self.log.deadline
        return self.handle(*messages)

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
    harness.maintain()
    harness.finish_watermark()
    harness.maintain()
    assert harness.log.status().watermark_index == harness.stored_watermark.index == 3
    assert harness.log.deadline == harness.now_us + IDLE_MAINTENANCE_INTERVAL_US


def test_writes_are_acknowledged_while_the_watermark_is_being_written() -> None:
    harness = LogHarness()
    for _ in range(3):
        assert Persisted in map(type, harness.maintain(harness.next_persist(), CheckDisk()))
    assert harness.stored_watermark.index == 2
    for index in (3, 5):  # The indexes that it has missed meanwhile take one more write.
        harness.finish_watermark()
        assert harness.stored_watermark.index == index
        harness.maintain()


def test_vote_and_stop_wait_for_the_watermark_that_is_being_written() -> None:
    harness = LogHarness()
    harness.maintain(harness.next_persist())
    harness.handle(replace(harness.next_persist(), term=1, voted_for=7))
    assert [(mark.index, mark.voted_for) for mark in harness.disk.watermarks()] == [(3, 0), (4, 7)]
    harness.maintain(replace(harness.next_persist(), term=1, voted_for=7))
    harness.handle(replace(harness.next_persist(), term=1, voted_for=7), Stop())
    assert [mark.index for mark in harness.disk.watermarks()] == [5, 6]


@pytest.mark.parametrize("next_turn", ["maintenance", "entry", "vote"])
def test_failed_watermark_ends_the_next_turn_even_if_the_disk_recovers(next_turn: str) -> None:
    harness = LogHarness()
    harness.maintain()
    harness.maintain(CheckDisk())  # Even an idle node soon looks at the outcome.
    assert harness.log.deadline == harness.now_us + MAINTENANCE_INTERVAL_US
    harness.disk.fail_sync(WATERMARK)
    harness.finish_watermark()
    harness.disk.injector.fail_next = ""
    persist = replace(harness.next_persist(), term=int(next_turn == "vote"))
    with pytest.raises(FatalError) as caught:
        harness.maintain() if next_turn == "maintenance" else harness.handle(persist)
    assert caught.value.exit_code is ExitCode.DISK_UNWRITABLE


def test_log_shrinks_once_in_30_seconds_of_steady_writes() -> None:
    harness = LogHarness()
    harness.maintain()
    idle_us = harness.now_us
    shrunk_after_s = []

    def shrink() -> bool:
        shrunk_after_s.append((harness.now_us - idle_us) // SECOND)
        return True

    with patch.object(MemoryLogStore, "shrink", side_effect=shrink):
        while harness.now_us < 70 * SECOND:
            harness.maintain(harness.next_persist())
    assert shrunk_after_s == [30, 60]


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


def test_write_is_predicted_slow_while_the_watermark_hangs() -> None:
    """Otherwise the event loop would make the write itself, and hang too."""
    harness = LogHarness()
    small = harness.next_persist(KIB)
    harness.log._watermark_store.busy_since_us = MS
    assert not harness.log.may_be_slow([small], 2 * MS)
    assert harness.log.may_be_slow([small], 10 * MS)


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
