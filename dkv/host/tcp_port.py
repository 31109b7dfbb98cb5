"""Opens listening TCP sockets for the servers that do not use ZeroMQ."""

import os
import socket
from collections.abc import Iterable
from contextlib import ExitStack

from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.host.resolver import look_up_with_timeout
from dkv.ids import Address, parse_address

_BACKLOG = 4_096  # Connections in the kernel's backlog do not use a file descriptor.
_MAC_NAMES = {"TCP_KEEPIDLE": "TCP_KEEPALIVE"}


def listen(address: Address, purpose: str, option: str) -> socket.socket:
    """Return a listening socket.

    Args:
        address: Where to listen. An empty host means all interfaces, including IPv6 if available.
            For a host name, the first IP address is used.
        purpose: What the port serves, for the error message.
        option: The command-line option that sets the address, for the error message.

    Raises:
        FatalError: The address cannot be resolved or bound.
    """
    try:
        if address.host in ("", "::") and socket.has_dualstack_ipv6():
            sockaddr = ("::", address.port)
            return socket.create_server(
                sockaddr, family=socket.AF_INET6, backlog=_BACKLOG, dualstack_ipv6=True
            )
        host = parse_address(look_up_with_timeout(address)[0]).host if address.host else ""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, address.port), family=family, backlog=_BACKLOG)
    except (OSError, Misconfigured) as error:
        errno = getattr(error, "errno", None)
        reason = os.strerror(errno) if errno else error
        message = (
            f"cannot listen on {address} for {purpose}: {reason}; choose another address with "
            f"{option}"
        )
        raise FatalError(ExitCode.PORT_IN_USE, message) from error


def check_available(addresses: Iterable[Address], purpose: str, option: str) -> None:
    """Check that all addresses can be bound at once. The other arguments are as for `listen`.

    Raises:
        FatalError: An address cannot be resolved or bound, or overlaps with another one.
    """
    with ExitStack() as stack:
        for address in addresses:
            stack.enter_context(listen(address, purpose, option))


def drop_stalled_clients(listener: socket.socket, timeout_s: float) -> None:
    """Have Linux hold back connections that send nothing, and drop those that read nothing.

    Other systems lack these options, so the server needs timeouts of its own too.
    """
    options = {"TCP_DEFER_ACCEPT": int(timeout_s), "TCP_USER_TIMEOUT": int(timeout_s * 1_000)}
    set_tcp_options(listener, options)


def set_tcp_options(sock: socket.socket, options: dict[str, int]) -> None:
    """Set TCP options, given by their names on Linux. Skip those that this system lacks."""
    for name, value in options.items():
        option = getattr(socket, name, None) or getattr(socket, _MAC_NAMES.get(name, name), None)
        if option is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
