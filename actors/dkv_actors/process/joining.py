"""The interface through which a node asks a running cluster, and joins it.

`dkv_cli.node.join` implements it, as a client that uses the node's certificate at a member's client
port. Joining has two steps:

    introduce   Before the node has a data directory: get the cluster's identity and its members.
    join        When the directory, and so the disk id, is durable: register this disk.

Both may be repeated, so a node that dies in between is started again with the same command.
"""

from typing import NamedTuple, Protocol

from dkv.ids import ClusterSeed
from dkv.limits import ClusterLimits
from dkv.raft.configuration import Configuration


class ClusterInfo(NamedTuple):
    """What a member says about the cluster. `keys` has the members' Curve keys, if known."""

    seed: ClusterSeed
    limits: ClusterLimits
    keys: dict[str, bytes]


class JoinPendingError(Exception):
    """No member answers, or the cluster does not take this node in yet. The text says why, and what
    an operator can type."""


class JoinClient(Protocol):
    """Each call is one attempt of a few seconds at most. It raises `JoinPendingError`, or `Fault` for a
    refusal that waiting cannot change."""

    def discover(self) -> ClusterInfo:
        """Ask any member about the cluster."""

    def join(self, disk: int, introduction: ClusterInfo) -> Configuration:
        """Register this disk, and return the committed configuration that includes it.

        Raises:
            EvictedError: The cluster has removed this disk.
        """
