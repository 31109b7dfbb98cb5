"""A freshly formatted volume counts as an empty data directory, despite lost+found and the like."""

import subprocess
import sys
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from tests.support.processes.cluster import Cluster


def run_module(module: str, *args: str | Path) -> tuple[int, str]:
    """Run `python -m module`, and return its exit code and combined output."""
    command = [sys.executable, "-m", module, *map(str, args)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return result.returncode, result.stdout + result.stderr


def create_fresh_volume(path: Path) -> Path:
    for name in ("lost+found", ".snapshot", ".Trash-1000"):
        (path / name).mkdir(parents=True)
    return path


@pytest.mark.nightly
def test_every_command_treats_a_new_volume_as_an_empty_directory(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        create_fresh_volume(cluster.data_dir("n1"))
        cluster.start()
        with cluster.client() as kv:
            kv.put(b"k", b"v")
        connection_flags = ("--insecure", "--endpoint", *cluster.endpoints())
        backup = tmp_path / "backup.dkv"
        code, output = run_module("dkv_cli.ctl.main", *connection_flags, "snapshot", "save", backup)
        assert code == 0, output
        cluster.stop()
        node_flags = (
            "--insecure",
            "--name",
            "n1",
            "--initial-cluster",
            f"n1=h:{cluster.nodes['n1'].peer_port}",
        )
        restore_dir = create_fresh_volume(tmp_path / "restored")
        recover_dir = create_fresh_volume(tmp_path / "recovered")
        restore_args = (
            "dkv_cli.node.main",
            "restore",
            backup,
            "--data-dir",
            restore_dir,
            *node_flags,
        )
        # `recover` reads a surviving node's data, and `--new-data-dir` names the directory to
        # create from it.
        recover_args = (
            "dkv_cli.node.main",
            "recover",
            cluster.data_dir("n1"),
            "--new-data-dir",
            recover_dir,
            *node_flags,
        )
        for args in (restore_args, recover_args):
            code, output = run_module(*args)
            assert code == 0, output
            # The second attempt must fail, because the directory now holds data.
            code, output = run_module(*args)
            assert code == ExitCode.MISCONFIGURED
            assert "log.db" in output
        for directory in (restore_dir, recover_dir):
            cluster.start(**{"data-dir": str(directory)})
            with cluster.client() as kv:
                item = kv.get(b"k")
                assert item is not None
                assert item.value == b"v"
            cluster.stop()
