"""An authenticated client cannot exhaust a node's request slots or connection slots."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import zmq

from dkv._limits import MAX_OPERATIONS_PER_MESSAGE, MIB
from dkv._protocol.ops import operation
from tests.support.processes.attackers import ProtocolClient, reply_code
from tests.support.processes.cluster import Cluster, issue, ulimit
from tests.support.waiting import wait_until

_REQUEST_TIMEOUT_MS = 600_000
_TINY_RECEIVE_BUFFERS = ((zmq.RCVHWM, 1), (zmq.RCVBUF, 4_096), (zmq.SNDHWM, 0))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node with a large value."""
    with Cluster(tmp_path_factory.mktemp("exhaustion"), size=1) as cluster:
        cluster.start()
        with cluster.client() as kv:
            kv.put(b"big", bytes(MIB))
        yield cluster


def send_full_messages(
    client: ProtocolClient, message_count: int, op_name: str, /, **arguments: Any
) -> None:
    """Send messages that are full of the same operation."""
    ops = [operation(op_name, **arguments)] * MAX_OPERATIONS_PER_MESSAGE
    for _ in range(message_count):
        client.send(*ops, ttl_ms=_REQUEST_TIMEOUT_MS)


def count_in_flight(node: Cluster) -> int:
    with node.client() as kv:
        return int(kv.status().gateway.in_flight)


def test_requests_of_closed_connection_are_released(node: Cluster) -> None:
    with ProtocolClient(node, "n1", "reader", options=_TINY_RECEIVE_BUFFERS) as client:
        send_full_messages(client, 8, "get", key=b"big")
        wait_until(lambda: count_in_flight(node) > 7_000, "the requests are in flight")
    # The status request may count itself.
    wait_until(lambda: count_in_flight(node) <= 1, "the requests are released")


@pytest.mark.parametrize(
    "principal", ["reader", pytest.param("non-member", marks=pytest.mark.nightly)]
)
def test_one_key_cannot_keep_an_admin_from_connecting(tmp_path: Path, principal: str) -> None:
    """The principal "non-member" has a node certificate, but was never added to the cluster."""
    with Cluster(tmp_path, size=1) as cluster, ExitStack() as stack:
        issue(cluster.authority, tmp_path / "certs", "non-member", "node")
        cluster.nodes["n1"].wrapper = ulimit("-n 200")
        cluster.start()
        with ProtocolClient(cluster, "n1", "writer") as existing_client:
            max_connections = existing_client.request("status").results[0]["node"]["connections"][
                "clients_max"
            ]
            for _ in range(max_connections - 1):
                stack.enter_context(ProtocolClient(cluster, "n1", principal))
            with cluster.client() as kv:
                kv.put(b"k", b"v")
            assert reply_code(existing_client.request("members")) == "ok"
