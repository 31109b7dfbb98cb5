"""Nodes whose syncs become slow, or do not end."""

import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.storage.crash.recording import compiler
from tests.system.monitoring.test_metrics import Watched

pytestmark = pytest.mark.skipif(compiler() is None, reason="no C compiler is installed")


class Delayed(Watched):
    """A cluster whose syncs take as long as the test says."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._library = directory / "slow_syncs.so"
        source = Path(__file__).with_name("slow_syncs.c")
        subprocess.run(
            [str(compiler()), "-shared", "-fPIC", "-o", self._library, source], check=True
        )

    def launcher(self, name: str) -> list[str]:
        told = [f"LD_PRELOAD={self._library}", f"SYNC_DELAY={self.directory / name}.delay"]
        return ["env", *told, *super().launcher(name)]

    def delay(self, ms: int, *names: str) -> None:
        for name in names or self.names:
            with (self.directory / f"{name}.delay").open("ab") as file:
                file.truncate(ms)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Delayed]:
    with Delayed(tmp_path / "cluster") as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


def test_gets_do_not_wait_for_the_syncs_of_puts(cluster: Delayed) -> None:
    """Otherwise about one get would be answered for each put."""
    with cluster.client(cluster.leader()) as kv, ThreadPoolExecutor() as pool:
        cluster.delay(100)
        kv.put(b"k", b"the first slow sync")
        cluster.delay(500)
        puts = pool.submit(lambda: [kv.put(b"other", b"") for _ in range(6)])
        gets = 0
        while not puts.done():
            gets += kv.get(b"k") is not None
        assert gets > 4 * len(puts.result())
        cluster.delay(100)
    assert cluster.stop() == dict.fromkeys(cluster.names, 0)


def test_a_leader_whose_sync_does_not_end_is_replaced_and_reported(cluster: Delayed) -> None:
    leader = cluster.leader()
    others = [name for name in cluster.names if name != leader]
    with cluster.client(leader) as old, cluster.client(*others) as kv, ThreadPoolExecutor() as pool:
        for _ in range(20):
            old.put(b"k", b"old")
        cluster.delay(10**6, leader)
        kv.put(b"stalls", b"")
        assert "log" in cluster.until(leader, "/livez", 503)
        assert cluster.value(leader, "dkv_raft_term") > 0
        give_up = time.monotonic() + cluster.wait_timeout_s
        while not any(cluster.value(name, "dkv_raft_is_leader") for name in others):
            assert time.monotonic() < give_up
        kv.put(b"k", b"new")
        read = pool.submit(old.get, b"k")
        cluster.delay(0, leader)
        found = read.result()
        assert found is not None
        assert found.value == b"new"
    cluster.until(leader, "/readyz", 200)
