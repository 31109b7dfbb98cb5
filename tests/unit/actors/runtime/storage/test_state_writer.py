"""How the thread that writes state.db reports completions and errors to the state machine."""

import os
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue

import pytest

from dkv._errors import ExitCode, FatalError
from dkv_actors.core.kv.store import Meta, RecordId, RecordKind
from dkv_actors.core.kv.version import Version, id_at
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.runtime.storage.sqlite import PAGE_BYTES
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from dkv_actors.runtime.storage.state_writer import LOW_DISK_WAL_PAGES, STATE_CHECKPOINT_PAGES

# The disk id, applied index and revision.
META = Meta(7, 1, revision=1)


def make_version(revision: int, value: bytes = b"v") -> Version:
    """Return the version of the key "k" that was written at this revision."""
    # `id_at(revision, sub_revision)` is a version's id. The last field is the previous version's.
    return Version(
        id_at(revision, 0), b"k", value, 1, revision, 0, "anna", 5, 6, id_at(revision - 1, 0)
    )


@pytest.fixture
def wakeups() -> SimpleQueue[None]:
    return SimpleQueue()


@pytest.fixture
def store(tmp_path: Path, wakeups: SimpleQueue[None]) -> SqliteStateStore:
    directory = DataDirectory(tmp_path, wake=lambda: wakeups.put(None))
    return directory.state_store(7)


def test_the_state_machine_is_woken_after_each_commit(
    store: SqliteStateStore, wakeups: SimpleQueue[None]
) -> None:
    for revision in (1, 2):
        store.add(make_version(revision))
        store.commit(META, (), ())
        wakeups.get(timeout=20)
        assert store.poll_commit()
    assert wakeups.empty()
    store.close()


def _fill_disk(store: SqliteStateStore, _directory: Path) -> None:
    store._db.execute("PRAGMA max_page_count=1")  # SQLite now reports a full disk.


def _delete_wal(_store: SqliteStateStore, directory: Path) -> None:
    (directory / "state.db-wal").unlink()


def _truncate_wal(_store: SqliteStateStore, directory: Path) -> None:
    os.truncate(directory / "state.db-wal", 0)


@pytest.mark.parametrize(
    ("inject_fault", "exit_code"),
    [
        (_fill_disk, ExitCode.DISK_UNWRITABLE),
        (_delete_wal, ExitCode.FILES_CHANGED),
        (_truncate_wal, ExitCode.FILES_CHANGED),
    ],
)
def test_writer_error_wakes_state_machine_and_is_reraised(
    store: SqliteStateStore,
    wakeups: SimpleQueue[None],
    tmp_path: Path,
    inject_fault: Callable[[SqliteStateStore, Path], None],
    exit_code: ExitCode,
) -> None:
    store.commit(META, (), ())
    wakeups.get(timeout=20)
    inject_fault(store, tmp_path)
    store.add(make_version(1, bytes(100_000)))
    store.commit(META, (), ())
    wakeups.get(timeout=20)
    for wait in (False, True, True):  # Every poll must raise the error again instead of hanging.
        with pytest.raises((FatalError, store.errors)) as caught:
            store.poll_commit(wait=wait)
        error = caught.value
        fatal_error = error if isinstance(error, FatalError) else store.to_fatal_error(error)
        assert fatal_error.exit_code is exit_code
    store.close()


def test_unexpected_exception_propagates_unchanged(store: SqliteStateStore) -> None:
    store.commit(META, [(RecordId(RecordKind.SESSION, 1), None)], ())
    with pytest.raises(TypeError):
        store.poll_commit(wait=True)
    store.close()


def test_commit_is_reported_after_its_checkpoint(
    store: SqliteStateStore, wakeups: SimpleQueue[None]
) -> None:
    store._writer.dirty_pages = STATE_CHECKPOINT_PAGES
    store.commit(META, (), ())
    wakeups.get(timeout=20)
    assert store._writer.dirty_pages < STATE_CHECKPOINT_PAGES
    store.close()


def test_unwritten_versions_count_as_pending_bytes(store: SqliteStateStore) -> None:
    """Pending bytes are the disk space that the store is about to need."""
    before = store.pending_bytes
    store.add(make_version(1, bytes(100_000)))
    # The value needs space twice: in the WAL and in the database file.
    assert store.pending_bytes - before >= 200_000
    store.commit(META, (), ())
    assert store.poll_commit(wait=True)
    assert 100_000 <= store.pending_bytes < 200_000  # Only the checkpoint remains.
    store.close()


def commit_within_pending_bytes(store: SqliteStateStore) -> int:
    """Commit into an empty WAL, check the files' growth against its estimate, and return that."""
    store._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    store._writer.dirty_pages = store._db.checkpoint()
    size = store.sizes().total_bytes
    estimate = store.pending_bytes
    store.commit(META, (), ())
    store.poll_commit(wait=True)
    store._db.checkpoint()
    assert store.sizes().total_bytes - size <= estimate
    return estimate


@pytest.mark.ci
@pytest.mark.parametrize("size", [0, PAGE_BYTES // 8, PAGE_BYTES // 2, PAGE_BYTES * 3 // 2])
def test_pending_bytes_cover_inserts_and_purges(store: SqliteStateStore, size: int) -> None:
    for revision in range(1, 400):
        store.add(make_version(revision, bytes(size)))
    commit_within_pending_bytes(store)
    for stride in (7, 2, 9, 1):
        store.drop([version.id for version in store.scan(0, 2**40)][::stride])
        commit_within_pending_bytes(store)
    store.close()


def test_scattered_purge_on_a_low_disk_takes_small_commits(
    store: SqliteStateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    for revision in range(1, 800):
        store.add(make_version(revision, bytes(PAGE_BYTES // 4)))
    commit_within_pending_bytes(store)
    monkeypatch.setattr(store._writer, "is_disk_low", lambda: True)
    ids = [version.id for version in store.scan(0, 2**40)][::4]
    while ids:
        while ids and not store.must_commit_early():
            count, _id_sum = store.drop(ids)
            del ids[:count]
        assert commit_within_pending_bytes(store) < 3 * LOW_DISK_WAL_PAGES * PAGE_BYTES
    store.close()
