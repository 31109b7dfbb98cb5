"""A disk that is filled completely in one step: the node refuses writes, also after a restart."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv.client import RequestError, Unavailable
from dkv.errors import Code
from tests.support.processes.cluster import Cluster
from tests.support.processes.disk import Disk
from tests.support.processes.namespaces import sandbox_skip_reason
from tests.support.processes.network import run_privileged
from tests.support.waiting import WAIT_TIMEOUT_S


class Small(Cluster):
    """One node on its own small file system."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 1)
        self.disk = Disk(directory / "disk", 64)

    def data_dir(self, name: str) -> Path:
        return self.disk.data


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Small]:
    if sandbox_skip_reason():
        pytest.skip(sandbox_skip_reason())
    with Small(tmp_path / "cluster") as cluster:
        yield cluster
    run_privileged("umount", str(cluster.disk.mount_point))


def test_a_node_starts_again_on_a_full_disk_and_refuses_writes_until_there_is_room(
    small: Small,
) -> None:
    small.start()
    small.wait_serving()
    with small.client() as kv:
        kv.put(b"k", b"v")
    with small.client(timeout=2.0) as kv:
        small.disk.fill(0)
        with pytest.raises(RequestError):
            kv.put(b"more", bytes(1_000_000))  # more than log.db's WAL has in advance
    small.kill("n1")  # if the full disk has not ended it
    small.start()
    small.wait_serving()
    with small.client() as kv:
        assert kv.get(b"k") is not None
        with pytest.raises(Unavailable) as refused:
            kv.put(b"more", b"v")
        assert (refused.value.code, refused.value.applied) == (Code.DISK_LOW, "no")
        small.disk.free()
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            try:
                kv.put(b"more", b"v")
                break
            except Unavailable:
                assert time.monotonic() < give_up
