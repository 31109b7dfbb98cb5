"""The log store. Tests of its interface run against both SQLite and the simulator's fake.

`replace(index, entries)` truncates the log from `index`, unless that is 0, and then appends.
"""

import shutil
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dkv._errors import ExitCode, FatalError
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.kv.store import Meta
from dkv_actors.core.log_store import DIRECTORY_FORMAT, LogStore, Watermark
from dkv_actors.core.messages.entries import (
    Entry,
    EntryKind,
    create_entry,
    entry_position,
    pack_bootstrapped,
)
from dkv_actors.core.raft.configuration import pack_members
from dkv_actors.runtime.storage import start_checks
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.sqlite import PAGE_BYTES
from tests.support.actors.sample_log import GENESIS, HARD_STATE
from tests.support.stores import MemoryLogStore, MemoryWatermarkStore, SimDisk

Reopen = Callable[[], LogStore]


def build_log(*kinds: int) -> list[Entry]:
    entries = [GENESIS]
    for index, kind in enumerate(kinds, 2):
        payload = {
            EntryKind.INITIAL_CONFIG: pack_members([("n1", 7)]),
            EntryKind.BOOTSTRAPPED: pack_bootstrapped(CURRENT_RELEASE.level),
        }.get(kind, b"payload")
        entries.append(
            create_entry(
                entries[-1].checksum,
                index=index,
                term=1,
                kind=kind,
                cluster_time_ms=5,
                timestamp_ms=6,
                payload=payload,
            )
        )
    return entries


LOG = build_log(
    EntryKind.INITIAL_CONFIG, EntryKind.BOOTSTRAPPED, EntryKind.COMMANDS, EntryKind.COMMANDS
)


@pytest.fixture(params=["memory", "sqlite"])
def crash_and_reopen(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Reopen]:
    """A function that discards uncommitted changes, as a crash would, and opens the store."""
    disk = SimDisk()
    open_stores: list[SqliteLogStore] = []

    def memory() -> LogStore:
        disk.lose_unsynced()
        return MemoryLogStore(disk)

    def sqlite() -> LogStore:
        for log_store in open_stores:
            log_store._db.close(orderly=False)  # Skips COMMIT, like a killed process.
        open_stores[:] = [SqliteLogStore(tmp_path / "log.db")]
        return open_stores[0]

    yield memory if request.param == "memory" else sqlite
    for log_store in open_stores:
        log_store._db.close(orderly=False)


@pytest.fixture
def log_store(crash_and_reopen: Reopen) -> LogStore:
    """A log store that holds LOG."""
    store = crash_and_reopen()
    store.create(HARD_STATE, LOG[:1])
    store.replace(0, LOG[1:])
    store.commit()
    return store


def read_entries(log_store: LogStore, first: int = 1, last: int = 99) -> list[Entry]:
    return list(log_store.entries(first, last))


def test_a_new_directory_has_no_hard_state(crash_and_reopen: Reopen) -> None:
    assert crash_and_reopen().hard_state() is None


def test_creation_is_durable_when_it_returns(crash_and_reopen: Reopen) -> None:
    crash_and_reopen().create(HARD_STATE, LOG[:1])
    reopened = crash_and_reopen()
    assert reopened.hard_state() == HARD_STATE
    assert read_entries(reopened) == LOG[:1]


def test_entries_round_trip(log_store: LogStore) -> None:
    assert read_entries(log_store) == LOG
    assert read_entries(log_store, 2, 3) == LOG[1:3]
    assert read_entries(log_store, 9, 99) == []
    assert [type(e) for e in read_entries(log_store)] == [Entry] * len(LOG)


def test_only_committed_entries_survive_a_crash(
    log_store: LogStore, crash_and_reopen: Reopen
) -> None:
    new_entry = create_entry(
        LOG[-1].checksum,
        index=6,
        term=1,
        kind=EntryKind.NOOP,
        cluster_time_ms=0,
        timestamp_ms=0,
        payload=b"",
    )
    log_store.replace(0, (new_entry,))
    log_store.set_hard_state(HARD_STATE._replace(term=9, voted_for=7))
    assert read_entries(log_store) == [*LOG, new_entry]
    reopened = crash_and_reopen()
    assert read_entries(reopened) == LOG
    assert reopened.hard_state() == HARD_STATE


def test_a_truncation_drops_the_entries_that_follow_and_adds_new_ones(
    log_store: LogStore, crash_and_reopen: Reopen
) -> None:
    replacement = create_entry(
        LOG[2].checksum,
        index=4,
        term=2,
        kind=EntryKind.NOOP,
        cluster_time_ms=0,
        timestamp_ms=0,
        payload=b"other",
    )
    log_store.replace(4, (replacement,))
    log_store.commit()
    assert read_entries(log_store) == [*LOG[:3], replacement]
    assert read_entries(crash_and_reopen()) == [*LOG[:3], replacement]


def test_uncommitted_truncation_is_lost_in_crash(
    log_store: LogStore, crash_and_reopen: Reopen
) -> None:
    log_store.replace(2, ())
    assert read_entries(log_store) == LOG[:1]
    assert read_entries(crash_and_reopen()) == LOG


def test_hard_state_and_entries_are_committed_together(
    log_store: LogStore, crash_and_reopen: Reopen
) -> None:
    hard_state = HARD_STATE._replace(
        term=3, voted_for=7, base=entry_position(LOG[2]), base_cluster_time_ms=5
    )
    log_store.trim(3)
    log_store.set_hard_state(hard_state)
    log_store.commit()
    reopened = crash_and_reopen()
    assert reopened.hard_state() == hard_state
    assert read_entries(reopened) == LOG[3:]


def test_empty_commit_succeeds(log_store: LogStore) -> None:
    log_store.commit()
    log_store.maybe_checkpoint(idle=True)
    assert read_entries(log_store) == LOG


def test_entries_survive_clean_close(log_store: LogStore, crash_and_reopen: Reopen) -> None:
    log_store.close()
    assert read_entries(crash_and_reopen()) == LOG


def test_commits_do_not_grow_preallocated_wal(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    wal = tmp_path / "log.db-wal"
    for run in range(2):
        log_store = SqliteLogStore(path)
        if not run:
            log_store.create(HARD_STATE, LOG[:1])
        log_store.preallocate_wal(100 * PAGE_BYTES)
        # The padding that extends the WAL must not reach the database file.
        assert path.stat().st_size < 10 * PAGE_BYTES
        size = wal.stat().st_size
        assert 100 * PAGE_BYTES <= size < 110 * PAGE_BYTES
        for entry in LOG[1 + 2 * run : 3 + 2 * run]:
            log_store.replace(0, (entry,))
            log_store.commit()
        assert wal.stat().st_size == size
        log_store.close()
    log_store = SqliteLogStore(path)
    assert read_entries(log_store) == LOG
    log_store.close()


def test_wal_padding_stops_counting_as_pending_after_restart(tmp_path: Path) -> None:
    """Pending bytes are WAL contents that the next checkpoint copies to the database file."""
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HARD_STATE, LOG[:1])
    log_store.preallocate_wal(100 * PAGE_BYTES)
    crash_image = tmp_path / "crash-image"
    crash_image.mkdir()
    for name in ("log.db", "log.db-wal"):
        shutil.copy(tmp_path / name, crash_image)
    log_store.close()
    reopened = SqliteLogStore(crash_image / "log.db")
    assert reopened.pending_bytes >= 100 * PAGE_BYTES
    reopened.preallocate_wal(100 * PAGE_BYTES)
    assert (reopened.pending_bytes, reopened.preallocated_bytes) == (0, 100 * PAGE_BYTES)
    reopened.replace(0, LOG[1:2])
    reopened.commit()
    used_bytes = reopened.pending_bytes
    assert 0 < used_bytes < 10 * PAGE_BYTES
    assert reopened.preallocated_bytes == 100 * PAGE_BYTES - used_bytes
    reopened.close()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "log.db"
    log_store = SqliteLogStore(path)
    log_store.create(HARD_STATE, LOG[:1])
    log_store.replace(0, LOG[1:])
    log_store.commit()
    log_store.close()
    return path


def corrupt(path: Path, statement: str) -> SqliteLogStore:
    """Modify rows in a way that SQLite cannot detect, as a flipped bit would."""
    connection = sqlite3.connect(path)
    connection.execute(statement)
    connection.commit()
    connection.close()
    return SqliteLogStore(path)


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE entries SET payload = x'70' WHERE idx = 3",
        "UPDATE entries SET payload = x'70' WHERE idx = 5",
        "UPDATE entries SET term = 2 WHERE idx = 4",
        "UPDATE entries SET payload = 'payload' WHERE idx = 4",  # Text instead of a blob.
        "UPDATE entries SET cluster_time_ms = 'x' WHERE idx = 4",
        "UPDATE entries SET checksum = 0 WHERE idx = 4",
        "UPDATE entries SET checksum = x'0000000000000000' WHERE idx = 5",
        "DELETE FROM entries WHERE idx = 3",
        "DELETE FROM entries WHERE idx >= 4",  # The watermark file proves that entry 5 existed.
    ],
)
def test_corrupt_or_missing_row_is_a_storage_fault(file: Path, statement: str) -> None:
    watermark_store = MemoryWatermarkStore(SimDisk())
    watermark_store.write(Watermark(*entry_position(LOG[4]), 0, 0))
    log_store = corrupt(file, statement)
    with pytest.raises(FatalError) as caught:
        # `Meta(7)` describes an empty state machine in the data directory with id 7.
        start_checks.verify(log_store, watermark_store, Meta(7))
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    log_store.close()


def test_intact_log_is_accepted(file: Path) -> None:
    watermark_store = MemoryWatermarkStore(SimDisk())
    watermark_store.write(Watermark(*entry_position(LOG[0]), 0, 0))
    log_store = corrupt(file, "UPDATE entries SET payload = payload")
    recovered = start_checks.verify(log_store, watermark_store, Meta(7))
    assert recovered.last == entry_position(LOG[4])
    # The recovered membership records the index of the BOOTSTRAPPED entry.
    assert recovered.start.config_history[-1].bootstrapped_index == 3
    log_store.close()


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE hard SET chk = x'00'",
        "DELETE FROM hard",
        "UPDATE hard SET state = x'90'",
        "UPDATE hard SET state = 7",
    ],
)
def test_corrupt_hard_state_is_a_storage_fault(file: Path, statement: str) -> None:
    log_store = corrupt(file, statement)
    with pytest.raises(FatalError, match=r"hard state .* is corrupt or missing"):
        log_store.hard_state()
    log_store.close()


@pytest.mark.parametrize(
    ("format_delta", "code", "advice"),
    [(-1, ExitCode.WRONG_DIRECTORY, "cannot read"), (1, ExitCode.UPGRADE_REQUIRED, "install")],
)
def test_another_format_is_refused_with_advice(
    tmp_path: Path, format_delta: int, code: ExitCode, advice: str
) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HARD_STATE._replace(format=DIRECTORY_FORMAT + format_delta), LOG[:1])
    with pytest.raises(FatalError, match=advice) as caught:
        log_store.hard_state()
    assert caught.value.exit_code is code
    log_store.close()


def test_empty_commits_are_not_counted_as_syncs(tmp_path: Path) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HARD_STATE, [GENESIS])
    before = log_store.stats()
    log_store.commit()  # There is nothing to commit yet.
    log_store.replace(0, LOG[1:])
    log_store.commit()
    after = log_store.stats()
    log_store.close()
    assert after.syncs - before.syncs == 1
    assert after.sync_us > before.sync_us
