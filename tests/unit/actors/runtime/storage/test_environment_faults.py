"""A fault of the environment is never reported as corruption, whose remedy discards the data."""

import errno
import os
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from dkv._errors import ExitCode, FatalError
from dkv_actors.runtime.storage import restore_marker
from dkv_actors.runtime.storage.data_dir import DataDirectory, open_state
from dkv_actors.runtime.storage.file_guard import FileGuard
from dkv_actors.runtime.storage.local_settings import LocalSettings
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.sqlite import Database
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from dkv_services.restore.survivors import compare_directories
from tests.support.stores import DiskError


def assert_environment_fault(error: FatalError) -> None:
    assert error.exit_code is ExitCode.DISK_UNWRITABLE, error
    assert "member replace" not in str(error)


def fail_to_open(path: Path, error: Exception) -> FatalError:
    with patch("sqlite3.connect", side_effect=error), pytest.raises(FatalError) as caught:
        Database(path, 1_024)
    return caught.value


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("EACCES", "owns"),
        ("EPERM", "owns"),
        ("ENOSPC", "free up"),
        ("EDQUOT", "free up"),
        ("EMFILE", "open files"),
        ("EROFS", "file system"),
        ("EIO", "kernel log"),
    ],
)
def test_system_error_names_its_remedy(tmp_path: Path, name: str, remedy: str) -> None:
    number = getattr(errno, name)
    error = fail_to_open(tmp_path / "log.db", OSError(number, os.strerror(number), "/locked/full"))
    assert_environment_fault(error)
    assert remedy in str(error)


@pytest.mark.parametrize(
    ("code", "exit_code"),
    [
        (sqlite3.SQLITE_FULL, ExitCode.DISK_UNWRITABLE),
        (sqlite3.SQLITE_READONLY_DIRECTORY, ExitCode.DISK_UNWRITABLE),
        (sqlite3.SQLITE_IOERR_FSYNC, ExitCode.DISK_UNWRITABLE),
        (sqlite3.SQLITE_CANTOPEN, ExitCode.DISK_UNWRITABLE),
        (sqlite3.SQLITE_PERM, ExitCode.DISK_UNWRITABLE),
        (sqlite3.SQLITE_BUSY, ExitCode.LOCKED),
        (sqlite3.SQLITE_CORRUPT, ExitCode.STORAGE_FAULT),
        (sqlite3.SQLITE_NOTADB, ExitCode.STORAGE_FAULT),
        (sqlite3.SQLITE_ERROR, ExitCode.STORAGE_FAULT),
    ],
)
def test_sqlite_error_is_judged_by_its_code(tmp_path: Path, code: int, exit_code: ExitCode) -> None:
    assert fail_to_open(tmp_path / "log.db", DiskError("full", code)).exit_code is exit_code


@pytest.mark.usefixtures("enforced_permissions")
def test_unwritable_state_is_not_skipped_as_corrupt(tmp_path: Path) -> None:
    for name in ("state.db", "state.5.db"):
        SqliteStateStore(tmp_path / name, 7).close()
    (tmp_path / "state.5.db").chmod(0o400)
    with pytest.raises(FatalError) as caught:
        open_state(tmp_path, 7)
    assert_environment_fault(caught.value)


@pytest.mark.usefixtures("enforced_permissions")
def test_unreadable_log_does_not_complete_a_restore(tmp_path: Path) -> None:
    restore_marker.create(tmp_path)
    SqliteLogStore(tmp_path / "log.db").close()
    (tmp_path / "log.db").chmod(0)
    with pytest.raises(FatalError) as caught:
        restore_marker.clean_up(tmp_path)
    assert_environment_fault(caught.value)
    assert (tmp_path / "unfinished").exists()


@pytest.mark.usefixtures("enforced_permissions")
def test_unreadable_survivor_stops_a_recovery(tmp_path: Path) -> None:
    (tmp_path / "log.db").touch(0)
    with pytest.raises(FatalError) as caught:
        compare_directories([tmp_path], tmp_path)
    assert_environment_fault(caught.value)


def test_inaccessible_directory_is_not_reported_as_deleted(tmp_path: Path) -> None:
    guard = FileGuard(tmp_path)
    error = OSError(errno.EIO, "Input/output error")
    with patch("os.stat", side_effect=error), pytest.raises(FatalError) as caught:
        guard.check()
    assert_environment_fault(caught.value)


def test_failed_read_keeps_the_local_settings(tmp_path: Path) -> None:
    path = tmp_path / "local_settings.db"
    with closing(LocalSettings(path, pytest.fail)) as settings:
        settings.write({"a": 1})
    failing_read = patch("sqlitedict.SqliteDict.items", side_effect=DiskError("I/O"))
    with failing_read, pytest.raises(FatalError) as caught:
        LocalSettings(path, print)
    assert_environment_fault(caught.value)
    with closing(LocalSettings(path, pytest.fail)) as settings:
        assert settings.get("a") == 1


def test_directory_is_locked_without_room_for_the_pid(tmp_path: Path) -> None:
    with patch("os.pwrite", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        directory = DataDirectory(tmp_path)
    with closing(directory), pytest.raises(FatalError, match="in use"):
        DataDirectory(tmp_path)
