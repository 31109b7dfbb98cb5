"""How the file descriptors of a process are divided, and ending a connection by its descriptor."""

import os
import socket

import pytest

from dkv.limits import MAX_CONNECTIONS, MAX_PEER_CONNECTIONS
from dkv_actors.net.descriptors import (
    SocketHandle,
    capacity_advice,
    compute_connection_limits,
    is_traffic_counted,
    read_traffic,
)


@pytest.mark.parametrize("limit", [128, 256, 1_024, 4_096, 16_384])
def test_descriptors_are_left_for_the_node_and_its_members(limit: int) -> None:
    peers, clients = compute_connection_limits(limit)
    assert limit - sum((*peers, *clients)) >= 96
    assert peers.capacity >= 13
    assert clients.capacity >= limit // 10
    assert "ulimit" in capacity_advice(limit)


def test_descriptors_beyond_the_nodes_need_are_not_used() -> None:
    assert [sum(places) for places in compute_connection_limits(2**20)] == [
        MAX_PEER_CONNECTIONS,
        MAX_CONNECTIONS,
    ]
    assert "ulimit" not in capacity_advice(2**20)


def test_a_grip_ends_a_connection_that_other_code_has_open() -> None:
    ours, theirs = socket.socketpair()
    grip = SocketHandle()
    with ours, theirs:
        grip.attach(ours.fileno())
        grip.shutdown()
        grip.detach()
        assert theirs.recv(1) == b""
        gone = os.dup(ours.fileno())
        os.close(gone)
        with pytest.raises(OSError, match="Bad file descriptor"):
            grip.attach(gone)
    grip.close()


def test_the_kernel_counts_the_bytes_of_a_connection_and_of_nothing_else() -> None:
    assert is_traffic_counted()
    with socket.create_server(("127.0.0.1", 0)) as server:
        theirs = socket.create_connection(server.getsockname())
        ours, _address = server.accept()
    with ours, theirs:
        ours.sendall(b"news")
        assert theirs.recv(4) == b"news"
        theirs.sendall(b"question")
        assert ours.recv(1) == b"q"
        assert read_traffic(ours.fileno()) == (4, 8)
    assert read_traffic(-1) == (0, 0)
