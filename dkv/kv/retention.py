"""The policy for space: when to compact the history, and how far purging may fall behind.

This module only decides. The leader proposes an ordinary `compact` operation, and each replica
paces its own purging. `dkv.kv.usage` defines the terms.
"""

from typing import NamedTuple

from dkv.kv.usage import HistorySize, Usage
from dkv.limits import DEFAULT_HISTORY_BYTES, DEFAULT_HISTORY_VERSIONS, DEFAULT_QUOTA_BYTES, INT_MAX

# Each compaction costs a log entry, so it frees 1/16 of the limits more than it has to.
_SLACK_DIVISOR = 16
# Copying a larger store takes longer, so its readers may hold back up to 1/4 of its live size.
_LIVE_ALLOWANCE_DIVISOR = 4


class StorageLimits(NamedTuple):
    """A node's limits on live data and on history. They are independent, and 0 disables one.

    Attributes:
        quota: The `Usage.live_bytes` at which puts are rejected.
        history_versions: The `Usage.history_versions` above which the oldest history is compacted.
        history_bytes: Likewise for `Usage.history_bytes`.
    """

    quota: int = DEFAULT_QUOTA_BYTES
    history_versions: int = DEFAULT_HISTORY_VERSIONS
    history_bytes: int = DEFAULT_HISTORY_BYTES


UNLIMITED = StorageLimits(quota=0, history_versions=0, history_bytes=0)


def compaction_target(usage: Usage, limits: StorageLimits) -> int | None:
    """Return the revision to compact to, or None if the history is within its limits."""
    versions = limits.history_versions or INT_MAX
    size = limits.history_bytes or INT_MAX
    if usage.history_versions <= versions and usage.history_bytes <= size:
        return None
    return usage.revision_keeping(
        HistorySize(versions - versions // _SLACK_DIVISOR, size - size // _SLACK_DIVISOR)
    )


def purge_backlog(usage: Usage, limits: StorageLimits) -> float:
    """Return the compacted history that is stored beyond the limits, relative to its allowance.

    The allowance is as large as the limits themselves, or their defaults if they are disabled, and
    at least a quarter of the live data.
    """
    excess_versions = usage.unpurged_versions - max(limits.history_versions, usage.history_versions)
    excess_bytes = usage.unpurged_bytes - max(limits.history_bytes, usage.history_bytes)
    versions = limits.history_versions or DEFAULT_HISTORY_VERSIONS
    size = limits.history_bytes or DEFAULT_HISTORY_BYTES
    return max(
        excess_versions / max(versions, usage.live_keys // _LIVE_ALLOWANCE_DIVISOR),
        excess_bytes / max(size, usage.live_bytes // _LIVE_ALLOWANCE_DIVISOR),
        0,
    )
