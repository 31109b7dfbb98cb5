"""A data directory that was put back from an old copy: its node ends, also if all others
have restarted meanwhile."""

import shutil
from contextlib import closing

from dkv.errors import ExitCode
from dkv_actors.storage.watermark import FileWatermarkStore
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until


def acknowledged(cluster: Cluster, name: str, disk: int) -> int:
    """The index up to which the watermark of `name` says that `disk` has the log."""
    with closing(FileWatermarkStore(cluster.data_dir(name) / "watermark")) as file:
        watermark = file.read()
    assert watermark is not None
    return dict(watermark.acknowledged).get(disk, 0)


def test_a_node_on_an_old_copy_ends_and_the_others_go_on(cluster: Cluster) -> None:
    name = next(n for n in cluster.names if n != cluster.leader())
    copy = cluster.directory / "copy"
    cluster.stop(name)
    shutil.copytree(cluster.data_dir(name), copy)
    cluster.start(name)
    cluster.wait_serving(name)
    with cluster.client(name) as kv:
        status = kv.status()["consensus"]
        for number in range(20):
            kv.put(b"%d" % number, b"v")
    cluster.wait_serving(name)  # so it has all entries
    others = [n for n in cluster.names if n != name]
    wait_until(
        lambda: all(acknowledged(cluster, n, status["disk"]) > status["last"] for n in others),
        "the others have written down that it has more than the copy",
    )
    cluster.kill(name)
    shutil.rmtree(cluster.data_dir(name))
    shutil.copytree(copy, cluster.data_dir(name))
    for other in others:
        cluster.kill(other)
    cluster.start(*others)
    cluster.wait_serving(*others)
    for _ in range(2):  # a second start fails too
        cluster.start(name)
        assert cluster.wait(name) == ExitCode.STORAGE_FAULT
    assert "this disk lost entries it had acknowledged" in cluster.read_log(name)
    with cluster.client() as kv:
        assert kv.count(b"") == 20
