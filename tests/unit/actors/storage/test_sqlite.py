"""SQLite as both stores open it: the pragmas, the single connection, and the meaning of errors."""

import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from dkv.errors import ExitCode, FatalError
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_actors.storage.sqlite import Database, storage_error
from dkv_actors.storage.state_db import SqliteStateStore

PRAGMAS = {
    "journal_mode": "wal",
    "synchronous": 2,  # FULL
    "auto_vacuum": 2,  # INCREMENTAL
    "page_size": 4096,
    "cell_size_check": 1,
    "wal_autocheckpoint": 0,
}


@pytest.mark.parametrize("again", [False, True], ids=["new", "reopened"])
@pytest.mark.parametrize("store", ["log.db", "state.db"])
def test_the_pragmas_hold_in_both_files_and_after_reopening(
    tmp_path: Path, store: str, again: bool
) -> None:
    for _ in range(1 + again):
        kept: SqliteLogStore | SqliteStateStore
        if store == "log.db":
            kept = SqliteLogStore(tmp_path / store)
            if kept.hard_state() is None:
                kept.create(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b""), ())
        else:
            kept = SqliteStateStore(tmp_path / store, 7)
        read = {name: kept._db.execute(f"PRAGMA {name}").fetchone()[0] for name in PRAGMAS}
        kept.close()
        assert read == PRAGMAS


SHARED = pytest.mark.parametrize("shared", [False, True], ids=["one thread", "shared"])


def test_a_file_that_cannot_have_the_pragmas_is_a_fault(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    other = sqlite3.connect(path)
    other.execute("PRAGMA auto_vacuum=NONE")
    other.execute("CREATE TABLE t (x)")
    other.close()
    with pytest.raises(FatalError, match="auto_vacuum"):
        Database(path, 1_024)


_LOOK = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('SELECT * FROM t')"


def _looked_at(path: Path) -> str:
    """The error that another process gets when it opens the file.

    Within this process SQLite itself would refuse, with or without a lock.
    """
    look = subprocess.run([sys.executable, "-c", _LOOK, path], capture_output=True, text=True)
    return look.stderr.strip().rpartition(": ")[2]


@SHARED
def test_no_other_process_opens_a_file_whatever_has_been_done_with_it(
    tmp_path: Path, shared: bool
) -> None:
    path = tmp_path / "log.db"
    for life in range(2):
        database = Database(path, 1_024, shared=shared)
        if not life:
            database.execute("CREATE TABLE t (x)")
        acts: tuple[Callable[[], object], ...] = (
            lambda: None,
            lambda: database.execute("INSERT INTO t VALUES (zeroblob(400000))"),  # noqa: B023
            database.checkpoint,
            lambda: database.execute("DELETE FROM t"),  # noqa: B023
            lambda: database.vacuum(20),  # noqa: B023
            database.checkpoint,
        )
        for act in acts:
            act()
            assert _looked_at(path) == "database is locked"
        assert not (tmp_path / "log.db-shm").exists()
        database.close()
        assert _looked_at(path) == ""


@SHARED
def test_a_file_that_another_process_has_open_is_refused_by_name(
    tmp_path: Path, shared: bool
) -> None:
    """The other file is a copy by hard links, without the lock file of its folder."""
    path = tmp_path / "log.db"
    database = Database(path, 1_024, shared=shared)
    database.execute("CREATE TABLE t (x)")
    (tmp_path / "copy").mkdir()
    for name in ("log.db", "log.db-wal"):
        (tmp_path / "copy" / name).hardlink_to(tmp_path / name)
    code = "import sys; from pathlib import Path; from dkv_actors.storage.sqlite import Database; "
    code += f"Database(Path(sys.argv[1]), 1_024, shared={shared})"
    words = [sys.executable, "-c", code, tmp_path / "copy" / "log.db"]
    told = subprocess.run(words, capture_output=True, text=True).stderr
    assert "open in another process" in told
    assert _looked_at(path) == "database is locked"
    database.close()


def test_a_second_connection_reads_what_is_committed_and_cannot_write(tmp_path: Path) -> None:
    directory = tmp_path / "100%?#"  # SQLite gets the path as part of an address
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


def test_a_checkpoint_leaves_what_a_reader_still_needs_and_the_next_one_takes_it(
    tmp_path: Path,
) -> None:
    database = Database(tmp_path / "state.db", 1_024, shared=True)
    database.execute("CREATE TABLE t (x)")
    database.execute("INSERT INTO t VALUES (1)")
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
@pytest.mark.parametrize("left", [0, 5_000])
def test_a_file_that_was_cut_short_is_noticed_before_a_commit_hides_it(
    tmp_path: Path, name: str, left: int
) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b""), ())
    log_store._db.checkpoint()
    os.truncate(tmp_path / name, left)
    log_store.set_hard_state(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b"", term=2))
    with pytest.raises(FatalError, match=f"{name} was shortened") as caught:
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
    (tmp_path / "left").write_bytes(
        (tmp_path / "log.db").read_bytes()
    )  # the state when the process dies
    log_store._db.close(orderly=False)
    again = SqliteLogStore(tmp_path / "left")
    hard = again.hard_state()
    again.close()
    assert hard is not None
    assert hard.term == 2


def test_a_commit_without_writes_notices_a_missing_file_too(tmp_path: Path) -> None:
    """Its acknowledgements cover entries that were saved earlier, in that file."""
    log_store = SqliteLogStore(tmp_path / "log.db")
    log_store.create(HardState(DIRECTORY_FORMAT, "n1", 7, False, b"", b""), ())
    assert log_store.commit() == 0
    (tmp_path / "log.db").rename(tmp_path / "moved")
    with pytest.raises(FatalError, match=r"log\.db was deleted, renamed or replaced"):
        log_store.commit()
    log_store._db.close(orderly=False)


def test_a_wal_whose_file_was_moved_away_is_kept(tmp_path: Path) -> None:
    """SQLite itself would delete it."""
    database = Database(tmp_path / "log.db", 1_024)
    database.execute("CREATE TABLE t (x)")
    content = (tmp_path / "log.db-wal").read_bytes()
    database.close(orderly=False)
    (tmp_path / "log.db").unlink()
    (tmp_path / "log.db-wal").write_bytes(content)
    with pytest.raises(FatalError, match="put the missing file back") as caught:
        Database(tmp_path / "log.db", 1_024)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    assert [p.name for p in tmp_path.iterdir()] == ["log.db-wal"]


def test_an_orderly_close_leaves_one_file(tmp_path: Path) -> None:
    database = Database(tmp_path / "log.db", 1_024)
    database.execute("CREATE TABLE t (x)")
    database.close()
    assert [p.name for p in tmp_path.iterdir()] == ["log.db"]


def test_a_checkpoint_inside_a_transaction_fails_an_assertion(tmp_path: Path) -> None:
    database = Database(tmp_path / "log.db", 1_024)
    database.execute("CREATE TABLE t (x)")
    database.execute("BEGIN IMMEDIATE")
    for act in (database.checkpoint, lambda: database.vacuum(1)):
        with pytest.raises(AssertionError):
            act()
    database.execute("ROLLBACK")
    database.close()


def test_a_checkpoint_copies_the_wal_and_a_vacuum_gives_pages_back(tmp_path: Path) -> None:
    database = Database(tmp_path / "log.db", 1_024)
    database.execute("CREATE TABLE t (x)")
    database.execute("INSERT INTO t VALUES (zeroblob(400000))")
    database.execute("DELETE FROM t")
    assert database.free_pages() > 50
    database.vacuum(20)
    left = database.free_pages()
    database.checkpoint()
    assert 0 < left <= 80
    assert database.path.stat().st_size > 4_096
    database.close()


@pytest.mark.parametrize(
    ("text", "ending"),
    [
        ("database or disk is full", ExitCode.DISK_UNWRITABLE),
        ("attempt to write a readonly database", ExitCode.DISK_UNWRITABLE),
        ("disk I/O error", ExitCode.DISK_UNWRITABLE),
        ("database disk image is malformed", ExitCode.STORAGE_FAULT),
        ("file is not a database", ExitCode.STORAGE_FAULT),
    ],
)
def test_every_sqlite_error_ends_the_node_with_its_reason(text: str, ending: ExitCode) -> None:
    fault = storage_error(Path("/data/log.db"), sqlite3.OperationalError(text))
    assert fault.exit_code is ending
    assert text in str(fault)


def test_a_file_that_is_no_database_is_a_fault(tmp_path: Path) -> None:
    (tmp_path / "log.db").write_bytes(b"not a database at all" * 1_000)
    with pytest.raises(FatalError) as caught:
        Database(tmp_path / "log.db", 1_024)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


def test_a_schema_that_is_no_longer_text_is_a_fault(tmp_path: Path) -> None:
    """sqlite3 fails to decode its own error message, and raises an error that is not its own."""
    path = tmp_path / "log.db"
    database = Database(path, 1_024)
    database.execute("CREATE TABLE entries (x)")
    database.close()
    raw = path.read_bytes().replace(b"tableentries", b"tableentri\xc1s")
    path.write_bytes(raw.replace(b"(x)", b"((("))
    with pytest.raises(FatalError, match="schema is damaged") as caught:
        Database(path, 1_024)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


@pytest.mark.parametrize("version", [b"\0\0", b"\1\1", b"\0\2", b"\2\3"])
def test_a_damaged_header_is_a_storage_fault_and_nothing_is_changed(
    tmp_path: Path, version: bytes
) -> None:
    """Found by a chaos run.

    It was taken for a disk that cannot be written, and repaired while closing.
    """
    path = tmp_path / "log.db"
    database = Database(path, 1_024)
    database.execute("CREATE TABLE t (x)")
    database.checkpoint()
    database.execute("INSERT INTO t VALUES (1)")
    wal = path.with_name("log.db-wal").read_bytes()
    database.close(orderly=False)
    content = bytearray(path.read_bytes())
    content[18:20] = version
    path.write_bytes(content)
    path.with_name("log.db-wal").write_bytes(wal)
    with pytest.raises(FatalError, match="header") as caught:
        Database(path, 1_024)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    assert path.read_bytes() == content
