"""The interface that a node uses to join a running cluster.

`join_client` implements it by connecting to a member's client port with the node's certificate.
Joining takes two steps:

1. `discover` fetches the cluster's identity, which is needed to create the data directory.
2. `join` registers the directory's disk id, once that id is durable.

Both steps are idempotent, so a node that crashes between them can simply be restarted.

An admin must have added the node's name first, or a stolen node certificate could become a member.
The peer port stays closed to a joining node, which could otherwise disrupt Raft with elections.
"""

from typing import NamedTuple, Protocol

from dkv_actors.core.cluster.discovery import NodeInfo
from dkv_actors.core.raft.configuration import Configuration


class JoinPendingError(Exception):
    """No member responded, or the cluster does not accept this node yet.

    The message gives the reason and what an operator can do.
    """


class Answers(NamedTuple):
    """The peers that answered `join_info`, and an error message for those that were unreachable."""

    peers: list[NodeInfo]
    errors: list[str]


class JoinClient(Protocol):
    """Contacts a running cluster. Each call is one attempt, and takes a few seconds at most.

    Both methods raise `JoinPendingError` if a retry may succeed, and `FatalError` if it cannot.
    """

    def discover(self) -> Answers:
        """Ask all known peers about their cluster. Raises only if one refuses to tell."""

    def join(self, disk_id: int) -> Configuration:
        """Register this node's data directory with the cluster.

        Args:
            disk_id: The id of the data directory.

        Returns:
            The committed configuration that includes this node.

        Raises:
            EvictedError: The cluster has removed the member with this disk id.
        """
