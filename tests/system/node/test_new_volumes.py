"""A data directory that is the root of a new volume: not empty, but without data."""

import subprocess
import sys
from pathlib import Path

from dkv.errors import ExitCode
from tests.support.processes.cluster import Cluster


def command(module: str, *words: str | Path) -> tuple[int, str]:
    line = [sys.executable, "-m", module, *map(str, words)]
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def new_volume(path: Path) -> Path:
    for name in ("lost+found", ".snapshot", ".Trash-1000"):
        (path / name).mkdir(parents=True)
    return path


def test_every_command_treats_a_new_volume_as_an_empty_directory(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        new_volume(cluster.data_dir("n1"))
        cluster.start()
        with cluster.client() as kv:
            kv.put(b"k", b"v")
        place = ("--insecure", "--endpoint", *cluster.endpoints())
        backup = tmp_path / "backup.dkv"
        assert command("dkv_cli.ctl.main", *place, "snapshot", "save", backup)[0] == 0
        cluster.stop()
        told = (
            "--insecure",
            "--name",
            "n1",
            "--initial-cluster",
            f"n1=h:{cluster.peer_ports['n1']}",
        )
        restored = new_volume(tmp_path / "restored")
        recovered = new_volume(tmp_path / "recovered")
        restore = ("dkv_cli.node.main", "restore", backup, "--data-dir", restored, *told)
        recover = (
            "dkv_cli.node.main",
            "recover",
            cluster.data_dir("n1"),
            "--make",
            recovered,
            *told,
        )
        for words in (restore, recover):
            assert command(*words)[0] == 0
            code, said = command(*words)  # now the directory has data
            assert code == ExitCode.MISCONFIGURED
            assert "is a node's data directory already (it holds log.db" in said
        for directory in (restored, recovered):
            cluster.start(**{"data-dir": str(directory)})
            with cluster.client() as kv:
                item = kv.get(b"k")
                assert item is not None
                assert item.value == b"v"
            cluster.stop()
