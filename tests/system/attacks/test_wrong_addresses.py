"""A cluster recovers after a member has temporarily advertised a wrong address."""

import shutil

import pytest

from dkv._errors import ExitCode
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until


def test_restart_with_correct_address_replaces_mistyped_address(
    cluster: Cluster,
) -> None:
    """Node n1 learns the wrong address of n2, and must reach n2 again to form a quorum."""
    cluster.stop("n3")
    cluster.stop("n2")
    correct_port = cluster.nodes["n2"].peer_port
    listen_address = f"127.0.0.1:{correct_port}"
    (cluster.nodes["n2"].peer_port,) = free_ports(1)
    cluster.start("n2", listen_peer_address=listen_address)
    with cluster.client("n1") as kv:
        wrong_address = f"127.0.0.1:{cluster.nodes['n2'].peer_port}"
        wait_until(
            lambda: wrong_address in str(kv.status().node.unreachable_peers),
            "n1 tries the wrong address",
        )
    cluster.stop("n2")
    cluster.nodes["n2"].peer_port = correct_port
    cluster.start("n2")
    cluster.wait_serving("n1", "n2")


@pytest.mark.parametrize(
    "is_copy_up_to_date", [False, pytest.param(True, marks=pytest.mark.nightly)]
)
def test_clone_of_running_node_does_not_displace_original(
    cluster: Cluster, is_copy_up_to_date: bool
) -> None:
    """A process started on a copy of the data directory exits once it has missed a write."""
    name = cluster.follower()
    cluster.stop(name)
    copy = cluster.directory / "copy"
    shutil.copytree(cluster.data_dir(name), copy)
    cluster.start(name)
    cluster.wait_serving(name)
    others = [n for n in cluster.names if n != name]

    def write() -> None:
        with cluster.client(*others) as kv:
            for number in range(20):
                kv.put(b"%d" % number, b"v")

    if not is_copy_up_to_date:
        write()
    cluster.wait_serving(name)
    original = cluster.processes.pop(name)
    original_ports = cluster.nodes[name].peer_port, cluster.nodes[name].client_port
    cluster.nodes[name].peer_port, cluster.nodes[name].client_port = free_ports(2)
    cluster.start(name, data_dir=str(copy))
    if is_copy_up_to_date:
        wait_until(
            lambda: " leader: " in cluster.read_log(name).split(str(copy))[-1],
            "the clone finds the leader",
        )
        write()
    # The clone lacks entries that the original acknowledged, so it concludes that it lost data.
    assert cluster.wait(name) == ExitCode.STORAGE_FAULT
    cluster.processes[name] = original
    cluster.nodes[name].peer_port, cluster.nodes[name].client_port = original_ports
    with cluster.client() as kv:
        kv.put(b"k", b"v")
    # A linearizable read proves that the leader reaches the original node again.
    cluster.wait_serving(name)
    assert original.poll() is None
