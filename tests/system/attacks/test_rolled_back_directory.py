"""A node whose data directory was replaced by an older copy must not rejoin the cluster.

It has lost entries that it acknowledged. Its peers detect that even after a restart, because they
persist each member's acknowledged index in the watermark.
"""

import shutil
from contextlib import closing

from dkv._errors import ExitCode
from dkv_actors.runtime.storage.watermark import FileWatermarkStore
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until


def read_acknowledged_index(cluster: Cluster, name: str, disk_id: int) -> int:
    """Return the log index that the node `name` has recorded for the peer with `disk_id`."""
    with closing(FileWatermarkStore(cluster.data_dir(name) / "watermark")) as file:
        watermark = file.read()
    assert watermark is not None
    return dict(watermark.acknowledged).get(disk_id, 0)


def test_rolled_back_node_exits_and_cluster_keeps_serving(cluster: Cluster) -> None:
    name = cluster.follower()
    copy = cluster.directory / "copy"
    cluster.stop(name)
    shutil.copytree(cluster.data_dir(name), copy)
    cluster.start(name)
    cluster.wait_serving(name)
    with cluster.client(name) as kv:
        status = kv.status().consensus
        for number in range(20):
            kv.put(b"%d" % number, b"v")
    # A linearizable read ensures that the node has all entries.
    cluster.wait_serving(name)
    peers = [n for n in cluster.names if n != name]
    wait_until(
        lambda: all(
            read_acknowledged_index(cluster, n, status.disk_id) > status.last_index for n in peers
        ),
        "the peers record an index beyond the end of the copy",
    )
    cluster.kill(name)
    shutil.rmtree(cluster.data_dir(name))
    shutil.copytree(copy, cluster.data_dir(name))
    for peer in peers:
        cluster.kill(peer)
    cluster.start(*peers)
    cluster.wait_serving(*peers)
    # The second start must fail like the first.
    for _ in range(2):
        cluster.start(name)
        assert cluster.wait(name) == ExitCode.STORAGE_FAULT
    assert f"dkvctl member replace {name}" in cluster.read_log(name)
    with cluster.client() as kv:
        assert kv.count(b"") == 20
