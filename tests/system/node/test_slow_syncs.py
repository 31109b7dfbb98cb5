"""Nodes whose fsync calls are slow or hang. The preloaded slow_syncs.c injects the delay."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dkv._limits import MIB
from tests.support.external.c_compiler import NEEDS_PRELOAD, build_library
from tests.support.processes.cluster import Cluster
from tests.support.processes.metrics import read_metric, wait_for_status
from tests.support.waiting import wait_until

pytestmark = NEEDS_PRELOAD


def set_sync_delay(cluster: Cluster, ms: int, *names: str) -> None:
    """Set the delay for `names` (default: all nodes), through the size of a control file."""
    for name in names or cluster.names:
        with (cluster.directory / f"{name}.delay").open("ab") as file:
            file.truncate(ms)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster with an adjustable fsync delay per node. The test must start it."""
    library = build_library(Path(__file__).with_name("slow_syncs.c"), tmp_path)
    with Cluster(tmp_path, metrics=True) as cluster:
        for name, node in cluster.nodes.items():
            node.wrapper = ["env", f"LD_PRELOAD={library}", f"SYNC_DELAY={tmp_path / name}.delay"]
        yield cluster


@pytest.mark.nightly
def test_gets_do_not_wait_for_the_fsync_of_a_slow_disk(cluster: Cluster) -> None:
    follower = cluster.serve().follower()
    with cluster.client(follower) as local, cluster.client(cluster.leader()) as kv:
        set_sync_delay(cluster, 200, follower)
        local.put(b"k", b"the first slow sync")
        set_sync_delay(cluster, 10**6, follower)
        kv.put(b"stalls", b"")
        assert "log" in wait_for_status(cluster, follower, "/livez", 503)
        assert local.get(b"k", consistency="serializable") is not None
        set_sync_delay(cluster, 100)
    assert cluster.stop() == dict.fromkeys(cluster.names, 0)


def test_leader_with_hung_fsync_fails_liveness_and_is_replaced(cluster: Cluster) -> None:
    leader = cluster.serve().leader()
    followers = [name for name in cluster.names if name != leader]
    with (
        cluster.client(leader) as old_leader,
        cluster.client(*followers) as kv,
        ThreadPoolExecutor() as pool,
    ):
        for _ in range(20):
            old_leader.put(b"k", b"old")
        set_sync_delay(cluster, 10**6, leader)
        kv.put(b"stalls", b"")
        assert "log" in wait_for_status(cluster, leader, "/livez", 503)
        assert read_metric(cluster, leader, "dkv_raft_term") > 0
        wait_until(
            lambda: any(read_metric(cluster, name, "dkv_raft_is_leader") for name in followers),
            "another node becomes leader",
        )
        kv.put(b"k", b"new")
        pending_read = pool.submit(old_leader.get, b"k")
        set_sync_delay(cluster, 0, leader)
        item = pending_read.result()
        assert item is not None
        assert item.value == b"new"
    wait_for_status(cluster, leader, "/readyz", 200)


@pytest.mark.nightly
def test_slowest_supported_disks_elect_a_leader_and_keep_it_while_the_log_shrinks(
    cluster: Cluster,
) -> None:
    """Shrinking log.db takes six syncs in one turn, which together last longer than a stall."""
    cluster.options.append("--log-keep-bytes=16MiB")
    old_leader = cluster.serve().leader()
    with cluster.client(timeout=120) as kv:
        for _ in range(16):
            kv.put(b"large", bytes(MIB))
        set_sync_delay(cluster, 600)
        kv.put(b"k", b"the first slow sync")
        cluster.kill(old_leader)
        kv.put(b"k", b"after the election")
        leader = kv.members().leader
        assert cluster.log_messages(leader, "disk_slow")
        with kv.pipeline() as pipeline:
            for _ in range(8):
                pipeline.put(b"large", bytes(MIB))
        for _ in range(6):
            kv.put(b"k", b"v")
        assert not cluster.log_messages(leader, "stalled")
