"""`dkv recover` builds a new cluster from one node's data after two of three disks are lost."""

import shutil
from pathlib import Path

import pytest

from dkv._errors import DkvError, ExitCode
from dkv.client import Client
from dkv_actors.core.kv.revision_gaps import FIXED_JUMP
from tests.support.processes.cluster import Cluster
from tests.support.processes.restore import run_dkv
from tests.support.waiting import wait_until


def read_items(kv: Client) -> list[tuple[bytes, bytes | None, int]]:
    return [(item.key, item.value, item.mod_revision) for item in kv.list(b"")]


def test_one_surviving_data_directory_recovers_all_data(cluster: Cluster, tmp_path: Path) -> None:
    result = run_dkv("recover", cluster.data_dir("n3"))
    # The running node still holds the lock on its data directory.
    assert result.returncode == ExitCode.LOCKED, result.stderr
    # When the nodes are killed, the last of these writes are in the log but not yet in state.db.
    with cluster.client() as kv:
        for number in range(200):
            kv.put(b"key/%d" % (number % 90), b"%d" % number)
        expected = read_items(kv)
    with cluster.client("n3", consistency="serializable") as kv:
        wait_until(lambda: read_items(kv) == expected, "n3 has all acknowledged writes")
    for name in cluster.names:
        cluster.kill(name)
    for name in ("n1", "n2"):
        shutil.rmtree(cluster.data_dir(name))
    old_dir = tmp_path / "old"
    shutil.move(cluster.data_dir("n3"), old_dir)
    flags = [f for f in cluster.flags("n1") if f.startswith(("--initial-cluster=", "--certs"))]
    result = run_dkv(
        "recover",
        old_dir,
        "--new-data-dir",
        cluster.data_dir("n1"),
        "--name=n1",
        *flags,
    )
    assert result.returncode == 0, result.stderr
    assert str(old_dir) in result.stdout
    # The old n3 must not be accepted as a member of the new cluster.
    shutil.copytree(old_dir, cluster.data_dir("n3"))
    cluster.start()
    cluster.wait_for_log("n1", "cluster_mismatch: peer n3")
    reason = "n3 still has the data of another cluster"
    cluster.wait_for_log("n1", reason)
    with cluster.client("n1", timeout=2) as kv, pytest.raises(DkvError, match=reason):
        kv.get(b"key/1")
    cluster.kill("n3")
    shutil.rmtree(cluster.data_dir("n3"))
    cluster.start("n3")
    cluster.wait_serving()
    for name in cluster.names:
        with cluster.client(name) as kv:
            assert read_items(kv) == expected
    with cluster.client() as kv:
        # A restore skips at least FIXED_JUMP revisions, so that no revision is used twice.
        assert kv.put(b"new", b"v").mod_revision > FIXED_JUMP + 200
