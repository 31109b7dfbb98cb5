"""One contract for both log stores: SQLite's in a node, and the one in memory for the simulator."""

import shutil
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dkv.errors import ExitCode, FatalError
from dkv.ids import ClusterSeed
from dkv.kv.store import Meta
from dkv.limits import ClusterLimits
from dkv.messages.entries import (
    Entry,
    EntryKind,
    create_entry,
    entry_position,
    genesis,
    pack_bootstrapped,
)
from dkv.raft.configuration import pack_members
from dkv_actors.storage import interfaces, start_checks
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState, LogStore
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_actors.storage.sqlite import PAGE_BYTES
from tests.support.stores import MemoryLogStore, MemoryWatermarkStore, SimDisk

FIRST = genesis(ClusterSeed(b"", "", ("n1",)), ClusterLimits())
HARD = HardState(DIRECTORY_FORMAT, "n1", 7, False, FIRST.payload, FIRST.checksum)
Open = Callable[[], LogStore]


def log_of(*kinds: int) -> list[Entry]:
    entries = [FIRST]
    for index, kind in enumerate(kinds, 2):
        payload = {
            EntryKind.INITIAL_CONFIG: pack_members([("n1", 7)]),
            EntryKind.BOOTSTRAPPED: pack_bootstrapped(3),
        }.get(kind, b"payload")
        entries.append(
            create_entry(
                entries[-1].checksum,
                index=index,
                term=1,
                kind=kind,
                cluster_time_ms=5,
                wall_ms=6,
                payload=payload,
            )
        )
    return entries


LOG = log_of(
    EntryKind.INITIAL_CONFIG, EntryKind.BOOTSTRAPPED, EntryKind.COMMANDS, EntryKind.COMMANDS
)


@pytest.fixture(params=["memory", "sqlite"])
def crash(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Open]:
    """Opens the log store anew, as a power cut would leave it."""
    disk = SimDisk()
    opened: list[SqliteLogStore] = []

    def memory() -> LogStore:
        disk.lose_unsynced()
        return MemoryLogStore(disk)

    def sqlite() -> LogStore:
        for log_store in opened:
            log_store._db.close(orderly=False)  # without a COMMIT, as a killed process
        opened[:] = [SqliteLogStore(tmp_path / "log.db")]
        return opened[0]

    yield memory if request.param == "memory" else sqlite
    for log_store in opened:
        log_store._db.close(orderly=False)


@pytest.fixture
def log_store(crash: Open) -> LogStore:
    """A log store that holds LOG."""
    found = crash()
    found.create(HARD, LOG[:1])
    found.replace(0, LOG[1:])
    found.commit()
    return found


def rows(log_store: LogStore, first: int = 1, last: int = 99) -> list[Entry]:
    return list(log_store.entries(first, last))


def test_a_new_directory_has_no_hard_state(crash: Open) -> None:
    assert crash().hard_state() is None


def test_creation_is_durable_when_it_returns(crash: Open) -> None:
    crash().create(HARD, LOG[:1])
    again = crash()
    assert again.hard_state() == HARD
    assert rows(again) == LOG[:1]


def test_entries_come_back_as_they_were(log_store: LogStore) -> None:
    assert rows(log_store) == LOG
    assert rows(log_store, 2, 3) == LOG[1:3]
    assert rows(log_store, 9, 99) == []
    assert [type(e) for e in rows(log_store)] == [Entry] * len(LOG)


def test_only_committed_entries_survive_a_crash(log_store: LogStore, crash: Open) -> None:
    more = create_entry(
        LOG[-1].checksum,
        index=6,
        term=1,
        kind=EntryKind.NOOP,
        cluster_time_ms=0,
        wall_ms=0,
        payload=b"",
    )
    log_store.replace(0, (more,))
    log_store.set_hard_state(HARD._replace(term=9, voted_for=7))
    assert rows(log_store) == [*LOG, more]
    again = crash()
    assert rows(again) == LOG
    assert again.hard_state() == HARD


def test_a_truncation_drops_the_entries_that_follow_and_adds_new_ones(
    log_store: LogStore, crash: Open
) -> None:
    other = create_entry(
        LOG[2].checksum,
        index=4,
        term=2,
        kind=EntryKind.NOOP,
        cluster_time_ms=0,
        wall_ms=0,
        payload=b"other",
    )
    log_store.replace(4, (other,))
    log_store.commit()
    assert rows(log_store) == [*LOG[:3], other]
    assert rows(crash()) == [*LOG[:3], other]


def test_a_truncation_that_was_not_committed_has_not_happened(
    log_store: LogStore, crash: Open
) -> None:
    log_store.replace(2, ())
    assert rows(log_store) == LOG[:1]
    assert rows(crash()) == LOG


def test_hard_state_and_entries_are_committed_together(log_store: LogStore, crash: Open) -> None:
    hard = HARD._replace(term=3, voted_for=7, base=entry_position(LOG[2]), base_cluster_time_ms=5)
    log_store.trim(3)
    log_store.set_hard_state(hard)
    log_store.commit()
    again = crash()
    assert again.hard_state() == hard
    assert rows(again) == LOG[3:]


def test_a_commit_of_nothing_is_no_error(log_store: LogStore) -> None:
    log_store.commit()
    log_store.maybe_checkpoint(idle=True)
    assert rows(log_store) == LOG


def test_a_closed_log_store_is_found_again(log_store: LogStore, crash: Open) -> None:
    log_store.close()
    assert rows(crash()) == LOG


# -- the WAL's size ------------------------------------------------------------------------------
def test_commits_do_not_make_a_prepared_wal_longer(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    wal = tmp_path / "log.db-wal"
    for opening in range(2):
        log_store = SqliteLogStore(path)
        if not opening:
            log_store.create(HARD, LOG[:1])
        log_store.preallocate_wal(100 * PAGE_BYTES)
        assert path.stat().st_size < 10 * PAGE_BYTES  # what filled the WAL has no meaning
        size = wal.stat().st_size
        assert 100 * PAGE_BYTES <= size < 110 * PAGE_BYTES
        for entry in LOG[1 + 2 * opening : 3 + 2 * opening]:
            log_store.replace(0, (entry,))
            log_store.commit()
        assert wal.stat().st_size == size
        log_store.close()
    log_store = SqliteLogStore(path)
    assert rows(log_store) == LOG
    log_store.close()


def test_only_pages_with_entries_count_in_a_wal_that_a_killed_node_left(tmp_path: Path) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HARD, LOG[:1])
    log_store.preallocate_wal(100 * PAGE_BYTES)
    left = tmp_path / "left"
    left.mkdir()
    for name in ("log.db", "log.db-wal"):
        shutil.copy(tmp_path / name, left)
    log_store.close()
    again = SqliteLogStore(left / "log.db")
    assert again.pending_bytes >= 100 * PAGE_BYTES
    again.preallocate_wal(100 * PAGE_BYTES)
    assert (again.pending_bytes, again.preallocated_bytes) == (0, 100 * PAGE_BYTES)
    again.replace(0, LOG[1:2])
    again.commit()
    used = again.pending_bytes
    assert 0 < used < 10 * PAGE_BYTES
    assert again.preallocated_bytes == 100 * PAGE_BYTES - used
    again.close()


# -- damage (SQLite's own) -----------------------------------------------------------------------
@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "log.db"
    log_store = SqliteLogStore(path)
    log_store.create(HARD, LOG[:1])
    log_store.replace(0, LOG[1:])
    log_store.commit()
    log_store.close()
    return path


def damage(path: Path, statement: str) -> SqliteLogStore:
    """Change rows as flipped bits do: SQLite returns such rows as good."""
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
        "UPDATE entries SET payload = 'payload' WHERE idx = 4",  # of another type
        "UPDATE entries SET tick = 'x' WHERE idx = 4",
        "UPDATE entries SET chk = 0 WHERE idx = 4",
        "UPDATE entries SET chk = x'0000000000000000' WHERE idx = 5",
        "DELETE FROM entries WHERE idx = 3",
        "DELETE FROM entries WHERE idx >= 4",  # the watermark knows entry 5
    ],
)
def test_a_damaged_or_missing_row_is_a_storage_fault(file: Path, statement: str) -> None:
    watermark_store = MemoryWatermarkStore(SimDisk())
    watermark_store.write(interfaces.Watermark(*entry_position(LOG[4]), 0, 0))
    log_store = damage(file, statement)
    with pytest.raises(FatalError) as caught:
        start_checks.verify(log_store, watermark_store, Meta(7))
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    log_store.close()


def test_a_sound_log_is_accepted(file: Path) -> None:
    watermark_store = MemoryWatermarkStore(SimDisk())
    watermark_store.write(interfaces.Watermark(*entry_position(LOG[0]), 0, 0))
    log_store = damage(file, "UPDATE entries SET payload = payload")
    found = start_checks.verify(log_store, watermark_store, Meta(7))
    assert found.last == entry_position(LOG[4])
    assert found.start.config_history[-1].bootstrapped_index == 3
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
def test_a_damaged_hard_state_is_a_storage_fault(file: Path, statement: str) -> None:
    log_store = damage(file, statement)
    with pytest.raises(FatalError, match="must not vote"):
        log_store.hard_state()
    log_store.close()


@pytest.mark.parametrize(
    ("step", "code", "advice"),
    [(-1, ExitCode.WRONG_DIRECTORY, "dkv restore"), (2, ExitCode.NEWER_NEEDED, "install")],
)
def test_another_format_is_refused_with_advice(
    tmp_path: Path, step: int, code: ExitCode, advice: str
) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HARD._replace(format=DIRECTORY_FORMAT + step), LOG[:1])
    with pytest.raises(FatalError, match=advice) as caught:
        log_store.hard_state()
    assert caught.value.exit_code is code
    log_store.close()


def test_syncs_are_counted_per_transaction_that_took_place(tmp_path: Path) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HARD, [FIRST])
    before = log_store.sizes()
    log_store.commit()  # nothing to commit
    log_store.replace(0, LOG[1:])
    log_store.commit()
    after = log_store.sizes()
    log_store.close()
    assert after["syncs"] - before["syncs"] == 1
    assert after["sync_us"] > before["sync_us"]
