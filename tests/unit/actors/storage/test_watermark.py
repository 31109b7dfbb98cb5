"""The watermark file: one of its two slots is always whole; and what recovery concludes from it."""

from collections.abc import Callable
from pathlib import Path

import pytest

from dkv.counters import Counters
from dkv.errors import ExitCode, FatalError
from dkv.ids import ClusterSeed
from dkv.kv.store import Meta
from dkv.limits import ClusterLimits
from dkv.messages.address import Instant
from dkv.messages.entries import LogPosition, entry_position, genesis
from dkv.messages.messages import DeclareDataLost
from dkv_actors.log.log import Log
from dkv_actors.storage import interfaces as ports
from dkv_actors.storage import start_checks
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState, WatermarkStore
from dkv_actors.storage.watermark import SLOT_BYTES, FileWatermarkStore
from tests.support.stores import (
    MemoryDiskSpace,
    MemoryLogStore,
    MemoryWatermarkStore,
    PowerLossError,
    SimDisk,
)

OLD = ports.Watermark(4, 2, b"checkold", 2, 7)
NEW = ports.Watermark(9, 3, b"checknew", 3, 0)
NEWEST = ports.Watermark(10, 3, b"newest!!", 3, 0, ((2**62, 10), (7, 9)))


class Slots:
    """A watermark store: `open` opens it again, `tear` damages its slot 0 or 1."""

    def __init__(self, open_: Callable[[], WatermarkStore], tear: Callable[[int], None]) -> None:
        self.open = open_
        self.tear = tear


@pytest.fixture(params=["memory", "file"])
def slots(request: pytest.FixtureRequest, tmp_path: Path) -> Slots:
    disk = SimDisk()
    path = tmp_path / "watermark"

    def tear(slot: int) -> None:
        disk.slots[slot] = None
        with path.open("r+b") as file:  # half of the new slot over half of the old one
            file.seek(slot * SLOT_BYTES + 16)
            file.write(b"\xff" * 16)

    def open_file() -> WatermarkStore:
        return FileWatermarkStore(path)

    if request.param == "file":
        return Slots(open_file, tear)
    return Slots(
        lambda: MemoryWatermarkStore(disk), lambda slot: disk.slots.__setitem__(slot, None)
    )


def written(slots: Slots, *watermarks: ports.Watermark) -> WatermarkStore:
    watermark_store = slots.open()
    watermark_store.read()
    for watermark in watermarks:
        watermark_store.write(watermark)
    watermark_store.close()
    return slots.open()


def test_a_new_watermark_store_is_empty(slots: Slots) -> None:
    assert slots.open().read() is None


def test_the_newest_watermark_is_read(slots: Slots) -> None:
    assert written(slots, OLD).read() == OLD
    assert written(slots, NEW).read() == NEW
    assert written(slots, OLD, NEW, NEWEST).read() == NEWEST


def test_slots_alternate_so_that_the_other_one_stays_whole(slots: Slots) -> None:
    written(slots, OLD, NEW).close()  # OLD in slot 1, NEW in slot 0
    slots.tear(0)
    watermark_store = slots.open()
    assert watermark_store.read() == OLD
    watermark_store.write(NEWEST)  # over the torn one, not over the only whole one
    watermark_store.close()
    slots.tear(0)
    assert slots.open().read() == OLD


def test_both_slots_damaged_is_no_watermark(slots: Slots) -> None:
    written(slots, OLD, NEW).close()
    slots.tear(0)
    slots.tear(1)
    assert slots.open().read() is None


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


def test_damage_to_the_acknowledged_indexes_loses_only_those(tmp_path: Path) -> None:
    """An older version also writes only the first part of a slot."""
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


def test_a_shortened_file_is_no_watermark(tmp_path: Path) -> None:
    watermark_store = FileWatermarkStore(tmp_path / "watermark")
    watermark_store.write(OLD)
    watermark_store.close()
    (tmp_path / "watermark").write_bytes(b"short")
    assert FileWatermarkStore(tmp_path / "watermark").read() is None


def test_a_deleted_watermark_file_is_made_anew(tmp_path: Path) -> None:
    watermark_store = FileWatermarkStore(tmp_path / "watermark")
    watermark_store.write(OLD)
    (tmp_path / "watermark").unlink()
    watermark_store.write(NEW)
    watermark_store.close()
    assert FileWatermarkStore(tmp_path / "watermark").read() == NEW


def test_a_deleted_watermark_file_that_keeps_a_link_is_made_anew(tmp_path: Path) -> None:
    """NFS and fuse-overlayfs only hide a deleted file while it is open."""
    watermark_store = FileWatermarkStore(tmp_path / "watermark")
    (tmp_path / "watermark").rename(tmp_path / ".nfs0001")
    watermark_store.write(NEW)
    watermark_store.close()
    assert FileWatermarkStore(tmp_path / "watermark").read() == NEW


def test_a_watermark_file_stays_with_its_folder(tmp_path: Path) -> None:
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


# -- what recovery concludes from it --------------------------------------------------------------
FIRST = genesis(ClusterSeed(b"", "", ("n1",)), ClusterLimits())
HARD = HardState(
    DIRECTORY_FORMAT, "n1", 7, False, FIRST.payload, FIRST.checksum, term=5, voted_for=7
)
SEEN = ports.Watermark(*entry_position(FIRST), 5, 7)


def examine(slots: Slots, hard: HardState, *watermarks: ports.Watermark) -> start_checks.Recovered:
    """Examine a log that has only the first entry, next to a watermark store with these records."""
    log_store = MemoryLogStore(SimDisk())
    log_store.create(hard, (FIRST,))
    return start_checks.verify(log_store, written(slots, *watermarks), Meta(7))


def test_a_log_that_fits_its_watermark_is_accepted(slots: Slots) -> None:
    assert examine(slots, HARD, SEEN).last == entry_position(FIRST)
    assert examine(slots, HARD, SEEN._replace(voted_for=0)).start.voted_for == 7
    assert examine(slots, HARD, SEEN._replace(current_term=4)).start.term == 5


@pytest.mark.parametrize(
    ("watermark", "words"),
    [
        (SEEN._replace(current_term=6, voted_for=0), "replaced by an older copy"),
        (SEEN._replace(voted_for=8), "replaced by an older copy"),
        (SEEN._replace(index=2), "shows that it had entry 2"),
        (SEEN._replace(checksum=bytes(8)), "not the one that the file 'watermark' names"),
        (SEEN._replace(term=1), "not the one that the file 'watermark' names"),
    ],
)
def test_a_log_that_contradicts_its_watermark_is_a_fault(
    slots: Slots, watermark: ports.Watermark, words: str
) -> None:
    with pytest.raises(FatalError, match=words) as caught:
        examine(slots, HARD, watermark)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


def test_a_log_without_a_readable_watermark_is_a_fault(slots: Slots) -> None:
    with pytest.raises(FatalError, match="cannot tell whether its log"):
        examine(slots, HARD)


def test_a_missing_log_is_not_made_anew_if_the_watermark_knows_entries(
    slots: Slots,
) -> None:
    with pytest.raises(FatalError, match="the log is gone"):
        start_checks.create(MemoryLogStore(SimDisk()), written(slots, SEEN), HARD, FIRST)
    start_checks.create(
        MemoryLogStore(SimDisk()), written(slots, start_checks.EMPTY_WATERMARK), HARD, FIRST
    )


@pytest.mark.parametrize("torn", [None, 0, 1])
def test_a_disk_that_was_declared_lost_stays_so_whichever_slot_is_read(
    slots: Slots, torn: int | None
) -> None:
    disk = SimDisk()
    log_store = MemoryLogStore(disk)
    watermark_store = written(slots, SEEN)
    log_store.create(HARD, (FIRST,))
    watermark_store.read()
    space = MemoryDiskSpace(disk)
    last = LogPosition(*entry_position(FIRST))
    log = Log(log_store, watermark_store, space, HARD, SEEN, last, (), (), Counters())
    with pytest.raises(FatalError, match="lost what it had acknowledged"):
        log.handle([DeclareDataLost(1, "lost what it had acknowledged")], Instant(0, 0))
    watermark_store.close()
    if torn is not None:
        slots.tear(torn)
    with pytest.raises(FatalError) as caught:
        start_checks.verify(log_store, slots.open(), Meta(7))
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
