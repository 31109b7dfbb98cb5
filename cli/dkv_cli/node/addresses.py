"""Parse `--initial-cluster`, whose entries are `NAME[=HOST[:PEER_PORT[/CLIENT_PORT]]]`."""

import re
from typing import NamedTuple

from dkv._ids import Address, parse_address, parse_members, split_addresses

_OPTION = "--initial-cluster"
_CLIENT_PORT = re.compile(r"(.*:[0-9]+)/([0-9]+)")


class NodeAddresses(NamedTuple):
    """Addresses by node name, in the order of the option.

    Attributes:
        peers: The peer addresses.
        clients: The client addresses. A node with an explicit peer port but no client port is
            omitted: it may share its host with other nodes, so the default port could be wrong.
    """

    peers: dict[str, Address]
    clients: dict[str, Address]

    def contacts(self, name: str, default_port: int) -> tuple[Address, ...]:
        """Return the client addresses at which the node `name` looks for the others."""
        others = (
            self.clients.get(member, Address(address.host, default_port))
            for member, address in self.peers.items()
            if member != name
        )
        return tuple(dict.fromkeys(others))


def parse_initial_cluster(
    entries: str, pattern: str, peer_port: int = 2380, client_port: int = 3000
) -> NodeAddresses:
    """Parse the option's value and fill in the defaults.

    Args:
        entries: The comma-separated entries.
        pattern: The default host, in which `{name}` is replaced. If empty, the host is the name.
        peer_port: The default peer port.
        client_port: The default client port.

    Raises:
        Misconfigured: An entry or the pattern is invalid.
    """
    peer_entries = []
    client_ports = dict[str, str]()
    for entry in split_addresses(entries, _OPTION) if entries.strip() else ():
        name, equals, address = entry.strip().partition("=")
        if not equals:
            address = _expand_host_pattern(name, pattern)
        if match := _CLIENT_PORT.fullmatch(address):
            address, client_ports[name] = match.groups()
        elif ":" not in address.rpartition("]")[2]:
            address = f"{address}:{peer_port}"
            client_ports[name] = str(client_port)
        peer_entries.append(f"{name}={address}")
    peers = parse_members(",".join(peer_entries), _OPTION) if peer_entries else {}
    clients = {
        name: parse_address(f"{_bracket_ipv6(peers[name].host)}:{port}", f"{_OPTION}: {name}")
        for name, port in client_ports.items()
    }
    return NodeAddresses(peers, clients)


def _expand_host_pattern(name: str, pattern: str) -> str:
    if not pattern:
        return name
    # Validate the pattern by itself, so that an error message points to --host.
    parse_address(f"{_bracket_ipv6(pattern.replace('{name}', 'name'))}:1", "--host")
    return _bracket_ipv6(pattern.replace("{name}", name))


def _bracket_ipv6(host: str) -> str:
    return f"[{host.strip('[]')}]" if ":" in host else host
