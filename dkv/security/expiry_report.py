"""The certificate expiry times that the etcd port reports to its node.

The etcd port has no metrics endpoint of its own, so it periodically writes an `ExpiryReport` to its
output, as one line of JSON.
"""

from typing import NamedTuple

from msgspec import Struct

REPORT_INTERVAL_S = 5.0
MAX_REPORTED_CLIENTS = 10  # Keeps a report below the node's limit on the length of a line.


class ClientExpiry(NamedTuple):
    """When a client's certificate expires, in Unix seconds. Sorts by that time."""

    expiry_s: int
    name: str


class ExpiryReport(Struct, frozen=True):
    """The expiry times of the certificates that are in use on the etcd port.

    Attributes:
        certificates: The port's own certificates in Unix seconds, by metric label.
        clients: The recently connected clients whose certificates expire first.
    """

    certificates: dict[str, int]
    clients: list[ClientExpiry]
