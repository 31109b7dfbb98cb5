"""Dividing the open file limit among connections, and controlling sockets by descriptor."""

import os
import socket

import pytest

from dkv._host.tcp_traffic import is_traffic_counted, read_traffic
from dkv_actors.core.limits import MAX_CONNECTIONS
from dkv_actors.runtime.net.descriptors import (
    MAX_PEER_CONNECTIONS,
    SocketHandle,
    capacity_advice,
    compute_connection_limits,
)


@pytest.mark.parametrize("limit", [128, 256, 1_024, 4_096, 16_384])
def test_descriptors_are_reserved_for_files_and_peers(limit: int) -> None:
    # Each is a pair: the `capacity` for admitted connections, and a margin for handshakes.
    peers, clients = compute_connection_limits(limit)
    assert limit - sum((*peers, *clients)) >= 96
    assert peers.capacity >= 13
    assert clients.capacity >= limit // 10
    assert "ulimit" in capacity_advice(limit)


def test_connection_limits_are_capped() -> None:
    assert [sum(limits) for limits in compute_connection_limits(2**20)] == [
        MAX_PEER_CONNECTIONS,
        MAX_CONNECTIONS,
    ]
    assert "ulimit" not in capacity_advice(2**20)


def test_socket_handle_shuts_down_socket_that_it_does_not_own() -> None:
    local, remote = socket.socketpair()
    handle = SocketHandle()
    with local, remote:
        handle.attach(local.fileno())
        handle.shutdown()
        handle.detach()
        assert remote.recv(1) == b""
        closed_descriptor = os.dup(local.fileno())
        os.close(closed_descriptor)
        with pytest.raises(OSError, match="Bad file descriptor"):
            handle.attach(closed_descriptor)
    handle.close()


def test_read_traffic_returns_kernel_byte_counts() -> None:
    # The kernel must keep byte counts per socket. `read_traffic` returns (sent, received).
    assert is_traffic_counted()
    with socket.create_server(("127.0.0.1", 0)) as server:
        remote = socket.create_connection(server.getsockname())
        local, _address = server.accept()
    with local, remote:
        local.sendall(b"ping")
        assert remote.recv(4) == b"ping"
        remote.sendall(b"question")
        assert local.recv(1) == b"q"
        assert read_traffic(local.fileno()) == (4, 8)
    assert read_traffic(-1) == (0, 0)
