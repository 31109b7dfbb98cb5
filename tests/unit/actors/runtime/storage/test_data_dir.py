"""Locking of the data directory, and handling of corrupt snapshot files in it.

An incoming snapshot is staged in state.NUMBER.db. `adopt` makes that file the current state, and
deletes the previous state file.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv._errors import ExitCode, FatalError
from dkv_actors.core.kv.store import Meta
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState
from dkv_actors.runtime.storage.data_dir import DataDirectory
from tests.support.external.git import needs_git

DISK_ID = 7
# A `snapshot_index` marks a completely received snapshot.
SNAPSHOT_META = Meta(DISK_ID, applied_index=5, snapshot_index=5)
_OPEN_SCRIPT = """
import sqlite3, sys
for path in sys.argv[1:]:
    try:
        sqlite3.connect(path, timeout=0).execute("SELECT * FROM sqlite_master").fetchall()
        print("open")
    except sqlite3.Error as error:
        print(error)
"""


class OpenStores:
    """An open data directory with its stores and the warnings that it has logged."""

    def __init__(self, directory: Path) -> None:
        self.warnings: list[str] = []
        self.directory = DataDirectory(directory, self.warnings.append)
        self.log_store = self.directory.log_store()
        if self.log_store.hard_state() is None:
            self.log_store.create(HardState(DIRECTORY_FORMAT, "n1", DISK_ID, False, b"", b""), ())
        self.state = self.directory.state_store(DISK_ID)

    def close(self) -> None:
        self.log_store.close()
        for store in (self.directory.state, self.directory.staged()):
            if store is not None:
                store.close()
        self.directory.close()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The data directory of a node that has run."""
    stores = OpenStores(tmp_path / "n1")
    stores.state.commit(Meta(DISK_ID, applied_index=3), (), ())
    stores.close()
    return tmp_path / "n1"


@pytest.fixture
def stores(directory: Path) -> Iterator[OpenStores]:
    stores = OpenStores(directory)
    yield stores
    stores.close()


def open_in_subprocess(*paths: Path) -> set[str]:
    command = [sys.executable, "-c", _OPEN_SCRIPT, *map(str, paths)]
    return set(subprocess.run(command, capture_output=True, text=True).stdout.splitlines())


def test_received_snapshot_is_locked(stores: OpenStores, directory: Path) -> None:
    staged = stores.directory.stage(5)
    assert open_in_subprocess(directory / "log.db", directory / "state.db", staged.path) == {
        "database is locked"
    }
    staged.commit(SNAPSHOT_META, (), ())
    stores.directory.adopt()
    assert open_in_subprocess(directory / "log.db", staged.path) == {"database is locked"}
    stores.log_store.set_hard_state(
        HardState(DIRECTORY_FORMAT, "n1", DISK_ID, False, b"", b"", term=2)
    )
    # A commit fails if a file of the node has vanished, unless the node itself deleted it, as here.
    stores.log_store.commit()
    assert not (directory / "state.db").exists()


@pytest.mark.ci
def test_hard_linked_copy_cannot_be_opened_concurrently(
    stores: OpenStores, directory: Path
) -> None:
    copy = directory.with_name("copy")
    shutil.copytree(directory, copy, copy_function=lambda a, b: Path(b).hardlink_to(a))
    (copy / "lock").unlink()
    code = "import sys; from pathlib import Path; "
    code += "from dkv_actors.runtime.storage.data_dir import DataDirectory; "
    code += "DataDirectory(Path(sys.argv[1])).log_store()"
    command = [sys.executable, "-c", code, str(copy)]
    assert (
        "locked by another process"
        in subprocess.run(command, capture_output=True, text=True).stderr
    )
    assert open_in_subprocess(directory / "log.db") == {"database is locked"}


@pytest.mark.parametrize("content", [b"", b"x" * 5_000], ids=["empty", "garbage"])
def test_corrupt_snapshot_is_quarantined_if_state_is_intact(
    directory: Path, content: bytes
) -> None:
    (directory / "state.9.db").write_bytes(content)
    stores = OpenStores(directory)
    assert stores.state.meta().applied_index == 3
    stores.close()
    quarantine_path = directory / "state.9.db.damaged"
    assert ["run without it" in warning for warning in stores.warnings] == [True] * bool(content)
    assert quarantine_path.exists() == bool(content)


def test_only_state_file_is_never_quarantined(directory: Path) -> None:
    (directory / "state.db").rename(directory / "state.9.db")
    content = bytearray((directory / "state.9.db").read_bytes())
    # Corrupt the file format versions in SQLite's header.
    content[18:20] = b"\7\7"
    (directory / "state.9.db").write_bytes(content)
    with pytest.raises(FatalError, match="header is corrupt") as caught:
        OpenStores(directory)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    assert (directory / "state.9.db").read_bytes() == content


def test_locked_directory_names_its_holder(directory: Path, stores: OpenStores) -> None:
    with pytest.raises(FatalError) as caught:
        DataDirectory(directory, stores.warnings.append)
    assert caught.value.exit_code is ExitCode.LOCKED
    assert f"{directory} is in use by another process (pid {os.getpid()})" in str(caught.value)


def test_link_named_lock_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "log.db").write_text("x")
    (tmp_path / "victim").write_text("kept")
    (tmp_path / "lock").symlink_to("victim")
    with pytest.raises(FatalError, match="lock is a symbolic link"):
        DataDirectory(tmp_path)
    assert (tmp_path / "victim").read_text() == "kept"


def test_missing_parent_is_not_created(tmp_path: Path) -> None:
    with pytest.raises(FatalError) as caught:
        DataDirectory(tmp_path / "not mounted/n1")
    assert caught.value.exit_code is ExitCode.DISK_UNWRITABLE
    assert f"`mkdir -p '{tmp_path}/not mounted'`" in str(caught.value)
    assert list(tmp_path.iterdir()) == []


def _list_visible_to_git(checkout: Path) -> list[str]:
    subprocess.run(["git", "init", "--quiet", checkout], check=True)
    command = ["git", "ls-files", "--others", "--exclude-standard"]
    return subprocess.check_output(command, cwd=checkout, text=True).splitlines()


@pytest.mark.ci
@needs_git
@pytest.mark.parametrize(
    "entries",
    [None, (), ("lost+found",), ("lock", "log.db", "former", "state.3.db.damaged")],
    ids=["missing", "empty", "new volume", "older release"],
)
def test_directory_ignores_itself_even_when_set_aside(
    tmp_path: Path, entries: tuple[str, ...] | None
) -> None:
    if entries is not None:
        (tmp_path / "n1").mkdir()
        for name in entries:
            (tmp_path / "n1" / name).touch()
    OpenStores(tmp_path / "n1").close()
    (tmp_path / "n1").rename(tmp_path / "n1.old")
    (tmp_path / "app.py").touch()
    assert _list_visible_to_git(tmp_path) == ["app.py"]


@pytest.mark.ci
@needs_git
@pytest.mark.parametrize("is_written_later", [False, True])
def test_files_of_the_user_stay_visible_to_git(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_written_later: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    assert _list_visible_to_git(tmp_path) == []
    if not is_written_later:
        Path("app.py").touch()
    OpenStores(Path() if is_written_later else tmp_path).close()
    Path("app.py").touch()
    Path("state.9.db").touch()
    assert _list_visible_to_git(tmp_path) == ["app.py"]
