"""The simulated disk: crashes, disk images and I/O errors.

A turn's writes are only certain to be durable when it is over.
"""

from collections.abc import Callable
from random import Random

import pytest
from msgspec.structs import replace

from dkv._errors import ExitCode, FatalError
from dkv._ids import ClusterSeed
from dkv_actors.core.kv.store import Meta, RecordId, RecordKind
from dkv_actors.core.kv.version import Version, id_at
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState, Watermark
from dkv_actors.core.messages.entries import EntryKind, create_entry, genesis
from tests.support.stores import (
    DiskError,
    MemoryLogStore,
    MemoryStateStore,
    MemoryWatermarkStore,
    SimDisk,
)
from tests.support.stores.disk import LOG, STATE, WATERMARK

# The first entry of the log, derived from the cluster's bootstrap settings.
GENESIS = genesis(ClusterSeed(b"", "", ("n1",)))
SECOND_ENTRY = create_entry(
    GENESIS.checksum,
    index=2,
    term=1,
    kind=EntryKind.NOOP,
    cluster_time_ms=0,
    timestamp_ms=0,
    payload=b"",
)
# Throughout this file, 7 is the disk id.
HARD_STATE = HardState(DIRECTORY_FORMAT, "n1", 7, False, GENESIS.payload, GENESIS.checksum)
INITIAL_WATERMARK = Watermark(1, 0, GENESIS.checksum, 0, 0)
# A version of the key "k", written at revision 1 and sub-revision 0.
VERSION = Version(id_at(1, 0), b"k", b"v", 1, 1, 0, "anna", 5, 6)


def create_disk() -> SimDisk:
    disk = SimDisk()
    watermark_store = MemoryWatermarkStore(disk)
    # Writes alternate between the two slots of the file. Fill both.
    watermark_store.write(INITIAL_WATERMARK)
    watermark_store.write(INITIAL_WATERMARK)
    MemoryLogStore(disk).create(HARD_STATE, (GENESIS,))
    MemoryStateStore(disk, 7).commit(Meta(7), [], [])
    return disk


def persist_entry(disk: SimDisk) -> None:
    """Write as the log actor does: an entry and a new term, and then the watermark."""
    log_store = MemoryLogStore(disk)
    watermark_store = MemoryWatermarkStore(disk)
    assert watermark_store.read() == INITIAL_WATERMARK
    # The first argument is the index to truncate from, or 0 to only append.
    log_store.replace(0, (SECOND_ENTRY,))
    log_store.set_hard_state(HARD_STATE._replace(term=1))
    log_store.commit()
    watermark_store.write(INITIAL_WATERMARK._replace(current_term=1))


def read_log_state(disk: SimDisk) -> tuple[bool, int, Watermark | None]:
    """Return whether the second entry exists, the current term, and the watermark."""
    assert disk.hard_state is not None
    return 2 in disk.entries, disk.hard_state.term, MemoryWatermarkStore(disk).read()


def test_crash_during_turn_keeps_commits_atomic_and_ordered() -> None:
    outcomes = set()
    torn_writes = 0
    for seed in range(100):
        disk = create_disk()
        disk.begin_turn(LOG)
        persist_entry(disk)
        assert not disk.has_durable_entry(2, SECOND_ENTRY.checksum)
        assert (disk.term, disk.durable_votes()["watermark"]) == (0, (0, 0))
        disk.lose_unsynced(Random(seed))
        outcomes.add(read_log_state(disk))
        # The watermark file has two slots, and a torn slot is None.
        torn_writes += None in disk.slots
    nothing_written = (False, 0, INITIAL_WATERMARK)
    log_written = (True, 1, INITIAL_WATERMARK)
    assert outcomes == {
        nothing_written,
        log_written,
        (True, 1, INITIAL_WATERMARK._replace(current_term=1)),
    }
    assert torn_writes


def test_copy_is_never_ahead_of_what_a_later_crash_leaves() -> None:
    disk = create_disk()
    disk.begin_turn(LOG)
    persist_entry(disk)
    assert read_log_state(disk.copy()) == (False, 0, INITIAL_WATERMARK)
    disk.end_turn(LOG)
    assert read_log_state(disk.copy()) == (True, 1, INITIAL_WATERMARK._replace(current_term=1))


def test_the_writes_of_a_finished_turn_are_durable() -> None:
    for explicit_turn in (True, False):
        disk = create_disk()
        if explicit_turn:
            disk.begin_turn(LOG)
        persist_entry(disk)
        disk.end_turn(LOG)
        assert disk.has_durable_entry(2, SECOND_ENTRY.checksum)
        assert disk.has_durable_entry(1, GENESIS.checksum)
        disk.lose_unsynced(Random(1))
        assert read_log_state(disk) == (True, 1, INITIAL_WATERMARK._replace(current_term=1))


def test_state_commit_is_atomic() -> None:
    outcomes = set()
    for seed in range(20):
        disk = create_disk()
        completions: list[Callable[[], None]] = []
        state_store = MemoryStateStore(disk, 7, schedule_commit=completions.append)
        state_store.add(VERSION)
        state_store.commit(
            Meta(7, applied_index=5), [(RecordId(RecordKind.SESSION, 3), b"session")], []
        )
        # Commits run in the background. `poll_commit` returns whether the last one has finished.
        assert not state_store.poll_commit()
        state_store.add(replace(VERSION, id=id_at(2, 0)))
        disk.lose_unsynced(Random(seed))
        state_store = MemoryStateStore(disk, 7)
        outcomes.add(
            (state_store.meta().applied_index, len(disk.versions), len(list(state_store.records())))
        )
    assert outcomes == {(0, 0, 0), (5, 1, 1)}


def test_completed_state_commit_is_durable() -> None:
    disk = create_disk()
    completions: list[Callable[[], None]] = []
    state_store = MemoryStateStore(disk, 7, schedule_commit=completions.append)
    for revision in (1, 2):
        state_store.add(replace(VERSION, id=id_at(revision, 0)))
        # The second commit waits for the first commit.
        state_store.commit(Meta(7, applied_index=revision), (), ())
    completions[0]()  # The first commit is already complete, so this has no effect.
    assert not state_store.poll_commit()
    completions[1]()
    assert state_store.poll_commit()
    disk.lose_unsynced(Random(1))
    assert (MemoryStateStore(disk, 7).meta().applied_index, len(disk.versions)) == (2, 2)


def test_an_image_equals_the_disk_after_a_power_cut_and_can_be_restored() -> None:
    disk = create_disk()
    MemoryLogStore(disk).replace(0, (SECOND_ENTRY,))
    image = disk.copy()
    assert (2 in image.entries, 2 in disk.entries) == (False, True)
    disk.lose_unsynced()
    persist_entry(disk)
    disk.roll_back(image, (LOG, STATE))
    assert read_log_state(disk) == (False, 0, INITIAL_WATERMARK._replace(current_term=1))
    disk.roll_back(image)
    assert read_log_state(disk) == (False, 0, INITIAL_WATERMARK)
    persist_entry(disk)
    assert read_log_state(image) == (False, 0, INITIAL_WATERMARK)
    disk.wipe((WATERMARK,))
    assert MemoryWatermarkStore(disk).read() is None
    disk.wipe()
    assert MemoryLogStore(disk).hard_state() is None


@pytest.mark.parametrize("part", [LOG, WATERMARK])
@pytest.mark.parametrize("is_written", [False, True])
def test_a_failed_sync_may_have_written_the_data(part: str, is_written: bool) -> None:
    disk = create_disk()
    disk.fail_sync(part, done=is_written)
    with pytest.raises((DiskError, FatalError)):
        persist_entry(disk)
    disk.lose_unsynced()
    has_entry, term, watermark = read_log_state(disk)
    assert has_entry == bool(term) == (part == WATERMARK or is_written)
    assert watermark == (
        INITIAL_WATERMARK._replace(current_term=1)
        if is_written and part == WATERMARK
        else INITIAL_WATERMARK
    )


def test_every_write_to_a_full_disk_fails_with_that_reason() -> None:
    disk = create_disk()
    disk.full = True
    log_store = MemoryLogStore(disk)
    entries = [SECOND_ENTRY]
    for write in (
        lambda: log_store.replace(0, entries),
        lambda: log_store.set_hard_state(HARD_STATE),
        lambda: MemoryStateStore(disk, 7).add(VERSION),
    ):
        with pytest.raises(DiskError) as caught:
            write()
        error = log_store.to_fatal_error(caught.value)
        assert (error.exit_code, "free up disk space" in str(error)) == (
            ExitCode.DISK_UNWRITABLE,
            True,
        )
    with pytest.raises(FatalError, match="free up disk space"):
        MemoryWatermarkStore(disk).write(INITIAL_WATERMARK)
    disk.full = False
    persist_entry(disk)


def test_corruption_is_tracked_per_file() -> None:
    disk = create_disk()
    image = disk.copy()
    # Corrupt Raft's hard state in log.db, and the metadata in state.db.
    disk.corrupt("hard", Random(1))
    disk.corrupt("meta", Random(1))
    corrupt_image = disk.copy()
    disk.roll_back(image, (LOG,))
    assert MemoryLogStore(disk).hard_state() == HARD_STATE
    with pytest.raises(FatalError, match="meta"):
        MemoryStateStore(disk, 7)
    disk.roll_back(image)
    MemoryStateStore(disk, 7)
    disk.roll_back(corrupt_image, (LOG,))
    with pytest.raises(FatalError, match="term and vote"):
        MemoryLogStore(disk).hard_state()
