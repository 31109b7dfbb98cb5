"""A node whose disk suddenly fills up rejects writes, but can restart and serve reads."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from dkv.client import RequestError, Unavailable
from dkv.errors import Code
from tests.support.processes.cluster import Cluster
from tests.support.processes.disk import Disk
from tests.support.processes.namespaces import sandbox_skip_reason
from tests.support.processes.network import run_privileged
from tests.support.waiting import wait_until


class SmallDiskCluster(Cluster):
    """One node on its own small file system."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 1)
        self.disk = Disk(directory / "disk", 64)

    def data_dir(self, name: str) -> Path:
        return self.disk.data


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SmallDiskCluster]:
    if sandbox_skip_reason():
        pytest.skip(sandbox_skip_reason())
    with SmallDiskCluster(tmp_path / "cluster") as cluster:
        yield cluster
    run_privileged("umount", str(cluster.disk.mount_point))


def test_node_restarts_on_full_disk_and_rejects_writes_until_space_is_freed(
    cluster: SmallDiskCluster,
) -> None:
    cluster.start()
    cluster.wait_serving()
    with cluster.client() as kv:
        kv.put(b"k", b"v")
    with cluster.client(timeout=2.0) as kv:
        cluster.disk.fill(0)  # Leave no free bytes.
        # The write succeeds only if the node has just released its emergency reserve.
        with suppress(RequestError):
            # The value is larger than the space that is preallocated for the WAL of log.db.
            kv.put(b"more", bytes(1_000_000))
    # The node may already have exited because of the failed write.
    cluster.kill("n1")
    cluster.start()
    cluster.wait_serving()
    with cluster.client() as kv:
        assert kv.get(b"k") is not None
        with pytest.raises(Unavailable) as exc_info:
            kv.put(b"more", b"v")
        # `applied` states whether a failed request took effect.
        assert (exc_info.value.code, exc_info.value.applied) == (Code.DISK_LOW, "no")
        cluster.disk.free()

        def try_put() -> bool:
            try:
                kv.put(b"more", b"v")
            except Unavailable:
                return False
            return True

        wait_until(try_put, "the node accepts writes again")
