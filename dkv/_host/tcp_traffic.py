"""Reads the kernel's byte counters of a TCP connection, given only its descriptor."""

import ctypes
import socket
import sys
from typing import NamedTuple


class _LinuxInfo(ctypes.Structure):
    """The start of Linux's `struct tcp_info`."""

    _fields_ = (
        ("unused", ctypes.c_uint64 * 15),
        ("bytes_acked", ctypes.c_uint64),
        ("bytes_received", ctypes.c_uint64),
    )


class _MacInfo(ctypes.Structure):
    """The start of macOS's `struct tcp_connection_info`."""

    _fields_ = (
        ("unused", ctypes.c_uint64 * 8),
        ("bytes_acked", ctypes.c_uint64),  # tcpi_txbytes, which includes the bytes in flight.
        ("also_unused", ctypes.c_uint64 * 2),
        ("bytes_received", ctypes.c_uint64),  # tcpi_rxbytes
    )


_MAC_OPTION = getattr(socket, "TCP_CONNECTION_INFO", None)
_OPTION = _MAC_OPTION or getattr(socket, "TCP_INFO", None)
_Info = _MacInfo if _MAC_OPTION else _LinuxInfo
# `PyDLL` does not release the GIL. Reacquiring it from a busy thread could take 5 ms per call.
_getsockopt = ctypes.PyDLL(None).getsockopt if _OPTION and sys.platform != "win32" else None


class Traffic(NamedTuple):
    """The kernel's byte counters for a TCP connection.

    Attributes:
        acked: Bytes sent and acknowledged by the other side.
        received: Bytes received.
    """

    acked: int
    received: int


def read_traffic(descriptor: int) -> Traffic:
    """Return a connection's byte counters, or zeros if the kernel has none for the descriptor."""
    info = _Info()
    size = ctypes.c_uint32(ctypes.sizeof(info))
    if _getsockopt is not None:
        _getsockopt(descriptor, socket.IPPROTO_TCP, _OPTION, ctypes.byref(info), ctypes.byref(size))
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
