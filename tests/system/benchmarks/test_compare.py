"""`make bench` runs its workloads, and leaves nothing running however it ends."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from benchmarks.clients.delays import find_obstacle
from benchmarks.clients.etcd import EtcdStore
from benchmarks.clients.workloads import CLIENT_WORKLOADS
from benchmarks.harness import machine
from tests.support.host.privileges import privileges
from tests.support.waiting import wait_until

ALL_ROWS = [workload.name for workload in CLIENT_WORKLOADS]
NEEDS_ETCD = pytest.mark.skipif(
    bool(EtcdStore.missing_packages()), reason="etcd or openssl is not installed"
)


@contextmanager
def benchmark(directory: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    try:
        machine.check_disk(directory)
    except machine.SetupError as error:
        pytest.skip(str(error))
    command = [sys.executable, "-m", "benchmarks.compare", "--rounds=1", "--max-idle-cpu=1000"]
    with subprocess.Popen(
        [*command, "--history-versions=1600", f"--out={directory / 'bench.json'}", *options],
        cwd=machine.ROOT,
        env=os.environ | {"TMPDIR": str(directory)},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.terminate()


def measure(directory: Path, table: str, *options: str) -> tuple[dict[str, list[str]], str]:
    """Run the benchmark, and return the systems in each row of a table, and the whole report."""
    with benchmark(directory, *options) as process:
        output, _ = process.communicate()
    assert process.returncode == 0, output
    rows = json.loads((directory / "bench.json").read_text())["tables"][table]
    markdown = (directory / "bench.md").read_text()
    assert markdown in output
    assert all(f"| `{row['name']}`: " in markdown for row in rows)
    return {row["name"]: list(row["systems"]) for row in rows}, markdown


@pytest.mark.nightly
@NEEDS_ETCD
@pytest.mark.parametrize(
    ("table", "system", "rows", "seconds"),
    [
        ("raw", "dkv", ["get@1", "put@64"], 0.5),
        ("raw", "port", ["update@64", "list@1"], 1),
        ("clients", "dkv", ALL_ROWS, 0.01),
    ],
)
def test_workloads_run_on_both_systems(
    tmp_path: Path, table: str, system: str, rows: list[str], seconds: float
) -> None:
    options = [f"--tables={table}", f"--seconds={seconds}", "--only", system, "etcd"]
    measured, _ = measure(tmp_path, table, *options, "--rows", *rows)
    assert measured == {row: [system, "etcd"] for row in rows}


@pytest.mark.nightly
@NEEDS_ETCD
def test_workloads_run_with_delays(tmp_path: Path) -> None:
    if obstacle := find_obstacle():
        pytest.skip(obstacle)
    with privileges():
        measured, _ = measure(tmp_path, "sync-1ms", "--tables=sync-1ms", "--seconds=0.05")
    rows = ["put", "get", "lock", "put-64", "open/put", "open/get"]
    assert measured == {row: ["dkv", "port", "etcd"] for row in rows}


@pytest.mark.nightly
def test_only_tables_with_delays_need_root(tmp_path: Path) -> None:
    measured, markdown = measure(tmp_path, "clients", "--only=dkv", "--rows=put", "--seconds=0.01")
    assert measured == {"put": ["dkv"]}
    for table in ("sync-1ms", "sync-5ms"):
        assert re.search(f"SKIPPED.* the {table} table .* needs .*root", markdown)


@pytest.mark.parametrize(
    "ending",
    [
        pytest.param("interrupted", marks=pytest.mark.nightly),
        pytest.param("killed", marks=pytest.mark.nightly),
        "worker crashed",
    ],
)
def test_nothing_is_left_running(tmp_path: Path, ending: str) -> None:
    options = ["--tables=clients", "--only=dkv", "--rows", "put", "watch", "list-large"]
    with benchmark(tmp_path, *options) as process:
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
