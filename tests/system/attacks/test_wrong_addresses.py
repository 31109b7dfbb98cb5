"""Mistakes that give a member a wrong address for a while. Nothing of them is left afterwards."""

import shutil

import pytest

from dkv.errors import ExitCode
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until


def test_a_mistyped_address_is_forgotten_when_the_node_is_started_with_the_right_one(
    cluster: Cluster,
) -> None:
    """n1 runs all the time, and is needed for a majority."""
    cluster.stop("n3")
    cluster.stop("n2")
    right = cluster.peer_ports["n2"]
    listens = f"127.0.0.1:{right}"
    (cluster.peer_ports["n2"],) = free_ports(1)
    cluster.start("n2", listen_peer_address=listens)
    with cluster.client("n1") as kv:
        known = f"127.0.0.1:{cluster.peer_ports['n2']}"
        wait_until(lambda: known in str(kv.status()["node"]["unreachable"]), "n1 believes it")
    cluster.stop("n2")
    cluster.peer_ports["n2"] = right
    cluster.start("n2")
    cluster.wait_serving("n1", "n2")


@pytest.mark.parametrize("lacks_nothing", [False, True])
def test_a_copy_that_was_started_beside_a_node_does_not_keep_it_out(
    cluster: Cluster, lacks_nothing: bool
) -> None:
    """The copy ends, at the latest when it misses a write. The original goes on."""
    name = next(n for n in cluster.names if n != cluster.leader())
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

    if not lacks_nothing:
        write()
    cluster.wait_serving(name)
    original = cluster.processes.pop(name)
    ports = cluster.peer_ports[name], cluster.client_ports[name]
    cluster.peer_ports[name], cluster.client_ports[name] = free_ports(2)
    cluster.start(name, data_dir=str(copy))
    if lacks_nothing:
        wait_until(lambda: " leader: " in cluster.read_log(name).split(str(copy))[-1], "it runs")
        write()
    assert cluster.wait(name) == ExitCode.STORAGE_FAULT
    cluster.processes[name] = original
    cluster.peer_ports[name], cluster.client_ports[name] = ports
    with cluster.client() as kv:
        kv.put(b"k", b"v")
    cluster.wait_serving(name)  # it answers only what the leader confirms
    assert original.poll() is None
