"""Accounts for the size of a replica's live data and history.

A version is *live* while it is the current value of its key. It becomes *history* when the key is
overwritten or deleted, and a tombstone is history from the start. A compaction to a revision
releases the history that arose up to that revision, and each replica then *purges* it.

The figures are computed from the versions alone. They therefore survive restarts, do not depend on
the storage layout, and are equal on all replicas, except for the progress of purging.
"""

from array import array
from bisect import bisect_left, bisect_right
from typing import NamedTuple

from dkv.kv.key_index import is_live, value_size
from dkv.kv.version import Version
from dkv.limits import KEY_OVERHEAD_BYTES, MAX_SUB_REVISIONS, TOMBSTONE_KEY_WEIGHT


class HistorySize(NamedTuple):
    """A number of versions, and the size of their keys and values."""

    versions: int = 0
    bytes: int = 0


class Usage:
    """Running totals, and a ledger with one entry for each version of unpurged history.

    Attributes:
        live_keys: The number of keys that exist.
        live_bytes: Their size with their values, plus `KEY_OVERHEAD_BYTES` for each.
        total_versions: How many versions have become history, including those purged since startup.
        total_bytes: The size of those versions.
    """

    def __init__(self) -> None:
        self.live_keys = 0
        self.live_bytes = 0
        self.total_versions = 0
        self.total_bytes = 0
        self._compacted = HistorySize()
        self._purged = HistorySize()
        # The ledger: the id of the write that made a version history, and `total_bytes` after it.
        self._ids = array("q")
        self._totals = array("q")

    @property
    def history_versions(self) -> int:
        """The number of superseded versions and tombstones that are not compacted."""
        return self.total_versions - self._compacted.versions

    @property
    def history_bytes(self) -> int:
        """The size of the versions in `history_versions`."""
        return self.total_bytes - self._compacted.bytes

    @property
    def unpurged_versions(self) -> int:
        """`history_versions`, plus the compacted versions that this replica still stores."""
        return self.total_versions - self._purged.versions

    @property
    def unpurged_bytes(self) -> int:
        """The size of the versions in `unpurged_versions`."""
        return self.total_bytes - self._purged.bytes

    def add(self, version: Version, previous: int) -> None:
        """Account for the newest version. `previous` is the entry that it replaces in the index."""
        key_bytes = len(version.key)
        if previous and is_live(previous):
            size = key_bytes + value_size(previous)
            self.live_keys -= 1
            self.live_bytes -= size + KEY_OVERHEAD_BYTES
            self._add_history(version.id, size)
        if version.value is None:
            self._add_history(version.id, TOMBSTONE_KEY_WEIGHT * key_bytes)
        else:
            self.live_keys += 1
            self.live_bytes += key_bytes + len(version.value) + KEY_OVERHEAD_BYTES

    def _add_history(self, version_id: int, size: int) -> None:
        self.total_versions += 1
        self.total_bytes += size
        self._ids.append(version_id)
        self._totals.append(self.total_bytes)

    def mark_compacted(self, through_id: int) -> None:
        """Record that the history which arose up to a version id is compacted."""
        self._compacted = self._total_through(through_id)

    def mark_purged(self, through_id: int) -> None:
        """Record that the history which arose up to a version id is purged."""
        self._purged = self._total_through(through_id)
        count = bisect_right(self._ids, through_id)
        del self._ids[:count]
        del self._totals[:count]

    def history_after(self, version_id: int) -> HistorySize:
        """Return the unpurged history that arose after a version id."""
        before = self._total_through(version_id)
        return HistorySize(self.total_versions - before.versions, self.total_bytes - before.bytes)

    def revision_keeping(self, size: HistorySize) -> int:
        """Return the lowest revision whose compaction leaves at most `size`, or 0 if any does."""
        count = len(self._ids) - size.versions
        if self.unpurged_bytes > size.bytes:
            count = max(count, bisect_left(self._totals, self.total_bytes - size.bytes) + 1)
        return self._ids[count - 1] // MAX_SUB_REVISIONS if count > 0 else 0

    def _total_through(self, version_id: int) -> HistorySize:
        count = bisect_right(self._ids, version_id)
        if not count:
            return self._purged
        return HistorySize(self._purged.versions + count, self._totals[count - 1])
