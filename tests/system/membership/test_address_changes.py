"""All nodes of a cluster move to new addresses at the same time."""

from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator


@pytest.mark.nightly
def test_cluster_grown_from_one_node_can_change_all_addresses(tmp_path: Path) -> None:
    """Addresses on the command line take precedence over the addresses that a node has saved."""
    with Cluster(tmp_path / "cluster", 1) as cluster:
        cluster.serve()
        cluster.stop()
        cluster.start(initial_cluster_state="existing")
        cluster.wait_serving()
        operator = Operator(cluster)
        operator.add_next()
        operator.add_next()
        with cluster.client() as kv:
            kv.put(b"before", b"1")
        assert set(cluster.stop().values()) == {0}
        cluster.reassign_ports()
        # Start every node with a complete --initial-cluster.
        for node in cluster.nodes.values():
            node.joins = False
        cluster.serve()
        with cluster.client("n3") as kv:
            assert kv.get(b"before")
