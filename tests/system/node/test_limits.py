"""Size limits are fixed when a cluster is bootstrapped, and only a restore can change them."""

import shutil
import subprocess
from pathlib import Path

import pytest

from dkv.client import Do, Invalid
from dkv.limits import MIB, ClusterLimits
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator

LARGEST_VALUE = bytes(ClusterLimits().value_bytes_max)
# This is below the default request limit, and implies a value limit of 1 MiB.
LOW_REQUEST_LIMIT = str(3 * MIB // 2)


@pytest.mark.nightly
def test_nodes_with_default_options_keep_limits_from_bootstrap(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start(request_bytes_max=LOW_REQUEST_LIMIT)
        cluster.wait_serving()
        cluster.kill("n2")
        cluster.start("n2")
        cluster.wait_serving()
        cluster.kill("n3")
        shutil.rmtree(cluster.data_dir("n3"))
        cluster.start("n3")
        cluster.wait_for_log("n3", " joining: ")
        Operator(cluster).execute("member_replace", name="n3")
        for name in cluster.names:
            with cluster.client(name) as kv:
                kv.put("k", bytes(MIB))
                with pytest.raises(Invalid):
                    kv.put("k", bytes(MIB + 1))


@pytest.mark.nightly
def test_restore_can_raise_limits(tmp_path: Path) -> None:
    """The largest value then works in puts, watches, transactions, snapshots and backups."""
    with Cluster(tmp_path / "old", size=1) as old_cluster:
        old_cluster.start(request_bytes_max=LOW_REQUEST_LIMIT)
        with old_cluster.client() as kv:
            kv.put("k", bytes(MIB))
        old_cluster.ctl(f"snapshot save {tmp_path}/old.dkv")
    with Cluster(tmp_path / "new", size=2, options=["--log-keep-entries=16"]) as new_cluster:
        restore_flags = (
            "--value-bytes-max=1536KiB",
            "--request-bytes-max=2MiB",
            # The salt is mixed into the new cluster's id, so all members need the same one.
            f"--salt={'0' * 32}",
        )
        for name in new_cluster.names:
            member_flags = (f"--name={name}", f"--data-dir={new_cluster.data_dir(name)}")
            cluster_flags = (
                "--initial-cluster=n1,n2",
                f"--certs={new_cluster.certs}",
            )
            command = [
                *new_cluster.launcher(name),
                "restore",
                "old.dkv",
                *member_flags,
                *cluster_flags,
                *restore_flags,
            ]
            subprocess.run(command, cwd=tmp_path, check=True)
        new_cluster.start()
        with new_cluster.client() as kv, kv.watch("k", previous=True) as watch:
            for _ in range(2):
                kv.put("k", LARGEST_VALUE)
                event = watch.next(kv.timeout)
                assert event is not None
                assert event.value == LARGEST_VALUE
            assert kv.txn([], [Do.copy("k", "l"), Do.get("k")]).succeeded
            # Write enough entries to trim the log, so that a new member needs a snapshot.
            for _ in range(40):
                kv.put("small", "v")
        # Add and start a third member.
        name = Operator(new_cluster).add_next()
        with new_cluster.client(name) as kv:
            assert [item.value for item in kv.list()] == [LARGEST_VALUE, LARGEST_VALUE, b"v"]
            assert kv.status()["consensus"]["counters"]["snapshots_installed"]
        new_cluster.ctl(f"snapshot save {tmp_path}/new.dkv")
        new_cluster.ctl(f"snapshot inspect {tmp_path}/new.dkv")
