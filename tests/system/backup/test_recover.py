"""Two of three disks are lost, and the data of the third goes on in a new cluster."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from dkv.client import Client
from dkv.errors import DkvError, ExitCode
from dkv.kv.revision_gaps import FIXED_JUMP
from tests.support.processes.cluster import Cluster
from tests.support.processes.restore import restore
from tests.system.backup.test_backup import _wait


def recover(cluster: Cluster, *words: object) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, "-m", "dkv_cli.node.main", "recover", *map(str, words)]
    env = {k: v for k, v in os.environ.items() if not k.startswith("DKV_")}
    return subprocess.run(command, capture_output=True, text=True, env=env, check=False)


def items(kv: Client) -> list[Any]:
    return [i[:3] for i in kv.list(b"")]


def test_one_of_three_directories_is_enough_for_a_new_cluster_with_all_its_data(
    cluster: Cluster, tmp_path: Path
) -> None:
    in_use = recover(cluster, cluster.data_dir("n3"))
    assert in_use.returncode == ExitCode.LOCKED, in_use.stderr
    with (
        cluster.client() as kv
    ):  # the last of them are in no state.db yet when all nodes are killed
        for number in range(200):
            kv.put(b"key/%d" % (number % 90), b"%d" % number)
        expected = items(kv)
    with cluster.client("n3", consistency="serializable") as kv:
        _wait(lambda: items(kv) == expected)  # the acknowledged writes are in its log too
    for name in cluster.names:
        cluster.kill(name)
    for name in ("n1", "n2"):
        shutil.rmtree(cluster.data_dir(name))
    old = tmp_path / "old"
    file = tmp_path / "recovered.dkv"
    shutil.move(cluster.data_dir("n3"), old)
    told = [f for f in cluster.flags("n1") if f.startswith(("--initial-cluster=", "--peer-trus"))]
    made = recover(
        cluster, old, "--save", file, "--make", cluster.data_dir("n1"), "--name=n1", *told
    )
    assert made.returncode == 0, made.stderr
    assert f"The newest data: {old}" in made.stdout
    salt = made.stdout.split("--salt ")[1].split()[0]
    for name in ("n2", "n3"):
        assert restore(cluster, file, name, "--salt", salt).returncode == 0
    new = tmp_path / "new"
    shutil.move(cluster.data_dir("n3"), new)
    shutil.copytree(
        old, cluster.data_dir("n3")
    )  # the old member, started together with the new ones
    cluster.start()
    _wait(lambda: "belongs to another cluster" in cluster.read_log("n1"))
    with cluster.client("n1", timeout=2) as kv, pytest.raises(DkvError):
        kv.get(b"key/1")
    cluster.kill("n3")
    shutil.rmtree(cluster.data_dir("n3"))
    shutil.move(new, cluster.data_dir("n3"))
    cluster.start("n3")
    cluster.wait_serving()
    for name in cluster.names:
        with cluster.client(name) as kv:
            assert items(kv) == expected
    with cluster.client() as kv:
        assert kv.put(b"new", b"v").revision > FIXED_JUMP + 200
