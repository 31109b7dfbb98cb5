"""The settings that a node passes to its etcd port, as one line of JSON on standard input.

Standard input is used because the settings include secret keys, which other programs could read
from the process's arguments or environment.
"""

import json
from collections.abc import Mapping
from typing import NamedTuple

from dkv._ids import Address
from dkv._limits import DEFAULT_REQUEST_TTL_MS, SECOND
from dkv_actors.core.timing import Timing
from dkv_actors.runtime.etcd_port.version import DEFAULT_VERSION
from dkv_services.etcd.limits import ETCD_DEFAULT_MEMORY_BYTES


class PortKeys(NamedTuple):
    """The Z85-encoded CurveZMQ keys with which the port connects to its node."""

    public_key: str
    secret_key: str
    server_key: str


class PortSettings(NamedTuple):
    """The settings of one node's etcd port.

    Attributes:
        node: The node's name.
        endpoint: The HOST:PORT at which this machine reaches the node's client port.
        listen: The address that the member list is based on. An empty host means all interfaces.
        keys: The keys for connecting to the node, or None if the node is insecure.
        cert: Path of the port's X.509 certificate. Empty disables TLS.
        key: Path of the certificate's private key.
        client_ca: Path of the CA bundle for client certificates. Empty disables them.
        is_open: Whether anonymous calls are allowed: the node is insecure or has --etcd-open.
        advertised: Each member's etcd URL from --advertise-etcd; "" if it has no etcd port.
        extra_listen: Further addresses to listen on.
        requires_client_cert: Whether the TLS handshake fails without a client certificate.
        shared_user: The user that all client certificates act as until `etcdctl auth enable`. If
            empty, a certificate's common name is always its user.
        version: The etcd version to report to clients.
        data_dir: The node's data directory, where snapshots are built.
        memory_bytes: The memory for all users' requests, responses and events.
        election_timeout_s: The node's --election-timeout-ms.
    """

    node: str
    endpoint: str
    listen: Address
    keys: PortKeys | None = None
    cert: str = ""
    key: str = ""
    client_ca: str = ""
    is_open: bool = False
    advertised: Mapping[str, str] = frozendict()
    extra_listen: tuple[Address, ...] = ()
    requires_client_cert: bool = False
    shared_user: str = ""
    version: str = DEFAULT_VERSION
    data_dir: str = ""
    memory_bytes: int = ETCD_DEFAULT_MEMORY_BYTES
    election_timeout_s: float = Timing().election_us_min / SECOND

    @property
    def request_timeout_s(self) -> float:
        """How long a request to the node may take if its call sets no deadline."""
        # As in etcd, a request may also wait for two election timeouts.
        return DEFAULT_REQUEST_TTL_MS / 1_000 + 2 * self.election_timeout_s

    def __repr__(self) -> str:
        return f"<PortSettings of {self.node} at {self.listen}>"  # Omits the keys.

    def to_line(self) -> bytes:
        """Serialize the settings as one line of JSON."""
        return json.dumps({**self._asdict(), "advertised": dict(self.advertised)}).encode() + b"\n"

    @staticmethod
    def from_line(line: bytes | str) -> PortSettings:
        """Parse the output of `to_line`."""
        fields = json.loads(line)
        fields["listen"] = Address(*fields["listen"])
        fields["extra_listen"] = tuple(map(Address._make, fields["extra_listen"]))
        fields["keys"] = PortKeys(*fields["keys"]) if fields["keys"] else None
        return PortSettings(**fields)
