"""Compare the objects under a cluster's id with the history of the running cluster."""

from dkv.client import Client
from dkv_services.backup.agent.uploader import Uploader
from dkv_services.backup.catalog import Timeline
from dkv_services.backup.download import ClusterChangedError, fetch_head
from dkv_services.backup.file_format import BackupError
from dkv_services.backup.forks import FORK_ADVICE, FORK_PROBLEM, describe_branches
from dkv_services.backup.lineage import cluster_lineage


class Survey:
    """Lists the repository, and finds the cluster's own timeline in it.

    Attributes:
        head: The cluster's state after the listing.
        timeline: The objects of the cluster's history.
        is_forked: Whether there are other objects.
        missing_links: The links of recent terms that are not stored. Even those before all objects
            are needed, because another agent's first upload may still be in flight.
        unused_links: The stored links that precede all objects and all recent terms.

    Raises:
        ClusterChangedError: The cluster's id is not `cluster`.
    """

    def __init__(self, kv: Client, uploader: Uploader, cluster: bytes) -> None:
        self._listing = listing = uploader.list_cluster(cluster)
        # In this order, the cluster knows the terms of all that its other agents have uploaded.
        self.head = fetch_head(kv)
        if self.head.cluster_id != cluster:
            raise ClusterChangedError(f"the cluster id has changed to {self.head.cluster_id.hex()}")
        lineage = cluster_lineage(cluster, self.head.terms)
        self._term = lineage.term
        objects = listing.history_of(lineage)
        self.timeline = Timeline(cluster, objects)
        self.is_forked = len(objects) < len(listing.objects)
        oldest = min((item.log_index for item in objects), default=self.head.applied_index)
        stored = set(listing.links)
        recent = set(lineage.links)
        self.missing_links = sorted(recent - stored)
        self.unused_links = sorted(link for link in stored - recent if link.first_index <= oldest)

    @property
    def is_fork_hidden(self) -> bool:
        """Whether readers need another object of this cluster to see that there is a fork."""
        newest = max((item.log_index for item in self.timeline.objects), default=0)
        return self.is_forked and self.head.applied_index > newest and self._own_branch() is None

    def fork_error(self) -> BackupError:
        """Return the error that reports a fork."""
        own = self._own_branch()
        branch = own.id if own else f"{self.timeline.id}-{self._term}"
        return BackupError(
            f"{FORK_PROBLEM}. This cluster is backed up to branch {branch}; {FORK_ADVICE}"
            + describe_branches(self._listing.timelines())
        )

    def _own_branch(self) -> Timeline | None:
        own = set(self.timeline.objects)
        return next((item for item in self._listing.timelines() if set(item.objects) == own), None)
