"""`make bench` runs its workloads, and leaves nothing running however it ends."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from benchmarks.clients.etcd import EtcdStore
from benchmarks.clients.workloads import CLIENT_WORKLOADS
from benchmarks.harness import machine
from tests.support.waiting import wait_until

ALL_ROWS = [workload.name for workload in CLIENT_WORKLOADS]


@contextmanager
def benchmark(directory: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    try:
        machine.check_disk(directory)
    except machine.SetupError as error:
        pytest.skip(str(error))
    command = [sys.executable, "-m", "benchmarks.compare", "--rounds=1", "--max-idle-cpu=1000"]
    with subprocess.Popen(
        [*command, f"--out={directory / 'bench.json'}", *options],
        cwd=machine.ROOT,
        env=os.environ | {"TMPDIR": str(directory)},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.mark.nightly
@pytest.mark.skipif(bool(EtcdStore.missing_packages()), reason="etcd or openssl is not installed")
@pytest.mark.parametrize(
    ("table", "rows", "seconds"),
    [
        ("raw", ["get@1"], 0.5),
        ("kubernetes", ["list@1", "update@64"], 1),
        ("clients", ALL_ROWS, 0.01),
    ],
)
def test_workloads_run_on_both_systems(
    tmp_path: Path, table: str, rows: list[str], seconds: float
) -> None:
    systems = ["port" if table == "kubernetes" else "dkv", "etcd"]
    options = [f"--seconds={seconds}", "--only", *systems, "--rows", *rows]
    with benchmark(tmp_path, *options) as process:
        output, _ = process.communicate()
    assert process.returncode == 0, output
    measured = json.loads((tmp_path / "bench.json").read_text())["tables"][table]
    assert [row["name"] for row in measured] == rows
    assert all(list(row["systems"]) == systems for row in measured)
    markdown = (tmp_path / "bench.md").read_text()
    assert markdown in output
    assert all(f"| `{name}`: " in markdown for name in rows)


@pytest.mark.parametrize(
    "ending",
    [
        pytest.param("interrupted", marks=pytest.mark.nightly),
        pytest.param("killed", marks=pytest.mark.nightly),
        "worker crashed",
    ],
)
def test_nothing_is_left_running(tmp_path: Path, ending: str) -> None:
    with benchmark(tmp_path, "--only=dkv", "--rows", "put", "watch", "leases") as process:
        assert any(line.startswith("put ") for line in process.stdout)
        pids = machine.with_descendants([process.pid])
        (worker,) = [pid for pid in pids if os.getpgid(pid) == pid]
        assert len(machine.with_descendants([worker])) > 3
        if ending == "worker crashed":
            os.kill(worker, signal.SIGKILL)
        else:
            process.send_signal(signal.SIGINT if ending == "interrupted" else signal.SIGKILL)
        assert process.wait() != 0
    wait_until(lambda: not any(map(machine.is_running, pids)), "all processes exit")
    if ending != "killed":
        assert not list(tmp_path.glob("dkv-bench-*"))
    if ending == "worker crashed":
        assert "**FAILED:** the clients table is incomplete" in (tmp_path / "bench.md").read_text()
