"""Compute the incremental updates for one browser's event stream.

Updates are computed on demand and never queued. A slow browser therefore receives fewer updates,
each with the newest log rows and the number of rows that were skipped.
"""

from dkv_services.dashboard.model import ClusterModel
from dkv_services.dashboard.payloads import (
    AccessTables,
    JobTables,
    LeaseTables,
    LogProgress,
    NodeSummary,
    TreeListing,
    Update,
)
from dkv_services.dashboard.recent_log import EntryFilter
from dkv_services.dashboard.tree import Tree

MAX_ROWS_PER_UPDATE = 1_000


class Feed:
    """Tracks which parts of the model one browser has already received.

    Args:
        model: The model that all feeds share.
        subscription: What the browser displays: filtered log rows, or a part of the key tree.
        csrf_token: Sent with the first update. Empty if writes are disabled.
        shows_jobs: Whether the browser displays the queues and schedules.
    """

    def __init__(
        self,
        model: ClusterModel,
        subscription: EntryFilter | Tree,
        csrf_token: str,
        *,
        shows_jobs: bool = False,
    ) -> None:
        self._model = model
        self._subscription = subscription
        self._csrf_token = csrf_token
        self._shows_jobs = shows_jobs
        self._is_first_update = True
        # The remaining attributes describe the model as of the previous update.
        self._model_version = 0
        self._cluster_name = ""
        self._history_version = 0
        self._log_version = 0
        self._total_samples = 0
        self._is_log_loaded = False
        self._leases: LeaseTables = {}
        self._access: AccessTables = {}
        self._jobs: JobTables = {}
        self._listing: TreeListing = {}
        self._nodes: list[NodeSummary] = []
        self._log_progress: dict[str, LogProgress] = {}

    def next_update(self, now_ms: int) -> Update:
        """Return the changes since the previous call, if any. The first update is complete."""
        update: Update = {}
        self._add_nodes(update)
        self._add_samples(update)
        if isinstance(self._subscription, EntryFilter):
            self._add_log(update, self._subscription)
        elif self._listing != self._subscription.listing:
            self._listing = self._subscription.listing
            update["tree"] = self._listing
        if self._leases != self._model.leases:
            self._leases = self._model.leases
            update["leases"] = self._leases
        if self._access != self._model.access:
            self._access = self._model.access
            update["access"] = self._access
        if self._shows_jobs and self._jobs is not self._model.jobs:
            self._jobs = self._model.jobs
            update["jobs"] = self._jobs
        if self._is_first_update:
            self._is_first_update = False
            update["whole"] = True  # The browser discards its previous state.
            update["token"] = self._csrf_token
            update.pop("skipped", None)  # Rows that predate the stream do not count as skipped.
        if update:
            update["now"] = now_ms
        return update

    def _add_nodes(self, update: Update) -> None:
        model = self._model
        if self._cluster_name != model.cluster_name:
            self._cluster_name = model.cluster_name
            update["cluster_name"] = self._cluster_name
        if self._model_version != model.version:
            self._model_version = model.version
            nodes = model.summarize_nodes()
            if nodes != self._nodes:
                self._nodes = nodes
                update["nodes"] = nodes
        if self._history_version != model.leader_history.version:
            self._history_version = model.leader_history.version
            update["terms"] = model.leader_history.periods  # Which node led, and when.

    def _add_log(self, update: Update, entry_filter: EntryFilter) -> None:
        if self._model.is_log_loaded and not self._is_log_loaded:
            self._is_log_loaded = True
            update["log_read"] = True  # The initial load of the log has finished.
        log_progress = self._model.log_progress
        if log_progress != self._log_progress:
            self._log_progress = log_progress
            update["marks"] = log_progress  # Drawn as per-node replication marks in each row.
        recent_log = self._model.recent_log
        rows, skipped_count = recent_log.rows_since(
            self._log_version, entry_filter, MAX_ROWS_PER_UPDATE
        )
        if rows:
            update["rows"] = rows
        if recent_log.cleared_at_version > self._log_version:
            update["cleared"] = True
        if skipped_count:
            update["skipped"] = skipped_count
        self._log_version = recent_log.version

    def _add_samples(self, update: Update) -> None:
        # Samples are the data points of the plots. The model keeps only the latest ones, while
        # `total_samples` counts all that were ever taken.
        new_count = self._model.total_samples - self._total_samples
        self._total_samples = self._model.total_samples
        if new_count:
            update["samples"] = list(self._model.samples)[-new_count:]
