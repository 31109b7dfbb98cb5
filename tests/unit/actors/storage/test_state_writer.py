"""The thread that writes state.db: what it tells, and how its errors reach the state machine."""

import os
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue

import pytest

from dkv.errors import ExitCode, FatalError
from dkv.kv.store import Meta
from dkv.kv.version import Version
from dkv_actors.storage.data_dir import DataDirectory
from dkv_actors.storage.state_db import SqliteStateStore
from dkv_actors.storage.state_writer import STATE_CHECKPOINT_PAGES

META = Meta(7, 1, revision=1)


def version(revision: int, value: bytes = b"v") -> Version:
    return Version(
        revision * 4096, b"k", value, 1, revision, 0, "anna", 5, 6, (revision - 1) * 4096
    )


@pytest.fixture
def woken() -> SimpleQueue[None]:
    return SimpleQueue()


@pytest.fixture
def table(tmp_path: Path, woken: SimpleQueue[None]) -> SqliteStateStore:
    directory = DataDirectory(tmp_path, wake=lambda: woken.put(None))
    return directory.state_store(7)


def test_the_state_machine_is_woken_after_each_commit(
    table: SqliteStateStore, woken: SimpleQueue[None]
) -> None:
    for revision in (1, 2):
        table.add(version(revision))
        table.commit(META, (), ())
        woken.get(timeout=20)
        assert table.poll_commit()
    assert woken.empty()
    table.close()


def _fill_disk(table: SqliteStateStore, _directory: Path) -> None:
    table._db.execute("PRAGMA max_page_count=1")  # as if the disk had no room for further pages


def _delete_wal(_table: SqliteStateStore, directory: Path) -> None:
    (directory / "state.db-wal").unlink()


def _cut_wal(_table: SqliteStateStore, directory: Path) -> None:
    os.truncate(directory / "state.db-wal", 0)


@pytest.mark.parametrize(
    ("spoil", "ending"),
    [
        (_fill_disk, ExitCode.DISK_UNWRITABLE),
        (_delete_wal, ExitCode.FILES_CHANGED),
        (_cut_wal, ExitCode.FILES_CHANGED),
    ],
)
def test_an_error_of_the_thread_wakes_the_state_machine_and_is_raised_there(
    table: SqliteStateStore,
    woken: SimpleQueue[None],
    tmp_path: Path,
    spoil: Callable[[SqliteStateStore, Path], None],
    ending: ExitCode,
) -> None:
    table.commit(META, (), ())
    woken.get(timeout=20)
    spoil(table, tmp_path)
    table.add(version(1, bytes(100_000)))
    table.commit(META, (), ())
    woken.get(timeout=20)
    for wait in (False, True, True):  # it is not forgotten, and nothing waits for ever
        with pytest.raises((FatalError, table.errors)) as caught:
            table.poll_commit(wait=wait)
        error = caught.value
        fault = error if isinstance(error, FatalError) else table.to_fatal_error(error)
        assert fault.exit_code is ending
    table.close()


def test_a_mistake_in_the_thread_is_raised_as_it_is(table: SqliteStateStore) -> None:
    table.commit(META, [(1, None)], ())  # type: ignore[list-item]
    with pytest.raises(TypeError):
        table.poll_commit(wait=True)
    table.close()


def test_a_commit_is_told_after_its_checkpoint(
    table: SqliteStateStore, woken: SimpleQueue[None]
) -> None:
    table._writer.dirty_pages = STATE_CHECKPOINT_PAGES
    table.commit(META, (), ())
    woken.get(timeout=20)
    assert table._writer.dirty_pages < STATE_CHECKPOINT_PAGES
    table.close()


def test_bytes_that_are_not_written_yet_count_as_used(table: SqliteStateStore) -> None:
    before = table.pending_bytes
    table.add(version(1, bytes(100_000)))
    assert table.pending_bytes - before >= 200_000  # in the WAL, and in the file
    table.commit(META, (), ())
    assert table.poll_commit(wait=True)
    assert 200_000 <= table.pending_bytes - before < 250_000
    table.close()
