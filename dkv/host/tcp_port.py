"""Opens a TCP port that libzmq does not serve."""

import os
import socket

from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.host.resolver import look_up_with_timeout
from dkv.ids import Address, parse_address

_BACKLOG = 4_096  # connections that wait in the kernel, where they take no descriptor


def listen(address: Address, purpose: str, option: str) -> socket.socket:
    """Open the port that `option` names, or raise `Fault`. "All interfaces" includes IPv6 if this
    machine has it; for a host name, its first IP address is used."""
    try:
        if address.host in ("", "::") and socket.has_dualstack_ipv6():
            where = ("::", address.port)
            return socket.create_server(
                where, family=socket.AF_INET6, backlog=_BACKLOG, dualstack_ipv6=True
            )
        host = parse_address(look_up_with_timeout(address)[0]).host if address.host else ""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, address.port), family=family, backlog=_BACKLOG)
    except (OSError, Misconfigured) as error:
        number = getattr(error, "errno", None)
        why = os.strerror(number) if number else error
        message = f"cannot listen on {address} for {purpose}: {why}. Give {option} another address"
        raise FatalError(ExitCode.PORT_TAKEN, message) from error
