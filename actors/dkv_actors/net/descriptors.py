"""File descriptor limits, and direct access to the TCP sockets that libzmq owns.

When no descriptor is free, libzmq retries `accept` in a busy loop and every attempt to open a file
fails. The ports' connection limits therefore stay well below the process's open file limit.
"""

import ctypes
import os
import resource
import socket
from typing import NamedTuple

from dkv.ids import Address
from dkv.limits import MAX_CONNECTIONS, MAX_PEER_CONNECTIONS

_NODE_DESCRIPTORS = 64  # A node without any connections uses about 57.
# For outgoing connections (links): eight other members, up to two links each, and two descriptors
# per link.
_LINK_DESCRIPTORS = 32
_MIN_PEER_CONNECTIONS = 16
_MIN_CLIENT_CONNECTIONS = 8
_PEER_DIVISOR = 8  # The peer port gets an eighth of the descriptors.
_MARGIN_DIVISOR = 8  # Each port keeps an eighth of its descriptors as a margin.
# `PyDLL` does not release the GIL. Reacquiring it from a busy thread could take 5 ms per call.
_getsockopt = ctypes.PyDLL(None).getsockopt


class _TcpInfo(ctypes.Structure):
    """The start of Linux's `struct tcp_info`."""

    _fields_ = (
        ("unused", ctypes.c_uint64 * 15),
        ("bytes_acked", ctypes.c_uint64),
        ("bytes_received", ctypes.c_uint64),
    )


class ConnectionLimits(NamedTuple):
    """How many connections a port may have.

    Attributes:
        capacity: The number of connections that the port admits.
        margin: How many more may be open briefly, during handshakes and evictions.
    """

    capacity: int
    margin: int


def raise_open_file_limit() -> int:
    """Raise the soft open file limit as far as is allowed and useful, and return the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    max_needed = _NODE_DESCRIPTORS + _LINK_DESCRIPTORS + MAX_PEER_CONNECTIONS + MAX_CONNECTIONS
    new_limit = max_needed if hard == resource.RLIM_INFINITY else min(hard, max_needed)
    if soft != resource.RLIM_INFINITY and soft < new_limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))
        return new_limit
    return max_needed if soft == resource.RLIM_INFINITY else soft


def compute_connection_limits(limit: int) -> tuple[ConnectionLimits, ConnectionLimits]:
    """Divide an open file limit between the peer port and the client port, in that order."""
    peers = min(max(limit // _PEER_DIVISOR, _MIN_PEER_CONNECTIONS), MAX_PEER_CONNECTIONS)
    clients = min(
        max(limit - _NODE_DESCRIPTORS - _LINK_DESCRIPTORS - peers, _MIN_CLIENT_CONNECTIONS),
        MAX_CONNECTIONS,
    )
    return _split_margin(peers), _split_margin(clients)


def capacity_advice(limit: int) -> str:
    """Return advice for an operator whose client port is full, given the open file limit."""
    _peer_limits, client_limits = compute_connection_limits(limit)
    if client_limits.capacity < _split_margin(MAX_CONNECTIONS).capacity:
        return (
            f"the open file limit is only {limit:,}; raise it with `ulimit -n` or systemd's "
            "LimitNOFILE"
        )
    return (
        "the per-node connection limit cannot be raised; reuse connections or spread clients "
        "across more nodes"
    )


def _split_margin(count: int) -> ConnectionLimits:
    margin = count // _MARGIN_DIVISOR + 1
    return ConnectionLimits(count - margin, margin)


class Traffic(NamedTuple):
    """The kernel's byte counters for a TCP connection.

    Attributes:
        acked: Bytes sent and acknowledged by the other side.
        received: Bytes received.
    """

    acked: int
    received: int


def read_traffic(descriptor: int) -> Traffic:
    """Return a connection's byte counters, or zeros if the descriptor is not a TCP socket."""
    info = _TcpInfo()
    size = ctypes.c_uint32(ctypes.sizeof(_TcpInfo))
    _getsockopt(
        descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, ctypes.byref(info), ctypes.byref(size)
    )
    return Traffic(info.bytes_acked, info.bytes_received)


def is_traffic_counted() -> bool:
    """Test on loopback whether `read_traffic` works. It may not in sandboxes that emulate Linux."""
    try:
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname(), 1) as connection,
            server.accept()[0] as server_side,
        ):
            server_side.sendall(b"?")
            return connection.recv(1) == b"?" and read_traffic(connection.fileno()).received > 0
    except OSError:
        return False


class SocketHandle:
    """A duplicate of a socket that libzmq owns, through which the connection can be shut down.

    The duplicate refers to the same connection even if libzmq closes and reuses the original
    descriptor. It is allocated in advance, so it also works when no descriptor is free.
    """

    def __init__(self) -> None:
        self._socket = socket.socket()
        self._placeholder = socket.socket()

    def attach(self, descriptor: int) -> None:
        """Make the handle refer to the socket with this descriptor.

        Raises:
            OSError: The descriptor is not open.
        """
        os.dup2(descriptor, self._socket.fileno(), inheritable=False)

    def peer_address(self) -> str:
        """Return the remote `host:port` of the attached connection."""
        host, port, *_ = self._socket.getpeername()
        return str(Address(host, port))

    def shutdown(self) -> None:
        """Shut down the attached connection, which both libzmq and the remote side will notice."""
        self._socket.shutdown(socket.SHUT_RDWR)

    def detach(self) -> None:
        """Release the attached socket, but keep the handle's descriptor allocated."""
        os.dup2(self._placeholder.fileno(), self._socket.fileno(), inheritable=False)

    def close(self) -> None:
        """Free the handle's descriptors."""
        self._socket.close()
        self._placeholder.close()
