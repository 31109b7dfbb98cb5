"""More clients than a node may open files for.

The usual causes are a shell's limit, and programs that keep their clients open.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from dkv.client import Client
from dkv.errors import DkvError
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

FULL = "it takes no more clients (its log says what to do)"


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes that may open 128 files each, which is enough for a dozen clients."""
    with Cluster(tmp_path, secure=False) as cluster:
        cluster.ulimit = "-n 128"
        cluster.start()
        cluster.wait_serving()
        yield cluster


def crowd(cluster: Cluster, name: str, held: ExitStack) -> str:
    """Connect clients that stay until one is refused. Returns the error of that client."""
    for _ in range(50):
        client: Client = held.enter_context(cluster.client(name, timeout=3.0))
        try:
            client.members()
        except DkvError as error:
            return str(error)
    return "fifty were let in"


def test_members_reconnect_and_the_cluster_grows_while_clients_take_all_places(
    small: Cluster,
) -> None:
    with small.client("n1") as kv, ExitStack() as held:
        kv.put(b"k", b"v")
        for name in small.names:
            assert FULL in crowd(small, name, held)
            wait_until(lambda: "warning connections_full: " in small.read_log(name), "it says so")  # noqa: B023
        for name in ("n2", "n3"):
            assert small.stop(name) == {name: 0}
            small.start(name)
            kv.put(name.encode(), b"is back, or the other one leads")
        kv.execute("member_add", name="n4", peer_address="127.0.0.1:9")
        kv.put(b"k", b"w")
        assert all(process.poll() is None for process in small.processes.values())
