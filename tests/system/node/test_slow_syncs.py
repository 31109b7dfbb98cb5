"""Nodes whose fsync calls are slow or hang. The preloaded slow_syncs.c injects the delay."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.c_compiler import NEEDS_PRELOAD, find_c_compiler
from tests.support.processes.metrics_cluster import MetricsCluster
from tests.support.waiting import wait_until

pytestmark = NEEDS_PRELOAD


class SlowSyncCluster(MetricsCluster):
    """A cluster with an adjustable fsync delay per node."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._library = directory / "slow_syncs.so"
        source = Path(__file__).with_name("slow_syncs.c")
        subprocess.run(
            [str(find_c_compiler()), "-shared", "-fPIC", "-o", self._library, source], check=True
        )

    def launcher(self, name: str) -> list[str]:
        variables = [f"LD_PRELOAD={self._library}", f"SYNC_DELAY={self.directory / name}.delay"]
        return ["env", *variables, *super().launcher(name)]

    def set_sync_delay(self, ms: int, *names: str) -> None:
        """Set the delay for `names` (default: all nodes), through the size of a control file."""
        for name in names or self.names:
            with (self.directory / f"{name}.delay").open("ab") as file:
                file.truncate(ms)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SlowSyncCluster]:
    with SlowSyncCluster(tmp_path / "cluster") as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


def test_gets_do_not_wait_for_fsync_of_puts(cluster: SlowSyncCluster) -> None:
    """If they waited, only about one get would complete per put."""
    with cluster.client(cluster.leader()) as kv, ThreadPoolExecutor() as pool:
        cluster.set_sync_delay(100)
        kv.put(b"k", b"the first slow sync")
        cluster.set_sync_delay(500)
        puts = pool.submit(lambda: [kv.put(b"other", b"") for _ in range(6)])
        get_count = 0
        while not puts.done():
            get_count += kv.get(b"k") is not None
        assert get_count > 4 * len(puts.result())
        cluster.set_sync_delay(100)
    assert cluster.stop() == dict.fromkeys(cluster.names, 0)


def test_leader_with_hung_fsync_fails_liveness_and_is_replaced(cluster: SlowSyncCluster) -> None:
    leader = cluster.leader()
    followers = [name for name in cluster.names if name != leader]
    with (
        cluster.client(leader) as old_leader,
        cluster.client(*followers) as kv,
        ThreadPoolExecutor() as pool,
    ):
        for _ in range(20):
            old_leader.put(b"k", b"old")
        cluster.set_sync_delay(10**6, leader)
        kv.put(b"stalls", b"")
        assert "log" in cluster.wait_for_status(leader, "/livez", 503)
        assert cluster.read_metric(leader, "dkv_raft_term") > 0
        wait_until(
            lambda: any(cluster.read_metric(name, "dkv_raft_is_leader") for name in followers),
            "another node becomes leader",
        )
        kv.put(b"k", b"new")
        pending_read = pool.submit(old_leader.get, b"k")
        cluster.set_sync_delay(0, leader)
        item = pending_read.result()
        assert item is not None
        assert item.value == b"new"
    cluster.wait_for_status(leader, "/readyz", 200)
