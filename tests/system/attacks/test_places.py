"""A client with a good certificate that tries to take a node's places or its time from others."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import zmq

from dkv.limits import MAX_OPERATIONS_PER_MESSAGE, MIB
from dkv.protocol.ops import operation
from tests.support.processes.attackers import ProtocolClient, reply_code
from tests.support.processes.cluster import Cluster, issue
from tests.support.waiting import wait_until

_TTL_MS = 600_000
_READS_NOTHING = ((zmq.RCVHWM, 1), (zmq.RCVBUF, 4_096), (zmq.SNDHWM, 0))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node with a large value."""
    with Cluster(tmp_path_factory.mktemp("places"), size=1) as cluster:
        cluster.start()
        with cluster.client() as kv:
            kv.put(b"big", bytes(MIB))
        yield cluster


def ask_many(caller: ProtocolClient, messages: int, name: str, /, **arguments: Any) -> None:
    """Send messages that are full of the same operation."""
    ops = [operation(name, **arguments)] * MAX_OPERATIONS_PER_MESSAGE
    for _ in range(messages):
        caller.send(*ops, ttl_ms=_TTL_MS)


def in_flight(node: Cluster) -> int:
    with node.client() as kv:
        return int(kv.status()["gateway"]["in_flight"])


def test_requests_of_a_connection_that_has_ended_are_forgotten(node: Cluster) -> None:
    with ProtocolClient(node, "n1", "reader", options=_READS_NOTHING) as caller:
        ask_many(caller, 8, "get", key=b"big")
        wait_until(lambda: in_flight(node) > 7_000, "the requests are there")
    wait_until(lambda: in_flight(node) <= 1, "they are forgotten")


@pytest.mark.parametrize("who", ["reader", "former"])
def test_one_key_cannot_keep_an_admin_from_connecting(tmp_path: Path, who: str) -> None:
    """`former` is the certificate of a node that was never invited."""
    with Cluster(tmp_path, size=1) as cluster, ExitStack() as held:
        issue(cluster.authority, tmp_path / "certs", "former", "node")
        cluster.ulimit = "-n 200"
        cluster.start()
        with ProtocolClient(cluster, "n1", "writer") as first:
            places = first.request("status").results[0]["node"]["connections"]["clients_max"]
            for _ in range(places - 1):
                held.enter_context(ProtocolClient(cluster, "n1", who))
            with cluster.client(timeout=8.0) as kv:
                kv.put(b"k", b"v")
            assert reply_code(first.request("members")) == "ok"
