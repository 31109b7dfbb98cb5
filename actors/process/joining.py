"""The interface through which a new node joins a running cluster.

`dkv.cli.node.join` implements it, as a client that uses the node's certificate at a member's client
port. There are two steps:

    introduce   Before the node has a data directory: get the cluster's identity and its members.
    join        When the directory, and so the disk id, is durable: register this disk.

Both may be repeated, so a node that dies in between is started again with the same command.
"""

from typing import NamedTuple, Protocol

from dkv.ids import ClusterSeed
from dkv.limits import ClusterLimits


class Introduction(NamedTuple):
    """What a member says about the cluster. `addresses` maps names to peer addresses; `clients` and
    `keys` have client addresses and Curve keys, if known. Addresses are not checked: an invalid one
    only prevents the link to that member."""

    seed: ClusterSeed
    limits: ClusterLimits
    addresses: dict[str, str]
    clients: dict[str, str]
    keys: dict[str, bytes]


class Joining(Protocol):
    def introduce(self) -> Introduction:
        """Ask the members until one answers. Raises `Fault` if this node is refused."""

    def join(self, disk: int) -> None:
        """Wait until the cluster has registered this disk. Raises `Fault` if it is refused."""
