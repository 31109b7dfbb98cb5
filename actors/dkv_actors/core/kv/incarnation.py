"""Distinguishes a cluster from an earlier cluster that had the same configuration.

Clients may keep running while a cluster is wiped and recreated, or restored twice from one backup.
The new cluster must not accept their old sessions, watch cursors and page tokens. Its first leader
therefore puts a random nonce into the BOOTSTRAPPED log entry, before any client is served. The
cluster id, session ids and page tokens all depend on that nonce.

Revisions do not depend on it, because people read and type them. A rollback of all data directories
keeps the nonce, so session ids also skip ahead by a random amount with each new leader.
"""

from typing import NamedTuple

from dkv._ids import CLUSTER_ID_BYTES
from dkv_actors.core.kv.revision_gaps import NO_GAPS, RevisionGaps


class Incarnation(NamedTuple):
    """The identity of a cluster from its bootstrap until it is wiped or restored.

    Attributes:
        bootstrap_id: The id derived from the initial configuration (`ClusterSeed.cluster_id`).
            Members use it to recognize each other.
        nonce: Random bytes. Empty until the cluster is bootstrapped.
        gaps: The revisions that restores from a backup have skipped.
    """

    bootstrap_id: bytes
    nonce: bytes = b""
    gaps: RevisionGaps = NO_GAPS

    def pack(self) -> bytes:
        """Serialize the nonce for storage."""
        return self.nonce

    @property
    def cluster_id(self) -> bytes:
        """The cluster id that clients see."""
        return self.bootstrap_id[: CLUSTER_ID_BYTES - len(self.nonce)] + self.nonce
