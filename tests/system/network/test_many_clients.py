"""A cluster keeps working when clients use up all connections that its open-file limit allows."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from dkv.client import Client
from dkv.errors import DkvError
from tests.support.processes.cluster import Cluster

CONNECTION_LIMIT_MESSAGE = "the node has reached its connection limit (see its log)"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes that may open 128 files each, which is enough for a dozen clients."""
    with Cluster(tmp_path, secure=False) as cluster:
        cluster.ulimit = "-n 128"
        cluster.start()
        cluster.wait_serving()
        yield cluster


def exhaust_connections(cluster: Cluster, name: str, stack: ExitStack) -> str:
    """Keep opening clients until the node rejects one, and return that client's error message."""
    for _ in range(50):
        client: Client = stack.enter_context(cluster.client(name, timeout=3.0))
        try:
            client.members()
        except DkvError as error:
            return str(error)
    raise AssertionError("the node accepted all 50 clients")


def test_peers_reconnect_and_member_add_works_at_client_connection_limit(
    cluster: Cluster,
) -> None:
    with cluster.client("n1") as kv, ExitStack() as stack:
        kv.put(b"k", b"v")
        for name in cluster.names:
            assert CONNECTION_LIMIT_MESSAGE in exhaust_connections(cluster, name, stack)
            cluster.wait_for_log(name, "warning connections_full: ")
        for name in ("n2", "n3"):
            assert cluster.stop(name) == {name: 0}
            cluster.start(name)
            kv.put(name.encode(), b"restarted")
        kv.execute("member_add", name="n4", peer_address="127.0.0.1:9")
        kv.put(b"k", b"w")
        assert all(process.poll() is None for process in cluster.processes.values())
