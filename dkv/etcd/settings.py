"""What a node tells the process that serves its etcd port: one line of JSON on standard input.

The keys travel this way because other programs can read a process's arguments and environment.
"""

import json
from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from dkv.ids import Address


class PortSettings(NamedTuple):
    """The settings of one node's etcd port.

    node        the node's name
    endpoint    HOST:PORT at which this machine reaches the node's client port
    listen      the address of the etcd port; an empty host means every interface
    keys        the port's public and secret key and the server's public key, in Z85;
                None if the node is insecure
    cert, key   paths of the port's X.509 certificate and its key; empty: no TLS
    client_ca   path of the authorities that sign clients' certificates; empty: none is asked for
    is_open     a call needs no user: the node is insecure, or has --etcd-open
    advertised  member's name → URL of its etcd port (empty: it has none), as in --advertise-etcd
    token_key   the MAC key of legacy tokens (see `tokens`), in hex; empty if the node is insecure
    """

    node: str
    endpoint: str
    listen: Address
    keys: tuple[str, str, str] | None = None
    cert: str = ""
    key: str = ""
    client_ca: str = ""
    is_open: bool = False
    advertised: Mapping[str, str] = MappingProxyType({})
    token_key: str = ""

    def __repr__(self) -> str:
        return f"<PortSettings of {self.node} at {self.listen}>"  # without the keys

    def to_line(self) -> bytes:
        return json.dumps({**self._asdict(), "advertised": dict(self.advertised)}).encode() + b"\n"

    @staticmethod
    def from_line(line: bytes | str) -> "PortSettings":
        fields = json.loads(line)
        fields["listen"] = Address(*fields["listen"])
        fields["keys"] = fields["keys"] and tuple(fields["keys"])
        return PortSettings(**fields)
