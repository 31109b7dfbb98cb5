"""The SQLite wrapper of both stores: pragmas, locking, checkpoints and error handling.

A `shared` database has a second, read-only connection for another thread. `close(orderly=False)`
simulates a crash.
"""

import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from dkv._errors import ExitCode, FatalError
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.sqlite import Database
from dkv_actors.runtime.storage.state_db import SqliteStateStore

PRAGMAS = {
    "journal_mode": "wal",
    "synchronous": 2,  # FULL
    "auto_vacuum": 2,  # INCREMENTAL
    "page_size": 4096,
    "cell_size_check": 1,
    "wal_autocheckpoint": 0,
}


@pytest.mark.parametrize("reopened", [False, True], ids=["new", "reopened"])
@pytest.mark.parametrize("file_name", ["log.db", "state.db"])
def test_pragmas_are_set_on_new_and_reopened_files(
    tmp_path: Path, file_name: str, reopened: bool
) -> None:
    for _ in range(1 + reopened):
        store: SqliteLogStore | SqliteStateStore
        if file_name == "log.db":
            store = SqliteLogStore(tmp_path / file_name)
            if store.hard_state() is None:
                store.create(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b""), ())
        else:
            store = SqliteStateStore(tmp_path / file_name, 7)
        pragmas = {name: store._db.execute(f"PRAGMA {name}").fetchone()[0] for name in PRAGMAS}
        store.close()
        assert pragmas == PRAGMAS


both_threading_modes = pytest.mark.parametrize(
    "shared", [False, True], ids=["one thread", "shared"]
)


def test_file_with_incompatible_pragmas_is_fatal(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    other = sqlite3.connect(path)
    other.execute("PRAGMA auto_vacuum=NONE")
    other.execute("CREATE TABLE t (x)")
    other.close()
    with pytest.raises(FatalError, match="auto_vacuum"):
        Database(path, 1_024)


_OPEN_SCRIPT = (
    "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('SELECT * FROM t')"
)


def _open_in_subprocess(path: Path) -> str:
    """Return the error that another process gets when it opens the file, or "".

    Within this process, SQLite would refuse access even without a file lock.
    """
    result = subprocess.run(
        [sys.executable, "-c", _OPEN_SCRIPT, path], capture_output=True, text=True
    )
    return result.stderr.strip().rpartition(": ")[2]


@pytest.mark.ci
@both_threading_modes
def test_file_stays_locked_through_all_operations(tmp_path: Path, shared: bool) -> None:
    path = tmp_path / "log.db"
    for run in range(2):
        database = Database(path, 1_024, shared=shared)
        if not run:
            database.execute("CREATE TABLE t (x)")
        actions: tuple[Callable[[], object], ...] = (
            lambda: None,
            lambda: database.execute("INSERT INTO t VALUES (zeroblob(400000))"),  # noqa: B023
            database.checkpoint,
            lambda: database.execute("DELETE FROM t"),  # noqa: B023
            lambda: database.vacuum(20),  # noqa: B023
            database.checkpoint,
        )
        for action in actions:
            action()
            assert _open_in_subprocess(path) == "database is locked"
        assert not (tmp_path / "log.db-shm").exists()
        database.close()
        assert _open_in_subprocess(path) == ""


@pytest.mark.ci
@both_threading_modes
def test_file_open_in_another_process_is_refused(tmp_path: Path, shared: bool) -> None:
    """A hard-linked copy of the database is not protected by the directory's lock file."""
    path = tmp_path / "log.db"
    database = Database(path, 1_024, shared=shared)
    database.execute("CREATE TABLE t (x)")
    (tmp_path / "copy").mkdir()
    for name in ("log.db", "log.db-wal"):
        (tmp_path / "copy" / name).hardlink_to(tmp_path / name)
    code = "import sys; from pathlib import Path; "
    code += "from dkv_actors.runtime.storage.sqlite import Database; "
    code += f"Database(Path(sys.argv[1]), 1_024, shared={shared})"
    command = [sys.executable, "-c", code, tmp_path / "copy" / "log.db"]
    stderr = subprocess.run(command, capture_output=True, text=True).stderr
    assert "locked by another process" in stderr
    assert _open_in_subprocess(path) == "database is locked"
    database.close()


def test_a_second_connection_reads_what_is_committed_and_cannot_write(tmp_path: Path) -> None:
    directory = tmp_path / "100%?#"  # These characters must be escaped in SQLite's URI.
    directory.mkdir()
    database = Database(directory / "state.db", 1_024, shared=True)
    count = "SELECT count(*) FROM t"
    database.execute("CREATE TABLE t (x)")
    database.execute("BEGIN IMMEDIATE")
    database.execute("INSERT INTO t VALUES (1)")
    assert database.reader.execute(count).fetchone() == (0,)
    database.execute("COMMIT")
    assert database.reader.execute(count).fetchone() == (1,)
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        database.reader.execute("DELETE FROM t")
    database.close()
    assert [path.name for path in directory.iterdir()] == ["state.db"]


def test_checkpoint_defers_pages_that_a_reader_needs(
    tmp_path: Path,
) -> None:
    database = Database(tmp_path / "state.db", 1_024, shared=True)
    database.execute("CREATE TABLE t (x)")
    database.execute("INSERT INTO t VALUES (1)")
    # `checkpoint` returns 0 only if it has copied the whole WAL.
    assert database.checkpoint() == 0
    database.execute("INSERT INTO t VALUES (2)")
    database.reader.execute("BEGIN")
    assert database.reader.execute("SELECT sum(x) FROM t").fetchone() == (3,)
    database.execute("INSERT INTO t VALUES (4)")
    assert database.checkpoint() > 0
    database.reader.execute("COMMIT")
    assert database.checkpoint() == 0
    database.close()


@pytest.mark.parametrize("name", ["log.db", "log.db-wal"])
@pytest.mark.parametrize("length", [0, 5_000])
def test_truncated_file_is_detected_before_commit(tmp_path: Path, name: str, length: int) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b""), ())
    log_store._db.checkpoint()
    os.truncate(tmp_path / name, length)
    log_store.set_hard_state(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b"", term=2))
    with pytest.raises(FatalError, match=f"{name} was truncated") as caught:
        log_store.commit()
    assert caught.value.exit_code is ExitCode.FILES_CHANGED
    log_store._db.close(orderly=False)


def test_the_content_of_a_deleted_wal_is_saved_in_its_database(tmp_path: Path) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b""), ())
    (tmp_path / "log.db-wal").unlink()
    log_store.set_hard_state(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b"", term=2))
    with pytest.raises(FatalError, match=r"log\.db-wal was deleted"):
        log_store.commit()
    # Copy the file as it would be if the process died now.
    (tmp_path / "crash-image").write_bytes((tmp_path / "log.db").read_bytes())
    log_store._db.close(orderly=False)
    reopened = SqliteLogStore(tmp_path / "crash-image")
    hard_state = reopened.hard_state()
    reopened.close()
    assert hard_state is not None
    assert hard_state.term == 2


def test_empty_commit_detects_missing_file(tmp_path: Path) -> None:
    """Even an empty commit lets the node acknowledge earlier entries, so they must still exist."""
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b""), ())
    assert log_store.commit() == 0
    (tmp_path / "log.db").rename(tmp_path / "moved")
    with pytest.raises(FatalError, match=r"log\.db was deleted, renamed or replaced"):
        log_store.commit()
    log_store._db.close(orderly=False)


def test_wal_without_database_is_preserved(tmp_path: Path) -> None:
    """By default, SQLite would delete such a WAL."""
    database = Database(tmp_path / "log.db", 1_024)
    database.execute("CREATE TABLE t (x)")
    content = (tmp_path / "log.db-wal").read_bytes()
    database.close(orderly=False)
    (tmp_path / "log.db").unlink()
    (tmp_path / "log.db-wal").write_bytes(content)
    with pytest.raises(FatalError, match="If the file was moved, put it back") as caught:
        Database(tmp_path / "log.db", 1_024)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    assert [p.name for p in tmp_path.iterdir()] == ["log.db-wal"]


def test_clean_close_removes_wal(tmp_path: Path) -> None:
    database = Database(tmp_path / "log.db", 1_024)
    database.execute("CREATE TABLE t (x)")
    database.close()
    assert [p.name for p in tmp_path.iterdir()] == ["log.db"]


def test_a_checkpoint_inside_a_transaction_fails_an_assertion(tmp_path: Path) -> None:
    database = Database(tmp_path / "log.db", 1_024)
    database.execute("CREATE TABLE t (x)")
    database.execute("BEGIN IMMEDIATE")
    for action in (database.checkpoint, lambda: database.vacuum(1)):
        with pytest.raises(AssertionError):
            action()
    database.execute("ROLLBACK")
    database.close()


def test_checkpoint_copies_wal_and_vacuum_releases_pages(tmp_path: Path) -> None:
    database = Database(tmp_path / "log.db", 1_024)
    database.execute("CREATE TABLE t (x)")
    database.execute("INSERT INTO t VALUES (zeroblob(400000))")
    database.execute("DELETE FROM t")
    assert database.free_pages() > 50
    database.vacuum(20)
    free_pages = database.free_pages()
    database.checkpoint()
    assert 0 < free_pages <= 80
    assert database.path.stat().st_size > 4_096
    database.close()


def test_non_database_file_is_a_storage_fault(tmp_path: Path) -> None:
    (tmp_path / "log.db").write_bytes(b"not a database at all" * 1_000)
    with pytest.raises(FatalError) as caught:
        Database(tmp_path / "log.db", 1_024)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


def test_schema_with_invalid_utf8_is_a_storage_fault(tmp_path: Path) -> None:
    """sqlite3 cannot decode SQLite's error message here, and raises UnicodeDecodeError."""
    path = tmp_path / "log.db"
    database = Database(path, 1_024)
    database.execute("CREATE TABLE entries (x)")
    database.close()
    raw = path.read_bytes().replace(b"tableentries", b"tableentri\xc1s")
    path.write_bytes(raw.replace(b"(x)", b"((("))
    with pytest.raises(FatalError, match="schema is corrupt") as caught:
        Database(path, 1_024)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


@pytest.mark.parametrize("version", [b"\0\0", b"\1\1", b"\0\2", b"\2\3"])
def test_corrupt_header_is_a_storage_fault_and_left_unchanged(
    tmp_path: Path, version: bytes
) -> None:
    """The error must not be mistaken for a read-only disk, nor be hidden by a checkpoint."""
    path = tmp_path / "log.db"
    database = Database(path, 1_024)
    database.execute("CREATE TABLE t (x)")
    database.checkpoint()
    database.execute("INSERT INTO t VALUES (1)")
    wal = path.with_name("log.db-wal").read_bytes()
    database.close(orderly=False)
    content = bytearray(path.read_bytes())
    # These header bytes are SQLite's write and read format versions, both 2 in WAL mode.
    content[18:20] = version
    path.write_bytes(content)
    path.with_name("log.db-wal").write_bytes(wal)
    with pytest.raises(FatalError, match="header") as caught:
        Database(path, 1_024)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    assert path.read_bytes() == content
