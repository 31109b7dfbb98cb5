"""local_settings.db: persistence, locking, and recovery from corruption without blocking."""

import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from dkv._errors import FatalError
from dkv_actors.runtime.storage.local_settings import LocalSettings

SETTINGS = {"members": {"n1": ["10.0.0.1", 2380]}, "joined": True}


def open_local_settings(path: Path) -> tuple[LocalSettings, list[str]]:
    """Return the open settings and a list that collects their warnings."""
    warnings: list[str] = []
    return LocalSettings(path, warnings.append), warnings


def read_settings(path: Path) -> dict[str, object]:
    settings, warnings = open_local_settings(path)
    settings.close()
    assert not warnings
    values = {name: settings.get(name) for name in (*SETTINGS, "extra", "later")}
    return {name: value for name, value in values.items() if value is not None}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A settings file that contains SETTINGS."""
    settings, _warnings = open_local_settings(tmp_path / "local_settings.db")
    settings.write(SETTINGS)
    settings.close()
    return tmp_path / "local_settings.db"


def test_settings_survive_restart(path: Path) -> None:
    settings, _warnings = open_local_settings(path)
    settings.write({"extra": 1})
    settings.close()
    assert read_settings(path) == SETTINGS | {"extra": 1}
    assert [p.name for p in path.parent.iterdir()] == ["local_settings.db"]


def test_no_other_process_can_open_the_file(path: Path) -> None:
    settings, _warnings = open_local_settings(path)
    script = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute(sys.argv[2])"
    # The settings are stored in a table named `notes`.
    command = [sys.executable, "-c", script, path, "SELECT * FROM settings"]
    assert "database is locked" in subprocess.run(command, capture_output=True, text=True).stderr
    settings.close()
    assert subprocess.run(command, capture_output=True, text=True).stderr == ""


@pytest.mark.ci
def test_corrupt_file_is_treated_as_empty_and_quarantined(path: Path) -> None:
    """After a bit flip, the settings are either unchanged or empty, but never wrong."""
    original = path.read_bytes()
    detections = 0
    for seed in range(60):
        rng = Random(seed)
        content = bytearray(original)
        offset = rng.choice((rng.randrange(200), 4096 + rng.randrange(12), -rng.randint(1, 80)))
        content[offset] ^= 1 << rng.randrange(8)
        path.write_bytes(content)
        settings, warnings = open_local_settings(path)
        if warnings:
            detections += 1
            assert "to local_settings.db.damaged" in warnings[0]
            assert path.with_name("local_settings.db.damaged").read_bytes() == content
        assert [settings.get(name) for name in SETTINGS] in ([*SETTINGS.values()], [None, None]), (
            seed
        )
        settings.write({"later": seed})
        settings.close()
        assert read_settings(path)["later"] == seed
    assert detections > 10


def test_value_that_has_turned_into_text_is_quarantined(path: Path) -> None:
    """One bit tells a blob from a text. Invalid text passes SQLite's integrity check."""
    with closing(sqlite3.connect(path)) as file, file:
        file.execute("UPDATE settings SET value = CAST(value AS TEXT)")
    settings, warnings = open_local_settings(path)
    settings.close()
    assert "to local_settings.db.damaged" in warnings[0]


@pytest.mark.parametrize("tamper", [Path.unlink, lambda path: path.write_bytes(b"x" * 9_000)])
def test_a_later_write_restores_all_known_settings(path: Path, tamper: object) -> None:
    """The file was deleted or overwritten while it was in use."""
    settings, _warnings = open_local_settings(path)
    tamper(path)
    settings.write({"extra": 1})
    settings.close()
    assert read_settings(path) == {**SETTINGS, "extra": 1}


def test_dead_writer_thread_does_not_block_callers(path: Path) -> None:
    """On a full disk, sqlitedict's thread dies in commit(), and later calls to it would hang."""
    settings, warnings = open_local_settings(path)
    thread = settings._file.conn
    thread.close(force=True)  # Simulates the thread's death.
    thread.join()
    settings.write({"extra": 1})  # Succeeds, because the disk is not full.
    assert (settings.get("extra"), warnings) == (1, [])
    shutil.rmtree(path.parent)
    with pytest.raises(FatalError):
        settings.write({"extra": 2})
    settings.close()  # Must not raise, so that the node can shut down cleanly.
