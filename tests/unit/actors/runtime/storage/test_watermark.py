"""The watermark file, and how the startup checks use it to detect data loss.

Writes to the watermark file alternate between two slots, so that one slot always survives a torn
write.
"""

import errno
from collections.abc import Callable
from pathlib import Path
from random import Random
from threading import Event
from unittest.mock import patch

import pytest

from dkv._errors import ExitCode, FatalError
from dkv._ids import ClusterSeed
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.store import Meta
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState, Watermark, WatermarkStore
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import entry_position, genesis
from dkv_actors.core.messages.messages import DeclareDataLost
from dkv_actors.log.log import Log
from dkv_actors.runtime.storage import start_checks
from dkv_actors.runtime.storage.watermark import SLOT_BYTES, FileWatermarkStore
from tests.support.stores import (
    MemoryDiskSpace,
    MemoryLogStore,
    MemoryWatermarkStore,
    PowerLossError,
    SimDisk,
)
from tests.support.waiting import wait_until

# The fields are a committed entry's index, term and checksum, the current term, the vote, and
# optionally the index that each member has acknowledged.
OLD = Watermark(4, 2, b"checkold", 2, 7)
NEW = Watermark(9, 3, b"checknew", 3, 0)
NEWEST = Watermark(10, 3, b"newest!!", 3, 0, ((2**62, 10), (7, 9)))


class WatermarkHarness:
    """Controls a watermark store: `open` reopens it, and `tear` corrupts slot 0 or 1."""

    def __init__(self, open_: Callable[[], WatermarkStore], tear: Callable[[int], None]) -> None:
        self.open = open_
        self.tear = tear


@pytest.fixture(params=["memory", "file"])
def harness(request: pytest.FixtureRequest, tmp_path: Path) -> WatermarkHarness:
    disk = SimDisk()
    path = tmp_path / "watermark"

    def tear(slot: int) -> None:
        disk.slots[slot] = None
        with path.open("r+b") as file:  # Overwrite part of the slot, as a torn write would.
            file.seek(slot * SLOT_BYTES + 16)
            file.write(b"\xff" * 16)

    def open_file() -> WatermarkStore:
        return FileWatermarkStore(path)

    if request.param == "file":
        return WatermarkHarness(open_file, tear)
    return WatermarkHarness(
        lambda: MemoryWatermarkStore(disk), lambda slot: disk.slots.__setitem__(slot, None)
    )


def write_and_reopen(harness: WatermarkHarness, *watermarks: Watermark) -> WatermarkStore:
    watermark_store = harness.open()
    watermark_store.read()
    for watermark in watermarks:
        watermark_store.write(watermark)
    watermark_store.close()
    return harness.open()


def test_a_new_watermark_store_is_empty(harness: WatermarkHarness) -> None:
    assert harness.open().read() is None


def test_the_newest_watermark_is_read(harness: WatermarkHarness) -> None:
    assert write_and_reopen(harness, OLD).read() == OLD
    assert write_and_reopen(harness, NEW).read() == NEW
    assert write_and_reopen(harness, OLD, NEW, NEWEST).read() == NEWEST


def test_write_never_overwrites_only_intact_slot(harness: WatermarkHarness) -> None:
    write_and_reopen(harness, OLD, NEW).close()  # OLD goes to slot 1, and NEW to slot 0.
    harness.tear(0)
    watermark_store = harness.open()
    assert watermark_store.read() == OLD
    watermark_store.write(NEWEST)  # This must overwrite the torn slot.
    watermark_store.close()
    harness.tear(0)
    assert harness.open().read() == OLD


def test_two_corrupt_slots_read_as_none(harness: WatermarkHarness) -> None:
    write_and_reopen(harness, OLD, NEW).close()
    harness.tear(0)
    harness.tear(1)
    assert harness.open().read() is None


@pytest.mark.parametrize("byte", range(0, 72, 5))
def test_a_flipped_bit_anywhere_in_a_slot_is_detected(tmp_path: Path, byte: int) -> None:
    path = tmp_path / "watermark"
    watermark_store = FileWatermarkStore(path)
    watermark_store.write(OLD)
    watermark_store.close()
    raw = bytearray(path.read_bytes())
    raw[SLOT_BYTES + byte] ^= 1
    path.write_bytes(raw)
    assert FileWatermarkStore(path).read() is None


def test_corrupt_acknowledged_indexes_leave_rest_of_slot_valid(tmp_path: Path) -> None:
    """The indexes are a second part of the slot, with a digest of their own."""
    path = tmp_path / "watermark"
    watermark_store = FileWatermarkStore(path)
    watermark_store.write(NEWEST)
    watermark_store.close()
    raw = bytearray(path.read_bytes())
    for byte in range(72, 72 + 1 + 2 * 16 + 16):
        raw[SLOT_BYTES + byte] ^= 1
        path.write_bytes(raw)
        assert FileWatermarkStore(path).read() == NEWEST._replace(acknowledged=())
        raw[SLOT_BYTES + byte] ^= 1
    path.write_bytes(raw)
    assert FileWatermarkStore(path).read() == NEWEST


def test_truncated_file_reads_as_none(tmp_path: Path) -> None:
    watermark_store = FileWatermarkStore(tmp_path / "watermark")
    watermark_store.write(OLD)
    watermark_store.close()
    (tmp_path / "watermark").write_bytes(b"short")
    assert FileWatermarkStore(tmp_path / "watermark").read() is None


def test_deleted_file_is_recreated(tmp_path: Path) -> None:
    watermark_store = FileWatermarkStore(tmp_path / "watermark")
    watermark_store.write(OLD)
    (tmp_path / "watermark").unlink()
    watermark_store.write(NEW)
    watermark_store.close()
    assert FileWatermarkStore(tmp_path / "watermark").read() == NEW


def test_deleted_file_with_hidden_link_is_recreated(tmp_path: Path) -> None:
    """NFS and fuse-overlayfs only hide a deleted file while it is open."""
    watermark_store = FileWatermarkStore(tmp_path / "watermark")
    (tmp_path / "watermark").rename(tmp_path / ".nfs0001")
    watermark_store.write(NEW)
    watermark_store.close()
    assert FileWatermarkStore(tmp_path / "watermark").read() == NEW


def test_file_follows_renamed_directory(tmp_path: Path) -> None:
    directory = tmp_path / "n1"
    directory.mkdir()
    watermark_store = FileWatermarkStore(directory / "watermark")
    directory.rename(tmp_path / "old")
    watermark_store.write(OLD)
    directory.mkdir()
    watermark_store.write(NEW)
    watermark_store.close()
    assert list(directory.iterdir()) == []
    assert FileWatermarkStore(tmp_path / "old" / "watermark").read() == NEW


def test_a_power_cut_during_a_write_leaves_the_older_slot() -> None:
    disk = SimDisk()
    watermark_store = MemoryWatermarkStore(disk)
    watermark_store.write(OLD)
    disk.injector.crash_at = len(disk.injector.steps)
    with pytest.raises(PowerLossError):
        watermark_store.write(NEW)
    assert MemoryWatermarkStore(disk).read() == OLD


def test_a_power_cut_loses_tears_or_keeps_a_background_write() -> None:
    outcomes = set()
    for seed in range(20):
        disk = SimDisk()
        watermark_store = MemoryWatermarkStore(disk, lambda _finish: None)
        watermark_store.write(OLD)
        watermark_store.write(NEW)
        watermark_store.start_write(NEWEST)
        disk.lose_unsynced(Random(seed))
        outcomes.add(tuple(disk.watermarks()))
    assert outcomes == {(OLD, NEW), (NEW,), (NEW, NEWEST)}


def test_write_follows_a_background_write_in_the_other_slot(harness: WatermarkHarness) -> None:
    watermark_store = harness.open()
    watermark_store.start_write(OLD)
    watermark_store.write(NEW)
    assert not watermark_store.is_writing()
    assert harness.open().read() == NEW
    harness.tear(0)
    assert harness.open().read() == OLD


def test_hung_background_write_is_visible_and_its_failure_is_final(tmp_path: Path) -> None:
    watermark_store = FileWatermarkStore(tmp_path / "watermark")
    may_fail = Event()

    def sync_data(_file: int) -> None:
        may_fail.wait(60)
        raise OSError(errno.EIO, "Input/output error")

    with patch("dkv_actors.runtime.storage.watermark.sync_data", sync_data):
        watermark_store.start_write(OLD)
        wait_until(lambda: watermark_store.busy_since_us, "the write has begun")
        assert watermark_store.is_writing()
        may_fail.set()
        wait_until(lambda: not watermark_store.busy_since_us, "the write has ended")
    for call in (lambda: watermark_store.write(NEW), watermark_store.is_writing):
        with pytest.raises(FatalError, match="watermark: Input/output error") as caught:
            call()
        assert caught.value.exit_code is ExitCode.DISK_UNWRITABLE
    watermark_store.close()


GENESIS = genesis(ClusterSeed(b"", "", ("n1",)))
# 7 is this node's disk id.
HARD_STATE = HardState(
    DIRECTORY_FORMAT, "n1", 7, False, GENESIS.payload, GENESIS.checksum, term=5, voted_for=7
)
WATERMARK = Watermark(*entry_position(GENESIS), 5, 7)


def run_startup_checks(
    harness: WatermarkHarness, hard_state: HardState, *watermarks: Watermark
) -> start_checks.Recovered:
    """Verify a log that has only its first entry, after writing these watermarks."""
    log_store = MemoryLogStore(SimDisk())
    log_store.create(hard_state, (GENESIS,))
    return start_checks.verify(log_store, write_and_reopen(harness, *watermarks), Meta(7))


def test_log_consistent_with_watermark_is_accepted(harness: WatermarkHarness) -> None:
    assert run_startup_checks(harness, HARD_STATE, WATERMARK).last == entry_position(GENESIS)
    assert (
        run_startup_checks(harness, HARD_STATE, WATERMARK._replace(voted_for=0)).start.voted_for
        == 7
    )
    assert (
        run_startup_checks(harness, HARD_STATE, WATERMARK._replace(current_term=4)).start.term == 5
    )


@pytest.mark.parametrize(
    ("watermark", "message"),
    [
        (WATERMARK._replace(current_term=6, voted_for=0), "appears to be an old copy"),
        (WATERMARK._replace(voted_for=8), "appears to be an old copy"),
        (WATERMARK._replace(index=2), "previously stored entry 2"),
        (WATERMARK._replace(checksum=bytes(8)), "does not match the checksum in the watermark"),
        (WATERMARK._replace(term=1), "does not match the checksum in the watermark"),
    ],
)
def test_a_log_that_contradicts_its_watermark_is_a_fault(
    harness: WatermarkHarness, watermark: Watermark, message: str
) -> None:
    with pytest.raises(FatalError, match=message) as caught:
        run_startup_checks(harness, HARD_STATE, watermark)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


def test_a_log_without_a_readable_watermark_is_a_fault(harness: WatermarkHarness) -> None:
    with pytest.raises(FatalError, match="cannot verify that the Raft log"):
        run_startup_checks(harness, HARD_STATE)


def test_missing_log_is_not_recreated_if_watermark_has_entries(
    harness: WatermarkHarness,
) -> None:
    with pytest.raises(FatalError, match="is missing or empty"):
        start_checks.create(
            MemoryLogStore(SimDisk()), write_and_reopen(harness, WATERMARK), HARD_STATE, GENESIS
        )
    start_checks.create(
        MemoryLogStore(SimDisk()),
        write_and_reopen(harness, start_checks.EMPTY_WATERMARK),
        HARD_STATE,
        GENESIS,
    )


@pytest.mark.parametrize("torn", [None, 0, 1])
def test_declared_data_loss_is_recorded_in_both_slots(
    harness: WatermarkHarness, torn: int | None
) -> None:
    disk = SimDisk()
    log_store = MemoryLogStore(disk)
    watermark_store = write_and_reopen(harness, WATERMARK)
    log_store.create(HARD_STATE, (GENESIS,))
    watermark_store.read()
    space = MemoryDiskSpace(disk)
    last = entry_position(GENESIS)
    log = Log(log_store, watermark_store, space, HARD_STATE, WATERMARK, last, (), (), Counters())
    with pytest.raises(FatalError, match="lost what it had acknowledged"):
        # The node has learned that it lost entries. It records that in the watermark, and exits.
        log.handle([DeclareDataLost(1, "lost what it had acknowledged")], Instant(0, 0))
    watermark_store.close()
    if torn is not None:
        harness.tear(torn)
    with pytest.raises(FatalError) as caught:
        start_checks.verify(log_store, harness.open(), Meta(7))
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
