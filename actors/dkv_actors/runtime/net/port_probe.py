"""Tests whether anything still listens on a member's peer port, without blocking.

Only a refused connection shows that the member's process has exited. A running node's libzmq sends
its greeting instead, however busy the node is. Silence is inconclusive. So is a connection that is
accepted and then closed, because whatever reset the member's other connections may have done that.
"""

import socket
from enum import Enum, auto

from dkv._ids import parse_address
from dkv._limits import MS

# A later result would hardly be faster than the default election timeout.
_TIMEOUT_US = 500 * MS
# An exiting process closes its sockets one by one, so its port may accept a connection and then
# reset it. The next attempt is refused.
_MAX_ATTEMPTS = 3


class ProbeResult(Enum):
    """What a `PortProbe` has found."""

    PENDING = auto()
    REFUSED = auto()
    NOT_REFUSED = auto()


class PortProbe:
    """A test connection. Call `poll` until it has a result, and then `close`.

    Args:
        ip: The `ip:port` to connect to.
        now_us: The monotonic time.
    """

    def __init__(self, ip: str, now_us: int) -> None:
        self._address = parse_address(ip)
        self._deadline_us = now_us + _TIMEOUT_US
        self._attempts = 0
        self._socket: socket.socket | None = None

    def poll(self, now_us: int) -> ProbeResult:
        """Start or check a connection attempt, and return the result so far."""
        try:
            greeting = (self._socket or self._connect()).recv(1)
        except ConnectionRefusedError:
            return ProbeResult.REFUSED
        except BlockingIOError:
            return ProbeResult.PENDING if now_us < self._deadline_us else ProbeResult.NOT_REFUSED
        except OSError:
            greeting = b""
        if greeting or self._attempts >= _MAX_ATTEMPTS:
            return ProbeResult.NOT_REFUSED
        self.close()
        return ProbeResult.PENDING

    def _connect(self) -> socket.socket:
        """Start connecting. Raises BlockingIOError if the attempt continues in the background."""
        self._attempts += 1
        host, port = self._address
        [(family, kind, _protocol, _name, sockaddr), *_] = socket.getaddrinfo(
            host.encode(), port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
        )
        self._socket = socket.socket(family, kind)
        self._socket.setblocking(False)
        self._socket.connect(sockaddr)
        return self._socket

    def close(self) -> None:
        """Close the connection, if there is one. Another `poll` would open a new one."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
