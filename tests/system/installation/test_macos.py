"""Repeats other tests with Linux hidden from every Python process (see tests/support/macos)."""

import shutil
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.host.platforms import linux_only
from tests.support.macos import create_environment

pytestmark = [
    linux_only("the macOS simulation"),
    pytest.mark.skipif(shutil.which("ps") is None, reason="ps is not installed"),
]
_CLI_TESTS = Path(__file__).parents[1] / "cli"


def run_as_macos(directory: Path, *tests: str) -> None:
    command = [create_environment(directory), "-m", "pytest", f"--basetemp={directory}/tests"]
    command += [f"{_CLI_TESTS}/{test}" for test in tests]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "skipped" not in result.stdout


@pytest.mark.nightly
def test_tutorial_passes_and_every_sync_flushes_the_drive(tmp_path: Path) -> None:
    log = tmp_path / "syncs.log"
    log.touch()
    run_as_macos(tmp_path, "test_local.py::test_tutorial")
    files = defaultdict(set)
    for line in log.read_text().splitlines():
        method, path = line.split(maxsplit=1)
        files[method].add(Path(path).name)
    assert files["fsync"] == set()
    assert files["F_FULLFSYNC"] >= {"n1", "certs", "log.db", "log.db-wal", "watermark"}
    assert files["fullfsync=ON"] >= {"log.db", "state.db", "local_settings.db"}


def test_commands_are_supervised(tmp_path: Path) -> None:
    run_as_macos(
        tmp_path,
        "test_lock.py::test_command_has_the_terminal_and_gets_ctrl_c_once",
        "test_lock.py::test_command_dies_if_dkvctl_and_its_guard_are_killed_together",
        "test_lock.py::test_child_that_outlives_the_terminated_command_is_killed",
    )
