"""`make bench-api-server` passes its checks at a small size."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.etcd.programs import find_program

pytestmark = pytest.mark.nightly

OPTIONS = ["--only=dkv", "--nodes=100", "--pods=200", "--watchers=5", "--seconds=3"]


def test_watchers_lose_no_event_in_a_restart_and_a_failover(tmp_path: Path) -> None:
    find_program("kube-apiserver", "KUBE_BIN", "install conda-forge's kubernetes-server")
    report = tmp_path / "report.json"
    command = [sys.executable, "-m", "benchmarks.api_server", *OPTIONS, f"--out={report}"]
    subprocess.run(command, check=True)
    _start, *phases = json.loads(report.read_text())["phases"]["dkv"]
    assert [phase["events"] > 0 for phase in phases] == [True] * 4
