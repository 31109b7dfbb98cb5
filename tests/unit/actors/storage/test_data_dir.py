"""A data directory: it is locked against other processes, and a node can do without some files."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv.errors import ExitCode, FatalError
from dkv.kv.store import Meta
from dkv_actors.storage.data_dir import DataDirectory
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState

DISK = 7
INSTALLED = Meta(DISK, applied_index=5, snapshot_index=5)
_LOOK = """
import sqlite3, sys
for path in sys.argv[1:]:
    try:
        sqlite3.connect(path, timeout=0).execute("SELECT * FROM sqlite_master").fetchall()
        print("open")
    except sqlite3.Error as error:
        print(error)
"""


class Opened:
    """A directory with its log and state. `told` has its messages."""

    def __init__(self, directory: Path) -> None:
        self.told: list[str] = []
        self.directory = DataDirectory(directory, self.told.append)
        self.log_store = self.directory.log_store()
        if self.log_store.hard_state() is None:
            self.log_store.create(HardState(DIRECTORY_FORMAT, "n1", DISK, False, b"", b""), ())
        self.state = self.directory.state_store(DISK)

    def close(self) -> None:
        self.log_store.close()
        for table in (self.directory.state, self.directory.staged()):
            if table is not None:
                table.close()
        self.directory.close()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The data directory of a node that has run."""
    opened = Opened(tmp_path / "n1")
    opened.state.commit(Meta(DISK, applied_index=3), (), ())
    opened.close()
    return tmp_path / "n1"


@pytest.fixture
def opened(directory: Path) -> Iterator[Opened]:
    found = Opened(directory)
    yield found
    found.close()


def looks(*paths: Path) -> set[str]:
    look = [sys.executable, "-c", _LOOK, *map(str, paths)]
    return set(subprocess.run(look, capture_output=True, text=True).stdout.splitlines())


def test_a_state_received_from_another_node_is_locked_too(opened: Opened, directory: Path) -> None:
    staged = opened.directory.stage(5)
    assert looks(directory / "log.db", directory / "state.db", staged.path) == {
        "database is locked"
    }
    staged.commit(INSTALLED, (), ())
    opened.directory.adopt()
    assert looks(directory / "log.db", staged.path) == {"database is locked"}
    opened.log_store.set_hard_state(
        HardState(DIRECTORY_FORMAT, "n1", DISK, False, b"", b"", term=2)
    )
    opened.log_store.commit()  # the node itself deleted state.db
    assert not (directory / "state.db").exists()


def test_a_copy_by_hard_links_cannot_run_beside_the_original(
    opened: Opened, directory: Path
) -> None:
    copy = directory.with_name("copy")
    shutil.copytree(directory, copy, copy_function=lambda a, b: Path(b).hardlink_to(a))
    (copy / "lock").unlink()
    code = "import sys; from pathlib import Path; "
    code += "from dkv_actors.storage.data_dir import DataDirectory; "
    code += "DataDirectory(Path(sys.argv[1])).log_store()"
    words = [sys.executable, "-c", code, str(copy)]
    assert "open in another process" in subprocess.run(words, capture_output=True, text=True).stderr
    assert looks(directory / "log.db") == {"database is locked"}


@pytest.mark.parametrize("content", [b"", b"x" * 5_000], ids=["empty", "garbage"])
def test_a_damaged_snapshot_is_set_aside_if_there_is_a_whole_state(
    directory: Path, content: bytes
) -> None:
    (directory / "state.9.db").write_bytes(content)
    found = Opened(directory)
    assert found.state.meta().applied_index == 3
    found.close()
    aside = directory / "state.9.db.damaged"
    assert ["is not needed" in words for words in found.told] == [True] * bool(content)
    assert aside.exists() == bool(content)


def test_the_only_state_is_never_set_aside(directory: Path) -> None:
    (directory / "state.db").rename(directory / "state.9.db")
    content = bytearray((directory / "state.9.db").read_bytes())
    content[18:20] = b"\7\7"
    (directory / "state.9.db").write_bytes(content)
    with pytest.raises(FatalError, match="header is damaged") as caught:
        Opened(directory)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    assert (directory / "state.9.db").read_bytes() == content
