"""Small requests with large replies: how much memory one connection can make a node use."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from dkv.limits import MIB
from dkv.protocol.ops import operation
from tests.support.processes.attackers import ProtocolClient
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

_ALLOWED_MIB = 64
_REPLIES = 300  # of a MiB each
_TAILS = 1_000  # of 256 KiB: keys, for they show no values
_TTL_MS = 2_000
# A node ends such a connection after some seconds. Sends after that must not block.
_TAKES_NOTHING = ((zmq.RCVHWM, 1), (zmq.RCVBUF, 4_096), (zmq.SNDHWM, 0))
_GET = operation("get", key=b"big")
_UNREAD: dict[str, dict[str, Any]] = {
    "get": {"key": b"big"},
    "list": {},
    "snapshot": {},
    "tail": {},
}


class Node:
    """One node with a large value, and its memory. `last` is the entry before many long keys."""

    def __init__(self, cluster: Cluster, last: int) -> None:
        self.cluster = cluster
        self.last = last
        self._status = Path(f"/proc/{cluster.processes['n1'].pid}/status")
        self._normal = self._kib("VmRSS")

    def _kib(self, field: str) -> int:
        lines = self._status.read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(field))

    @property
    def growth_mib(self) -> int:
        """The highest memory use so far, beyond that before the first attack."""
        return (self._kib("VmHWM") - self._normal) // 1_024

    def wait_idle(self) -> None:
        """Wait until every request has its answer or is past its deadline.

        Others are served meanwhile.
        """
        with self.cluster.client() as kv:
            wait_until(lambda: kv.status()["gateway"]["in_flight"] <= 1, "nothing is under way")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """All attacks share this node, so what one of them leaves behind counts for the next."""
    with Cluster(tmp_path_factory.mktemp("unread"), size=1) as cluster:
        cluster.start()
        with cluster.client() as kv:
            kv.put(b"big", bytes(MIB))
            kv.get(b"big")
            last = kv.tail()["last"]
            for number in range(70):
                kv.put(b"%04d" % number * 1_000, b"")
        yield Node(cluster, last)


@pytest.mark.parametrize("op", _UNREAD)
def test_unread_replies_do_not_fill_the_memory(node: Node, op: str) -> None:
    fields = {"after": node.last} if op == "tail" else _UNREAD[op]
    with ProtocolClient(node.cluster, "n1", "admin", options=_TAKES_NOTHING) as caller:
        for _ in range(_TAILS if op == "tail" else _REPLIES):
            caller.send(operation(op, **fields), ttl_ms=_TTL_MS)
            time.sleep(0.005)  # a node looks at few tails at a time
        node.wait_idle()
        assert node.growth_mib < _ALLOWED_MIB


@pytest.mark.parametrize("per_message", [1, 100])
def test_many_large_replies_at_once_are_sent_without_filling_the_memory(
    node: Node, per_message: int
) -> None:
    with ProtocolClient(node.cluster, "n1", "reader") as caller:
        for _ in range(_REPLIES // per_message):
            caller.send(*[_GET] * per_message, ttl_ms=60_000)
        heard = 0
        while heard < _REPLIES:
            results = caller.receive().results
            assert [len(value) for value, *_rest in results] == [MIB] * len(results)
            heard += len(results)
        assert node.growth_mib < _ALLOWED_MIB
