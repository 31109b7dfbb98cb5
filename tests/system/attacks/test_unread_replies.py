"""Small requests with large replies must not exhaust a node's memory."""

import time
from collections.abc import Iterator
from typing import Any

import pytest
import zmq

from dkv._limits import MIB
from dkv._protocol import ops
from dkv._protocol.ops import operation
from tests.support.processes.attackers import ProtocolClient
from tests.support.processes.cluster import Cluster
from tests.support.processes.memory import MemoryMonitor
from tests.support.waiting import wait_until

_MAX_GROWTH_MIB = 64
# Each reply holds a value of 1 MiB.
_REQUEST_COUNT = 300
# `tail` returns log entries without their values, so its replies only reach 256 KiB.
_TAIL_REQUEST_COUNT = 1_000
# The node drops a request that it has not answered within this time.
_TTL_MS = 2_000
# The node disconnects a client that does not read. SNDHWM=0 keeps later sends from blocking.
_TINY_RECEIVE_BUFFERS = ((zmq.RCVHWM, 1), (zmq.RCVBUF, 4_096), (zmq.SNDHWM, 0))
_GET = operation("get", key=b"big")
_ARGUMENTS_BY_OP: dict[str, dict[str, Any]] = {
    "get": {"key": b"big"},
    "list": {},
    "snapshot": {},
    "tail": {},
}


class Node:
    """The node under attack. The log entries after `index_before_long_keys` have long keys."""

    def __init__(self, cluster: Cluster, index_before_long_keys: int) -> None:
        self.cluster = cluster
        self.index_before_long_keys = index_before_long_keys
        self.memory = MemoryMonitor(cluster.processes["n1"].pid)

    def wait_idle(self) -> None:
        """Wait until every request, except for the status request, has completed or expired."""
        with self.cluster.client() as kv:
            wait_until(lambda: kv.status().gateway.in_flight <= 1, "the node is idle")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node that all tests share, so that memory leaks accumulate and are detected."""
    with Cluster(tmp_path_factory.mktemp("unread"), size=1) as cluster:
        cluster.start()
        with cluster.client() as kv:
            kv.put(b"big", bytes(MIB))
            kv.get(b"big")
            index_before_long_keys = kv.execute(ops.Tail()).result["last_index"]
            for number in range(70):
                kv.put(b"%04d" % number * 1_000, b"")
        yield Node(cluster, index_before_long_keys)


@pytest.mark.parametrize(
    "op",
    ["get", *(pytest.param(op, marks=pytest.mark.nightly) for op in ("list", "snapshot", "tail"))],
)
def test_unread_replies_use_bounded_memory(node: Node, op: str) -> None:
    fields = {"after": node.index_before_long_keys} if op == "tail" else _ARGUMENTS_BY_OP[op]
    with ProtocolClient(node.cluster, "n1", "admin", options=_TINY_RECEIVE_BUFFERS) as client:
        for _ in range(_TAIL_REQUEST_COUNT if op == "tail" else _REQUEST_COUNT):
            client.send(operation(op, **fields), ttl_ms=_TTL_MS)
            # Pace the requests, because a node only handles a few `tail` requests at a time.
            time.sleep(0.005)
        node.wait_idle()
        assert node.memory.peak_growth_mib < _MAX_GROWTH_MIB


@pytest.mark.parametrize("per_message", [1, 100])
def test_burst_of_large_replies_uses_bounded_memory(node: Node, per_message: int) -> None:
    with ProtocolClient(node.cluster, "n1", "reader") as client:
        for _ in range(_REQUEST_COUNT // per_message):
            client.send(*[_GET] * per_message, ttl_ms=60_000)
        result_count = 0
        while result_count < _REQUEST_COUNT:
            results = client.receive().results
            assert [len(value) for value, *_rest in results] == [MIB] * len(results)
            result_count += len(results)
        assert node.memory.peak_growth_mib < _MAX_GROWTH_MIB
