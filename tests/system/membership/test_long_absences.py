"""A node restarts after the membership has changed during its downtime."""

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator


@pytest.mark.nightly
def test_restarted_node_follows_leader_that_joined_during_its_downtime(cluster: Cluster) -> None:
    """The node has neither the new member's address in its options nor its certificate on disk."""
    operator = Operator(cluster)
    initial_members = cluster.format_members(cluster.names)
    offline_node = next(n for n in cluster.names if n != operator.leader())
    cluster.stop(offline_node)
    new_member = operator.add_next()
    (cluster.certs / f"{new_member}.cert").unlink()
    operator.transfer(new_member)
    with cluster.client(new_member) as kv:
        kv.put(b"k", b"v")
    cluster.start(offline_node, initial_cluster=initial_members)
    with cluster.client(offline_node) as kv:
        item = kv.get(b"k")
    assert item is not None
    assert operator.leader() == new_member
