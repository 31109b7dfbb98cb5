"""A cluster keeps working when clients use up all connections that its open-file limit allows."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from dkv._errors import DkvError
from dkv._protocol import ops
from tests.support.processes.cluster import Cluster, ulimit
from tests.support.waiting import wait_until


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes that may open 128 files each, which is enough for a dozen clients."""
    with Cluster(tmp_path, secure=False, wrapper=ulimit("-n 128")) as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


def exhaust_connections(cluster: Cluster, name: str, stack: ExitStack) -> None:
    """Keep opening clients until one reports that the node is full."""

    def is_next_client_rejected() -> bool:
        # A rejected client reports the reason only when its call times out.
        client = stack.enter_context(cluster.client(name, timeout=1.0))
        try:
            client.members()
        except DkvError as error:
            return "connection limit" in str(error)
        return False

    wait_until(is_next_client_rejected, f"{name} rejects a client")


def test_peers_reconnect_and_member_add_works_at_client_connection_limit(
    cluster: Cluster,
) -> None:
    with cluster.client("n1") as kv, ExitStack() as stack:
        kv.put(b"k", b"v")
        for name in cluster.names:
            exhaust_connections(cluster, name, stack)
            cluster.wait_for_log(name, "warning connections_full: ")
        for name in ("n2", "n3"):
            assert cluster.stop(name) == {name: 0}
            cluster.start(name)
            kv.put(name.encode(), b"restarted")
        kv.execute(ops.MemberAdd(name="n4", peer_address="127.0.0.1:9"))
        kv.put(b"k", b"w")
        assert all(process.poll() is None for process in cluster.processes.values())
