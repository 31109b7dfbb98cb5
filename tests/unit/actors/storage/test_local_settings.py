"""Local settings: what is kept, and what happens to a damaged file. They never block the node."""

import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from dkv.errors import FatalError
from dkv_actors.storage import local_settings
from dkv_actors.storage.local_settings import LocalSettings

NOTES = {"members": {"n1": ["10.0.0.1", 2380]}, "joined": True}


def open_local_settings(path: Path) -> tuple[LocalSettings, list[str]]:
    """Open the file. The list receives its warnings."""
    told: list[str] = []
    return LocalSettings(path, told.append), told


def found(path: Path) -> dict[str, object]:
    settings, told = open_local_settings(path)
    settings.close()
    assert not told
    notes = {name: settings.get(name) for name in (*NOTES, "more", "later")}
    return {name: note for name, note in notes.items() if note is not None}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A file with local settings that holds NOTES."""
    settings, _told = open_local_settings(tmp_path / "local_settings.db")
    settings.write(NOTES)
    settings.close()
    return tmp_path / "local_settings.db"


def test_settings_are_there_again_after_a_restart(path: Path) -> None:
    settings, _told = open_local_settings(path)
    settings.write({"more": 1})
    settings.close()
    assert found(path) == NOTES | {"more": 1}
    assert [p.name for p in path.parent.iterdir()] == ["local_settings.db"]


def test_no_other_process_can_open_the_file(path: Path) -> None:
    settings, _told = open_local_settings(path)
    look = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute(sys.argv[2])"
    command = [sys.executable, "-c", look, path, "SELECT * FROM notes"]
    assert "database is locked" in subprocess.run(command, capture_output=True, text=True).stderr
    settings.close()
    assert subprocess.run(command, capture_output=True, text=True).stderr == ""


def test_a_damaged_file_counts_as_empty_and_is_kept_for_inspection(path: Path) -> None:
    """One bit is flipped anywhere.

    The settings are as before, or there are none and a warning says so.
    """
    sound = path.read_bytes()
    lost = 0
    for seed in range(60):
        dice = Random(seed)
        content = bytearray(sound)
        at = dice.choice((dice.randrange(200), 4096 + dice.randrange(12), -dice.randint(1, 80)))
        content[at] ^= 1 << dice.randrange(8)
        path.write_bytes(content)
        settings, told = open_local_settings(path)
        if told:
            lost += 1
            assert "is called local_settings.db.damaged now" in told[0]
            assert path.with_name("local_settings.db.damaged").read_bytes() == content
        assert [settings.get(name) for name in NOTES] in ([*NOTES.values()], [None, None]), seed
        settings.write({"later": seed})
        settings.close()
        assert found(path)["later"] == seed
    assert lost > 10


@pytest.mark.parametrize("harm", [Path.unlink, lambda path: path.write_bytes(b"x" * 9_000)])
def test_a_later_write_restores_all_known_settings(path: Path, harm: object) -> None:
    """The file was deleted or overwritten while it was in use."""
    settings, _told = open_local_settings(path)
    harm(path)  # type: ignore[operator]
    settings.write({"more": 1})
    settings.close()
    assert found(path) == {**NOTES, "more": 1}


def test_a_thread_that_died_on_a_full_disk_blocks_no_caller(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """sqlitedict's thread dies inside commit(). A caller that asks it then would wait for ever."""
    monkeypatch.setattr(local_settings, "_TIMEOUT_S", 0.2)
    settings, _told = open_local_settings(path)
    thread = settings._file.conn
    thread.close(force=True)  # the thread has ended and answers nothing
    thread.join()
    settings.write({"more": 1})  # there is room again
    assert settings.get("more") == 1
    shutil.rmtree(path.parent)
    with pytest.raises(FatalError):
        settings.write({"more": 2})
    settings.close()  # closing it is no failure, so the node stops normally
