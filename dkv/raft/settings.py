"""What Raft is told at its start and never changes."""

from typing import NamedTuple

from dkv.limits import RETENTION, LogRetention, Timing
from dkv.messages.messages import MAX_APPEND_BYTES
from dkv.release import CURRENT_RELEASE, Release


class RaftSettings(NamedTuple):
    """The defaults are those of a real node. Tests choose others."""

    timing: Timing = Timing()
    retention: LogRetention | None = RETENTION  # None: the log keeps every entry
    release: Release = CURRENT_RELEASE
    max_append_bytes: int = (
        MAX_APPEND_BYTES  # of the entries in one Append; a larger entry has its own
    )
    max_feature_level: int | None = (
        None  # the operator holds the cluster's feature level at this one
    )
    bootstraps_alone: bool = False  # with an empty data directory, it would form a cluster of one

    @property
    def advertised_release(self) -> Release:
        """The release as this node states it to a leader, which raises the cluster's level no
        higher. The node can still read and apply everything up to the level of `release`."""
        level, version = self.release
        return Release(min(level, self.max_feature_level or level), version)
