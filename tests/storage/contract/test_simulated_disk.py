"""The simulated disk: what a crash during a turn leaves, images of a disk, and disk errors."""

from collections.abc import Callable
from random import Random

import pytest
from msgspec.structs import replace

from dkv.errors import ExitCode, FatalError
from dkv.ids import ClusterSeed
from dkv.kv.store import Meta
from dkv.kv.version import Version, id_at
from dkv.limits import ClusterLimits
from dkv.messages.entries import EntryKind, create_entry, genesis
from dkv_actors.storage import interfaces as ports
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState
from tests.support.stores import (
    DiskError,
    MemoryLogStore,
    MemoryStateStore,
    MemoryWatermarkStore,
    SimDisk,
)
from tests.support.stores.disk import LOG, STATE, WATERMARK

FIRST = genesis(ClusterSeed(b"", "", ("n1",)), ClusterLimits())
SECOND = create_entry(
    FIRST.checksum, index=2, term=1, kind=EntryKind.NOOP, cluster_time_ms=0, wall_ms=0, payload=b""
)
HARD = HardState(DIRECTORY_FORMAT, "n1", 7, False, FIRST.payload, FIRST.checksum)
SEEN = ports.Watermark(1, 0, FIRST.checksum, 0, 0)
VERSION = Version(id_at(1, 0), b"k", b"v", 1, 1, 0, "anna", 5, 6)


def made() -> SimDisk:
    disk = SimDisk()
    watermark_store = MemoryWatermarkStore(disk)
    watermark_store.write(SEEN)
    watermark_store.write(SEEN)
    MemoryLogStore(disk).create(HARD, (FIRST,))
    MemoryStateStore(disk, 7).commit(Meta(7), [], [])
    return disk


def turn(disk: SimDisk) -> None:
    """A turn of the log actor: an entry and a promise, then the watermark."""
    log_store = MemoryLogStore(disk)
    watermark_store = MemoryWatermarkStore(disk)
    assert watermark_store.read() == SEEN
    log_store.replace(0, (SECOND,))
    log_store.set_hard_state(HARD._replace(term=1))
    log_store.commit()
    watermark_store.write(SEEN._replace(current_term=1))


def found(disk: SimDisk) -> tuple[bool, int, ports.Watermark | None]:
    assert disk.hard_state is not None
    return 2 in disk.entries, disk.hard_state.term, MemoryWatermarkStore(disk).read()


def test_a_crash_during_a_turn_leaves_whole_commits_in_order() -> None:
    seen = set()
    torn = 0
    for seed in range(100):
        disk = made()
        disk.begin_turn(LOG)
        turn(disk)
        assert not disk.has_durable_entry(2, SECOND.checksum)
        assert (disk.term, disk.durable_votes()["watermark"]) == (0, (0, 0))
        disk.lose_unsynced(Random(seed))
        seen.add(found(disk))
        torn += None in disk.slots
    nothing = (False, 0, SEEN)
    log = (True, 1, SEEN)
    assert seen == {nothing, log, (True, 1, SEEN._replace(current_term=1))}
    assert torn


def test_the_writes_of_a_finished_turn_are_durable() -> None:
    for ended in (True, False):
        disk = made()
        if ended:
            disk.begin_turn(LOG)
        turn(disk)
        disk.end_turn(LOG)
        assert disk.has_durable_entry(2, SECOND.checksum)
        assert disk.has_durable_entry(1, FIRST.checksum)
        disk.lose_unsynced(Random(1))
        assert found(disk) == (True, 1, SEEN._replace(current_term=1))


def test_a_commit_of_the_state_survives_completely_or_not_at_all() -> None:
    seen = set()
    for seed in range(20):
        disk = made()
        ends: list[Callable[[], None]] = []
        table = MemoryStateStore(disk, 7, schedule_commit=ends.append)
        table.add(VERSION)
        table.commit(Meta(7, applied_index=5), [(3, b"session")], [])
        assert not table.poll_commit()
        table.add(replace(VERSION, id=id_at(2, 0)))
        disk.lose_unsynced(Random(seed))
        table = MemoryStateStore(disk, 7)
        seen.add((table.meta().applied_index, len(disk.versions), len(list(table.records()))))
    assert seen == {(0, 0, 0), (5, 1, 1)}


def test_a_commit_of_the_state_is_durable_when_it_has_ended() -> None:
    disk = made()
    ends: list[Callable[[], None]] = []
    table = MemoryStateStore(disk, 7, schedule_commit=ends.append)
    for revision in (1, 2):
        table.add(replace(VERSION, id=id_at(revision, 0)))
        table.commit(Meta(7, applied_index=revision), (), ())  # waits for the one before
    ends[0]()  # it has ended already
    assert not table.poll_commit()
    ends[1]()
    assert table.poll_commit()
    disk.lose_unsynced(Random(1))
    assert (MemoryStateStore(disk, 7).meta().applied_index, len(disk.versions)) == (2, 2)


def test_an_image_equals_the_disk_after_a_power_cut_and_can_be_restored() -> None:
    disk = made()
    MemoryLogStore(disk).replace(0, (SECOND,))
    image = disk.copy()
    assert (2 in image.entries, 2 in disk.entries) == (False, True)
    disk.lose_unsynced()
    turn(disk)
    disk.roll_back(image, (LOG, STATE))
    assert found(disk) == (False, 0, SEEN._replace(current_term=1))
    disk.roll_back(image)
    assert found(disk) == (False, 0, SEEN)
    turn(disk)
    assert found(image) == (False, 0, SEEN)
    disk.wipe((WATERMARK,))
    assert MemoryWatermarkStore(disk).read() is None
    disk.wipe()
    assert MemoryLogStore(disk).hard_state() is None


@pytest.mark.parametrize("part", [LOG, WATERMARK])
@pytest.mark.parametrize("done", [False, True])
def test_a_failed_sync_may_have_written_the_data(part: str, done: bool) -> None:
    disk = made()
    disk.fail_sync(part, done=done)
    with pytest.raises((DiskError, FatalError)):
        turn(disk)
    disk.lose_unsynced()
    entry, term, watermark = found(disk)
    assert entry == bool(term) == (part == WATERMARK or done)
    assert watermark == (SEEN._replace(current_term=1) if done and part == WATERMARK else SEEN)


def test_every_write_to_a_full_disk_fails_with_that_reason() -> None:
    disk = made()
    disk.full = True
    log_store = MemoryLogStore(disk)
    entries = [SECOND]
    for write in (
        lambda: log_store.replace(0, entries),
        lambda: log_store.set_hard_state(HARD),
        lambda: MemoryStateStore(disk, 7).add(VERSION),
    ):
        with pytest.raises(DiskError) as caught:
            write()
        fault = log_store.to_fatal_error(caught.value)
        assert (fault.exit_code, "the disk is full" in str(fault)) == (
            ExitCode.DISK_UNWRITABLE,
            True,
        )
    with pytest.raises(FatalError, match="the disk is full"):
        MemoryWatermarkStore(disk).write(SEEN)
    disk.full = False
    turn(disk)


def test_damage_stays_in_its_files() -> None:
    disk = made()
    image = disk.copy()
    disk.corrupt("hard", Random(1))
    disk.corrupt("meta", Random(1))
    rotten = disk.copy()
    disk.roll_back(image, (LOG,))
    assert MemoryLogStore(disk).hard_state() == HARD
    with pytest.raises(FatalError, match="meta"):
        MemoryStateStore(disk, 7)
    disk.roll_back(image)
    MemoryStateStore(disk, 7)
    disk.roll_back(rotten, (LOG,))
    with pytest.raises(FatalError, match="term and vote"):
        MemoryLogStore(disk).hard_state()
