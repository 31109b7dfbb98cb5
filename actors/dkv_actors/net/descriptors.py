"""Raises the limit of open files, and computes how many connections each port may have.

If no descriptor is free, libzmq tries to accept connections again and again, and everything that
needs a file fails. So the ports stop well below the limit.

It also reads the kernel's byte counts of a connection, and can end one without a free
descriptor (`Grip`).
"""

import ctypes
import os
import resource
import socket
from typing import NamedTuple

from dkv.ids import Address
from dkv.limits import MAX_CONNECTIONS, MAX_PEER_CONNECTIONS

_NODE_DESCRIPTORS = 64  # files, sockets and threads of a node alone (57 were counted)
_LINK_DESCRIPTORS = 32  # links to eight others: two each, of two descriptors
_MIN_PEER_CONNECTIONS = 16
_MIN_CLIENT_CONNECTIONS = 8
_SHARE = 8  # one part in eight
_TcpInfo = ctypes.c_uint64 * 17  # Linux's tcp_info, up to tcpi_bytes_acked and tcpi_bytes_received
# `PyDLL` keeps the interpreter's lock. To get it back from a busy thread would take up to 5 ms per
# connection.
_getsockopt = ctypes.PyDLL(None).getsockopt


class ConnectionLimits(NamedTuple):
    """How many connections a port accepts (`taken`). `margin` more may be open for a moment, during
    handshakes and until connections that must leave have ended."""

    capacity: int
    margin: int


def raise_limit() -> int:
    """Raise the soft limit of open files, as far as it is allowed and useful. Returns the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    max_needed = _NODE_DESCRIPTORS + _LINK_DESCRIPTORS + MAX_PEER_CONNECTIONS + MAX_CONNECTIONS
    new_limit = max_needed if hard == resource.RLIM_INFINITY else min(hard, max_needed)
    if soft != resource.RLIM_INFINITY and soft < new_limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))
        return new_limit
    return max_needed if soft == resource.RLIM_INFINITY else soft


def compute_connection_limits(limit: int) -> tuple[ConnectionLimits, ConnectionLimits]:
    """How many connections the peer port and the client port may have, with so many files."""
    peers = min(max(limit // _SHARE, _MIN_PEER_CONNECTIONS), MAX_PEER_CONNECTIONS)
    clients = min(max(limit - _NODE_DESCRIPTORS - _LINK_DESCRIPTORS - peers, _MIN_CLIENT_CONNECTIONS), MAX_CONNECTIONS)
    return _split_margin(peers), _split_margin(clients)


def capacity_advice(limit: int) -> str:
    """What an operator can do if clients are refused for want of room."""
    if compute_connection_limits(limit)[1].capacity < _split_margin(MAX_CONNECTIONS).capacity:
        return f"this process may open only {limit:,} files; allow more (ulimit -n, LimitNOFILE=)"
    return "this is the most that a node accepts; let clients share connections or use other nodes"


def _split_margin(count: int) -> ConnectionLimits:
    margin = count // _SHARE + 1
    return ConnectionLimits(count - margin, margin)


class Traffic(NamedTuple):
    """Of a connection since it was opened, in bytes. `acked`: sent, and acknowledged by the other
    side."""

    acked: int
    received: int


def read_traffic(descriptor: int) -> Traffic:
    """Nothing, if it is no TCP connection (any more)."""
    info = _TcpInfo()
    size = ctypes.c_uint32(ctypes.sizeof(_TcpInfo))
    _getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size))
    return Traffic(info[-2], info[-1])


def is_traffic_counted() -> bool:
    """Whether `traffic_of` works here, as tried on loopback. A sandbox that imitates Linux may not
    count."""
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
    """Holds a connection through a descriptor that was opened before, so that its own descriptor
    cannot be given to another connection meanwhile."""

    def __init__(self) -> None:
        self._socket = socket.socket()
        self._placeholder = socket.socket()

    def attach(self, descriptor: int) -> None:
        """Raises `OSError` if there is no such descriptor."""
        os.dup2(descriptor, self._socket.fileno(), inheritable=False)

    def peer_address(self) -> str:
        """The address of the other side."""
        return str(Address(*self._socket.getpeername()[:2]))

    def shutdown(self) -> None:
        """End the connection that is held. Both sides are notified."""
        self._socket.shutdown(socket.SHUT_RDWR)

    def detach(self) -> None:
        os.dup2(self._placeholder.fileno(), self._socket.fileno(), inheritable=False)

    def close(self) -> None:
        self._socket.close()
        self._placeholder.close()
