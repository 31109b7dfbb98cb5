"""File descriptor limits, and direct access to the TCP sockets that libzmq owns.

When no descriptor is free, libzmq retries `accept` in a busy loop and every attempt to open a file
fails. The ports' connection limits therefore stay well below the process's open file limit.
"""

import os
import socket
from typing import NamedTuple

from dkv._host.resources import request_open_files
from dkv._ids import Address
from dkv_actors.core.limits import MAX_CONNECTIONS

MAX_PEER_CONNECTIONS = 1_024  # Includes connections that fail to authenticate.

_NODE_DESCRIPTORS = 64  # A node without any connections uses about 57.
# For outgoing connections (links): eight other members, up to two links each, and two descriptors
# per link.
_LINK_DESCRIPTORS = 32
_MIN_PEER_CONNECTIONS = 16
_MIN_CLIENT_CONNECTIONS = 8
_PEER_DIVISOR = 8  # The peer port gets an eighth of the descriptors.
_MARGIN_DIVISOR = 8  # Each port keeps an eighth of its descriptors as a margin.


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
    max_needed = _NODE_DESCRIPTORS + _LINK_DESCRIPTORS + MAX_PEER_CONNECTIONS + MAX_CONNECTIONS
    return request_open_files(max_needed)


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
