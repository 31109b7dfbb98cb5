"""The auto-compaction policy: when to compact the history, and up to which revision.

This module only computes the revision. The leader then proposes an ordinary `compact` operation.

Ages are measured in cluster time.
"""

from collections import deque
from typing import NamedTuple

from dkv.kv.revision_gaps import NO_GAPS, RevisionGaps

# The revision is sampled this many times per `keep_age_ms`, but at most once per second.
_SAMPLES_PER_PERIOD = 16
_MIN_SAMPLE_INTERVAL_MS = 1_000
# Each compaction costs a log entry, so compact at most this many times while the store advances by
# `keep_revisions` revisions.
_COMPACTIONS_PER_WINDOW = 10


class RetentionPolicy(NamedTuple):
    """A node's settings for history and storage size.

    A superseded version is kept until it exceeds both `keep_revisions` and `keep_age_ms`. Setting
    both to 0 disables auto-compaction.

    Attributes:
        keep_revisions: The number of recent revisions that stay readable.
        keep_age_ms: How long a version stays readable after it is superseded.
        quota: The number of used bytes in state.db at which puts are rejected, or 0 for no quota.
    """

    keep_revisions: int = 100_000
    keep_age_ms: int = 600_000
    quota: int = 0


class _Sample(NamedTuple):
    cluster_time_ms: int
    revision: int


class HistoryRetention:
    """Tracks the age of revisions and applies a `RetentionPolicy`.

    Ages are not persisted, so a restart delays age-based compaction.
    """

    def __init__(self, policy: RetentionPolicy) -> None:
        self._policy = policy
        self._samples: deque[_Sample] = deque()
        # The newest revision that is known to be at least `keep_age_ms` old.
        self._expired_revision = 0

    def observe(self, revision: int, cluster_time_ms: int) -> None:
        """Record the store's revision at the given cluster time."""
        samples = self._samples
        keep_age_ms = self._policy.keep_age_ms
        interval_ms = max(keep_age_ms // _SAMPLES_PER_PERIOD, _MIN_SAMPLE_INTERVAL_MS)
        if not samples or cluster_time_ms - samples[-1].cluster_time_ms >= interval_ms:
            samples.append(_Sample(cluster_time_ms, revision))
        while samples and samples[0].cluster_time_ms + keep_age_ms <= cluster_time_ms:
            self._expired_revision = samples.popleft().revision

    def compaction_target(
        self, revision: int, compacted: int, is_full: bool, gaps: RevisionGaps = NO_GAPS
    ) -> int | None:
        """Decide whether a compaction is due.

        Args:
            revision: The store's current revision.
            compacted: The current compacted revision.
            is_full: Whether the quota is reached. If so, all history is compacted, because nothing
                else can be freed without losing keys.
            gaps: The revision numbers that were skipped when the cluster was restored from a
                backup. They do not count toward `keep_revisions`.

        Returns:
            The revision to compact to, or None if no compaction is due.
        """
        policy = self._policy
        if policy.keep_revisions <= 0 and policy.keep_age_ms <= 0:
            return None
        if is_full:
            return revision if revision > compacted else None
        target = gaps.count_back(revision, policy.keep_revisions)
        if policy.keep_age_ms:
            target = min(target, self._expired_revision)
        min_advance = max(policy.keep_revisions // _COMPACTIONS_PER_WINDOW, 1)
        return target if target >= compacted + min_advance else None
