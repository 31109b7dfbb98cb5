"""Tests of bindings/with_cluster.sh, which runs a command against a temporary cluster.

The script starts `dkv local`, a supervisor process that runs the three nodes.
"""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import WAIT_TIMEOUT_S

_SCRIPT = Path(__file__).parents[3] / "bindings" / "with_cluster.sh"
_PORT = 30_000


def _start_script(*command: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        ["sh", str(_SCRIPT), *command],
        env={**os.environ, "DKV_TEST_PORT": str(_PORT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def _find_supervisor(run: subprocess.Popen[str]) -> int:
    """Return the process id of the `dkv local` that a run has started."""
    children = Path(f"/proc/{run.pid}/task/{run.pid}/children").read_text().split()
    (supervisor,) = (
        pid
        for pid in children
        if b"local" in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    )
    return int(supervisor)


@pytest.mark.nightly
def test_simultaneous_runs_have_different_ports_and_avoid_ports_in_use() -> None:
    with socket.create_server(("127.0.0.1", _PORT)):
        runs = [_start_script("sh", "-c", 'echo "$DKV_ENDPOINTS"; read -r _') for _ in range(2)]
        endpoint_lines = []
        for run in runs:  # Wait for both clusters before letting either command exit.
            assert run.stdout is not None
            endpoint_lines.append(run.stdout.readline())
        results = [(run.communicate("\n", 2 * WAIT_TIMEOUT_S)[1], run.returncode) for run in runs]
    assert results == [("", 0), ("", 0)]
    ports = [
        int(address.rpartition(":")[2]) for line in endpoint_lines for address in line.split(",")
    ]
    assert len(set(ports)) == 6
    assert min(ports) > _PORT


def test_a_command_does_not_outlive_its_cluster() -> None:
    run = _start_script("sh", "-c", "echo begun; exec sleep 600")
    assert run.stdout is not None
    assert run.stdout.readline() == "begun\n"
    os.kill(_find_supervisor(run), signal.SIGTERM)
    # This returns only once the command has exited, because the command holds the pipes open.
    _stdout, stderr = run.communicate(timeout=2 * WAIT_TIMEOUT_S)
    assert "the test cluster exited while sh was still running" in stderr
    assert run.returncode == 1


def test_users_settings_are_neither_used_nor_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("DKVCTL_ENDPOINT", "production.invalid:3000")
    monkeypatch.setenv("DKV_BACKUP_URL", str(tmp_path / "production"))
    script = '! env | grep production && "$0" -m dkv_cli.ctl.main put k v >/dev/null && ls -A "$1"'
    run = _start_script("sh", "-c", script, sys.executable, str(tmp_path))
    assert run.communicate(timeout=2 * WAIT_TIMEOUT_S) == ("", "")
    assert run.returncode == 0
