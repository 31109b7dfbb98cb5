"""Chooses the addresses to listen on, and opens them for the servers that do not use ZeroMQ."""

import errno
import os
import socket
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Any

from dkv._errors import ExitCode, FatalError, Misconfigured
from dkv._host.resolver import look_up_with_timeout
from dkv._ids import Address, parse_address

_BACKLOG = 4_096  # Connections in the kernel's backlog do not use a file descriptor.
_PROBE_TIMEOUT_S = 0.2  # A local server answers at once, but Windows is slow to refuse.
_MAC_NAMES = {"TCP_KEEPIDLE": "TCP_KEEPALIVE"}
_ABSENT_ADDRESS_ERRNOS = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT)


def find_local_ips(address: Address) -> list[Address]:
    """Return the IP addresses of a host on which this machine can listen, in the system's order.

    A name may also have others: `localhost` resolves to ::1 even if IPv6 is disabled.

    Raises:
        Misconfigured: The host cannot be resolved, or this machine has none of its addresses.
    """
    ips = [address] if address.is_ip else map(parse_address, look_up_with_timeout(address))
    local_ips = [ip for ip in ips if _is_local(ip.host)]
    if not local_ips:
        raise Misconfigured(f"{address.host} is not an address of this host")
    return local_ips


def _is_local(host: str) -> bool:
    try:
        family, sockaddr = _socket_address(Address(host, 0))
        with socket.socket(family) as sock:
            sock.bind(sockaddr)
    except OSError as error:
        # The attempt to listen will report any other problem.
        return error.errno not in _ABSENT_ADDRESS_ERRNOS
    return True


def _socket_address(ip: Address) -> tuple[socket.AddressFamily, tuple[Any, ...]]:
    """Return the family and the argument for `bind`, which includes a link-local scope."""
    (family, *_, sockaddr), *_others = socket.getaddrinfo(ip.host, ip.port, type=socket.SOCK_STREAM)
    return family, sockaddr


def check_unused(ip: Address) -> None:
    """Raise `OSError` if a server answers at a local IP address. Call this before binding it.

    With SO_REUSEADDR, macOS and the BSDs let a socket bind 127.0.0.1:3000 while another program
    listens on *:3000, and then give it that program's connections. So only connecting shows that
    the address is in use. A wildcard takes nobody's connections, and is not checked.
    """
    if ip.host in ("0.0.0.0", "::") or not ip.port:
        return
    family, sockaddr = _socket_address(ip)
    with socket.socket(family) as probe:
        probe.settimeout(_PROBE_TIMEOUT_S)
        # A probe that is given this very port connects to itself, and must not block it afterwards.
        try_set_option(probe, socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.connect(sockaddr)
        except OSError:
            return
        if probe.getsockname()[1] != ip.port:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))


def listen(address: Address, purpose: str, option: str) -> socket.socket:
    """Return a listening socket.

    Args:
        address: Where to listen. An empty host means all interfaces, including IPv6 if available.
            For a host name, the first of `find_local_ips` is used.
        purpose: What the port serves, for the error message.
        option: The command-line option that sets the address, for the error message.

    Raises:
        FatalError: The address cannot be resolved or bound.
    """
    try:
        if address.host not in ("", "::"):
            ip = find_local_ips(address)[0]
            check_unused(ip)
            family, sockaddr = _socket_address(ip)
            return socket.create_server(sockaddr, family=family, backlog=_BACKLOG)
        has_ipv6 = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
        return socket.create_server(
            ("", address.port), family=family, backlog=_BACKLOG, dualstack_ipv6=has_ipv6
        )
    except (OSError, Misconfigured) as error:
        message = (
            f"cannot listen on {address} for {purpose}: {describe_listen_error(error)}; choose "
            f"another address with {option}"
        )
        raise FatalError(ExitCode.PORT_IN_USE, message) from error


def describe_listen_error(error: OSError | Misconfigured) -> str:
    """Return why listening has failed, without the address that Python adds to the text."""
    # The resolver's errors have negative numbers, which `strerror` does not know.
    if isinstance(error, OSError) and error.errno and error.errno > 0:
        return os.strerror(error.errno)
    return str(error)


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
    """Set TCP options, given by their names on Linux. Skip those that this system refuses."""
    for name, value in options.items():
        option = getattr(socket, name, None) or getattr(socket, _MAC_NAMES.get(name, name), None)
        if option is not None:
            try_set_option(sock, socket.IPPROTO_TCP, option, value)


def try_set_option(sock: socket.socket, level: int, option: int, value: int) -> None:
    """Set an option that only tunes a socket. Sandboxes that emulate Linux reject some of them."""
    with suppress(OSError):
        sock.setsockopt(level, option, value)
