"""A node that was away returns to a cluster that has changed meanwhile."""

from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator


def test_a_returning_node_follows_a_leader_that_joined_meanwhile(cluster: Cluster) -> None:
    """The node was never told the new member's address, and does not have its certificate."""
    operator = Operator(cluster)
    told = {
        option: flag.partition("=")[2]
        for flag in cluster.flags("n1")
        for option in ("initial-cluster", "advertise-nodes")
        if flag.startswith(f"--{option}=")
    }
    away = next(n for n in cluster.names if n != operator.leader())
    cluster.stop(away)
    new = operator.add_next()
    (cluster.directory / "certs" / f"{new}.cert").unlink()
    operator.transfer(new)
    with cluster.client(new) as kv:
        kv.put(b"k", b"v")
    cluster.start(away, **told)
    with cluster.client(away) as kv:
        item = kv.get(b"k")
    assert item is not None
    assert operator.leader() == new
