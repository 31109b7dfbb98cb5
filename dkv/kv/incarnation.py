"""What tells a cluster from an earlier one with the same settings.

Clients keep running while a cluster is wiped and started again, or restored twice from one file.
The new cluster must not take their sessions, cursors and page tokens for its own. So its first
leader puts a random nonce into OPENED, before any client is served. The cluster's id, its session
ids and its page tokens all follow from that nonce.

A cluster that opened below feature level 3 has no nonce and never gets one, so what its clients
hold stays valid through an upgrade.
"""

from typing import NamedTuple

from dkv.ids import CLUSTER_ID_BYTES
from dkv.kv.revision_gaps import NO_GAPS, RevisionGaps


class Incarnation(NamedTuple):
    """`founded` is the id that follows from the settings (`ClusterSeed.cluster_id`), by which
    members know each other. `nonce` is empty if the cluster has none, or is not open yet.
    `gaps` are the revisions that belong to the clusters which this one was restored to replace."""

    bootstrap_id: bytes
    nonce: bytes = b""
    gaps: RevisionGaps = NO_GAPS

    def pack(self) -> bytes:
        """Return the nonce as a record of the state (`dkv.kv.records`)."""
        return self.nonce

    @property
    def cluster(self) -> bytes:
        """The id that clients see."""
        return self.bootstrap_id[: CLUSTER_ID_BYTES - len(self.nonce)] + self.nonce
