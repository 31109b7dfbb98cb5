"""Turns `--initial-cluster` and `--host` into the addresses of nodes.

An entry of `--initial-cluster` is `NAME[=HOST[:PEER_PORT[/CLIENT_PORT]]]`. A missing host comes
from the pattern `--host`, and missing ports are those on which this node listens.
"""

import re
from typing import NamedTuple

from dkv.ids import Address, parse_address, parse_members, split_addresses

_OPTION = "--initial-cluster"
_CLIENT_PORT = re.compile(r"(.*:[0-9]+)/([0-9]+)")


class Nodes(NamedTuple):
    """Addresses by name, in the order of the option. `clients` lacks a node whose entry has a peer
    port but no client port: it may share its host with others."""

    peers: dict[str, Address]
    clients: dict[str, Address]


def nodes_of(entries: str, pattern: str, peer_port: int = 2380, client_port: int = 3000) -> Nodes:
    """The nodes in a value of `--initial-cluster`. `pattern` is that of `--host`; empty: `{name}`.
    Raises `Misconfigured`."""
    whole = []
    ports = dict[str, str]()
    for entry in split_addresses(entries, _OPTION) if entries.strip() else ():
        name, equals, place = entry.strip().partition("=")
        if not equals:
            place = _host(name, pattern)
        if both := _CLIENT_PORT.fullmatch(place):
            place, ports[name] = both.groups()
        elif ":" not in place.rpartition("]")[2]:
            place = f"{place}:{peer_port}"
            ports[name] = str(client_port)
        whole.append(f"{name}={place}")
    peers = parse_members(",".join(whole), _OPTION) if whole else {}
    clients = {
        name: parse_address(f"{_bracketed(peers[name].host)}:{port}", f"{_OPTION}: {name}")
        for name, port in ports.items()
    }
    return Nodes(peers, clients)


def _host(name: str, pattern: str) -> str:
    if not pattern:
        return name
    parse_address(f"{_bracketed(pattern.replace('{name}', 'name'))}:1", "--host")
    return _bracketed(pattern.replace("{name}", name))


def _bracketed(host: str) -> str:
    return f"[{host.strip('[]')}]" if ":" in host else host
