"""The Raft settings, which are fixed for the lifetime of a process."""

from typing import NamedTuple

from dkv._limits import MIB
from dkv._release import CURRENT_RELEASE, Release
from dkv_actors.core.messages.messages import MAX_APPEND_BYTES
from dkv_actors.core.timing import Timing

# The leader rejects puts if its key-value database, state.db, lags its log by more than this.
MAX_BACKLOG_BYTES = 64 * MIB


class LogRetention(NamedTuple):
    """How much of its Raft log a node keeps.

    Attributes:
        catch_up_entries: Entries that are kept even though all members and state.db have them.
        entries: Maximum number of entries that are kept for a lagging member.
        step: The two counts trim the log in steps of this many entries.
        bytes: Maximum size of the entries that are kept for either reason.
    """

    catch_up_entries: int = 1_000
    entries: int = 50_000
    step: int = 256
    bytes: int = 1_024 * MIB


RETENTION = LogRetention()


class RaftSettings(NamedTuple):
    """The settings of one node. The defaults are the production values.

    Attributes:
        timing: The heartbeat interval and the timeouts.
        retention: How much of the log to keep. None keeps every entry.
        release: This software's version, and the highest feature level that it supports.
        max_append_bytes: The size limit for the entries in one AppendEntries. A larger entry is
            sent on its own.
        max_feature_level: The operator's cap on the cluster's feature level, which keeps a
            downgrade possible.
        bootstraps_alone: Whether this node would bootstrap a single-node cluster if it started
            with an empty data directory.
    """

    timing: Timing = Timing()
    retention: LogRetention | None = RETENTION
    release: Release = CURRENT_RELEASE
    max_append_bytes: int = MAX_APPEND_BYTES
    max_feature_level: int | None = None
    bootstraps_alone: bool = False

    @property
    def advertised_release(self) -> Release:
        """The release that this node reports to the leader, capped at `max_feature_level`.

        The leader does not raise the cluster's feature level above the advertised level. The node
        can still read and apply everything up to the level of `release`.
        """
        if not self.max_feature_level:
            return self.release
        return Release(min(self.release.level, self.max_feature_level), self.release.version)
