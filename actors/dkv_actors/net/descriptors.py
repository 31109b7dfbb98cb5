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

_OWN = 64  # files, sockets and threads of a node alone (57 were counted)
_OF_MEMBERS = 32  # links to eight others: two each, of two descriptors
_PEERS_LEAST = 16
_CLIENTS_LEAST = 8
_SHARE = 8  # one part in eight
_TcpInfo = ctypes.c_uint64 * 17  # Linux's tcp_info, up to tcpi_bytes_acked and tcpi_bytes_received
# `PyDLL` keeps the interpreter's lock. To get it back from a busy thread would take up to 5 ms per
# connection.
_getsockopt = ctypes.PyDLL(None).getsockopt


class Places(NamedTuple):
    """How many connections a port accepts (`taken`). `margin` more may be open for a moment, during
    handshakes and until connections that must leave have ended."""

    taken: int
    margin: int


def raise_limit() -> int:
    """Raise the soft limit of open files, as far as it is allowed and useful. Returns the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    useful = _OWN + _OF_MEMBERS + MAX_PEER_CONNECTIONS + MAX_CONNECTIONS
    wanted = useful if hard == resource.RLIM_INFINITY else min(hard, useful)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        return wanted
    return useful if soft == resource.RLIM_INFINITY else soft


def share_out(limit: int) -> tuple[Places, Places]:
    """How many connections the peer port and the client port may have, with so many files."""
    peers = min(max(limit // _SHARE, _PEERS_LEAST), MAX_PEER_CONNECTIONS)
    clients = min(max(limit - _OWN - _OF_MEMBERS - peers, _CLIENTS_LEAST), MAX_CONNECTIONS)
    return _places(peers), _places(clients)


def advice(limit: int) -> str:
    """What an operator can do if clients are refused for want of room."""
    if share_out(limit)[1].taken < _places(MAX_CONNECTIONS).taken:
        return f"this process may open only {limit:,} files; allow more (ulimit -n, LimitNOFILE=)"
    return "this is the most that a node accepts; let clients share connections or use other nodes"


def _places(count: int) -> Places:
    margin = count // _SHARE + 1
    return Places(count - margin, margin)


class Traffic(NamedTuple):
    """Of a connection since it was opened, in bytes. `acked`: sent, and acknowledged by the other
    side."""

    acked: int
    received: int


def traffic_of(descriptor: int) -> Traffic:
    """Nothing, if it is no TCP connection (any more)."""
    facts = _TcpInfo()
    size = ctypes.c_uint32(ctypes.sizeof(_TcpInfo))
    _getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, facts, ctypes.byref(size))
    return Traffic(facts[-2], facts[-1])


def is_traffic_counted() -> bool:
    """Whether `traffic_of` works here, as tried on loopback. A sandbox that imitates Linux may not
    count."""
    try:
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname(), 1) as connection,
            server.accept()[0] as other,
        ):
            other.sendall(b"?")
            return connection.recv(1) == b"?" and traffic_of(connection.fileno()).received > 0
    except OSError:
        return False


class Grip:
    """Holds a connection through a descriptor that was opened before, so that its own descriptor
    cannot be given to another connection meanwhile."""

    def __init__(self) -> None:
        self._hand = socket.socket()
        self._nothing = socket.socket()

    def hold(self, descriptor: int) -> None:
        """Raises `OSError` if there is no such descriptor."""
        os.dup2(descriptor, self._hand.fileno(), inheritable=False)

    def whose(self) -> str:
        """The address of the other side."""
        return str(Address(*self._hand.getpeername()[:2]))

    def end(self) -> None:
        """End the connection that is held. Both sides are notified."""
        self._hand.shutdown(socket.SHUT_RDWR)

    def let_go(self) -> None:
        os.dup2(self._nothing.fileno(), self._hand.fileno(), inheritable=False)

    def close(self) -> None:
        self._hand.close()
        self._nothing.close()
