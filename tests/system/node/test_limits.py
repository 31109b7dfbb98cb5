"""A cluster keeps the limits of its first start, whatever the defaults of its nodes are today."""

import shutil
import subprocess
from pathlib import Path

import pytest

from dkv.client import Do, Invalid
from dkv.limits import MIB, ClusterLimits
from tests.support.dkvctl import Ctl
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.waiting import wait_until

LARGEST = bytes(ClusterLimits().value_bytes_max)
REQUEST_OF_0_3 = str(3 * MIB // 2)


def test_a_wiped_founder_with_todays_defaults_joins_a_cluster_with_those_of_0_3(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start(request_bytes_max=REQUEST_OF_0_3)  # alone, it gives values of 1 MiB
        cluster.wait_serving()
        cluster.kill("n2")
        cluster.start("n2")
        cluster.wait_serving()
        cluster.kill("n3")
        shutil.rmtree(cluster.data_dir("n3"))
        cluster.start("n3")
        wait_until(lambda: "waits to join" in cluster.read_log("n3"), "n3 has found its cluster")
        Operator(cluster).execute("member_replace", name="n3")
        for name in cluster.names:
            with cluster.client(name) as kv:
                kv.put("k", bytes(MIB))
                with pytest.raises(Invalid):
                    kv.put("k", bytes(MIB + 1))


def test_a_restore_raises_the_limits_and_the_largest_value_takes_every_way(tmp_path: Path) -> None:
    with Cluster(tmp_path / "old", size=1) as old:
        old.start(request_bytes_max=REQUEST_OF_0_3)
        with old.client() as kv:
            kv.put("k", bytes(MIB))
        assert Ctl(old, tmp_path).run("snapshot", "save", "old.dkv")[0] == 0
    with Cluster(tmp_path / "new", size=2, options=["--log-keep-entries=16"]) as new:
        raised = ("--value-bytes-max=1536KiB", "--request-bytes-max=2MiB", f"--salt={'0' * 32}")
        for name in new.names:
            member = (f"--name={name}", f"--data-dir={new.data_dir(name)}")
            cluster = ("--initial-cluster=n1,n2", f"--certs={new.directory / 'certs'}")
            command = [*new.launcher(name), "restore", "old.dkv", *member, *cluster, *raised]
            subprocess.run(command, cwd=tmp_path, check=True)
        new.start()
        with new.client() as kv, kv.watch("k", previous=True) as watch:
            for _ in range(2):
                kv.put("k", LARGEST)
                event = watch.next(kv.timeout)
                assert event is not None
                assert event.value == LARGEST
            assert kv.txn([], [Do.copy("k", "l"), Do.get("k")]).succeeded
            for _ in range(40):  # so that a newcomer needs a snapshot
                kv.put("small", "v")
        name = Operator(new).add_next()
        with new.client(name) as kv:
            assert [item.value for item in kv.list()] == [LARGEST, LARGEST, b"v"]
            assert kv.status()["consensus"]["counters"]["snapshots_installed"]
        assert Ctl(new, tmp_path).run("snapshot", "save", "new.dkv")[0] == 0
        assert Ctl(new, tmp_path).run("snapshot", "inspect", "new.dkv")[0] == 0
