"""Clusters that move to other addresses, with all nodes at once."""

from pathlib import Path

from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator


def test_a_cluster_that_grew_from_one_node_can_move(tmp_path: Path) -> None:
    """Each node is told all new addresses. Typed addresses win over saved ones."""
    with Cluster(tmp_path / "cluster", 1) as cluster:
        cluster.start()
        cluster.wait_serving()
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
        cluster.joined.clear()
        cluster.start()
        cluster.wait_serving()
        with cluster.client("n3") as kv:
            assert kv.get(b"before")
