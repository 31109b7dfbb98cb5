"""Accounts for the size of a replica's live data and history.

A version is *live* while it is the current value of its key. It becomes *history* when the key is
overwritten or deleted, and a tombstone is history from the start. A compaction to a revision
releases the history that arose up to that revision, and each replica then *purges* it.

The figures are computed from the versions alone. They therefore survive restarts, do not depend on
the storage layout, and are equal on all replicas, except for the progress of purging.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct

from dkv._limits import INT_MAX, MAX_SUB_REVISIONS
from dkv_actors.core.kv.key_index import is_live, latest_id, value_size
from dkv_actors.core.kv.steps import KEYS_PER_STEP
from dkv_actors.core.kv.version import Version, last_compacted_id
from dkv_actors.core.limits import KEY_OVERHEAD_BYTES, TOMBSTONE_KEY_WEIGHT

# The ledger is split into blocks, so that one step can sort a block, and trimming moves no others.
_BLOCK_ENTRIES = 4 * KEYS_PER_STEP


class HistorySize(NamedTuple):
    """A number of versions, and the size of their keys and values."""

    versions: int = 0
    bytes: int = 0


class Garbage(Struct, frozen=True, order=True, gc=False):
    """A version to purge. These sort by id.

    Attributes:
        id: The version's id.
        size: Its share of `Usage.unpurged_bytes`.
        tombstone_key: Its key if it is a tombstone, and otherwise None.
    """

    id: int
    size: int
    tombstone_key: bytes | None = None


class _Block:
    """Consecutive entries of the ledger, as parallel arrays.

    Attributes:
        first_id: The id with which the block began.
        before: All history that arose before the block's entries.
        ids: The id of the write that made a version history.
        replaced_ids: The id of the value that it replaced, or 0 in a tombstone's own entry.
        totals: `Usage.total_bytes` after the entry.
    """

    def __init__(self, first_id: int, before: HistorySize) -> None:
        self.first_id = first_id
        self.before = before
        self.ids = array("q")
        self.replaced_ids = array("q")
        self.totals = array("q")

    def total_through(self, version_id: int) -> HistorySize:
        count = bisect_right(self.ids, version_id)
        return HistorySize(self.before.versions + count, self._bytes_before(count))

    def replaced_values(self, through_id: int) -> Iterator[Garbage]:
        replaced_id = self.replaced_ids.__getitem__
        entries = filter(replaced_id, range(bisect_right(self.ids, through_id)))
        return map(self._replaced_value, array("H", sorted(entries, key=replaced_id)))

    def trim(self, through_id: int) -> None:
        self.before = self.total_through(through_id)
        count = bisect_right(self.ids, through_id)
        for column in self.ids, self.replaced_ids, self.totals:
            del column[:count]

    def _replaced_value(self, entry: int) -> Garbage:
        return Garbage(self.replaced_ids[entry], self.totals[entry] - self._bytes_before(entry))

    def _bytes_before(self, entry: int) -> int:
        return self.totals[entry - 1] if entry else self.before.bytes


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
        self._ledger = [_Block(0, HistorySize())]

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
            self._add_history(version.id, size, latest_id(previous))
        if version.value is None:
            self._add_history(version.id, TOMBSTONE_KEY_WEIGHT * key_bytes)
        else:
            self.live_keys += 1
            self.live_bytes += key_bytes + len(version.value) + KEY_OVERHEAD_BYTES

    def _add_history(self, version_id: int, size: int, replaced_id: int = 0) -> None:
        block = self._ledger[-1]
        if len(block.ids) == _BLOCK_ENTRIES:
            block = _Block(version_id, HistorySize(self.total_versions, self.total_bytes))
            self._ledger.append(block)
        self.total_versions += 1
        self.total_bytes += size
        block.ids.append(version_id)
        block.replaced_ids.append(replaced_id)
        block.totals.append(self.total_bytes)

    def replaced_id(self, version_id: int) -> int:
        """Return the id of the value that an uncompacted write replaced, or 0 if not known.

        A creation replaces no value. The result is also 0 for the rare deletion whose two entries
        are in different blocks.
        """
        block = self._ledger[self._find_block(version_id)]
        entry = bisect_left(block.ids, version_id)
        is_found = entry < len(block.ids) and block.ids[entry] == version_id
        return block.replaced_ids[entry] if is_found else 0

    def replaced_values(self, through_id: int) -> Iterator[Iterator[Garbage]]:
        """Yield the unpurged values that the writes up to a version id replaced, in sorted runs.

        Producing a run takes one step. The runs are valid until the next `mark_purged`.
        """
        for block in self._ledger[: self._find_block(through_id) + 1]:
            yield block.replaced_values(through_id)

    def mark_compacted(self, through_id: int) -> None:
        """Record that the history which arose up to a version id is compacted."""
        self._compacted = self._total_through(through_id)

    def mark_purged_in_round(self, size: HistorySize) -> None:
        """Record how much history has been purged, in any order, since the last `mark_purged`."""
        before = self._ledger[0].before
        self._purged = HistorySize(before.versions + size.versions, before.bytes + size.bytes)

    def mark_purged(self, through_id: int) -> None:
        """Record that the history which arose up to a version id is purged."""
        del self._ledger[: self._find_block(through_id)]
        self._ledger[0].trim(through_id)
        self._purged = self._ledger[0].before

    def history_after(self, version_id: int) -> HistorySize:
        """Return the history in the ledger that arose after a version id."""
        before = self._total_through(version_id)
        return HistorySize(self.total_versions - before.versions, self.total_bytes - before.bytes)

    def revision_keeping(self, size: HistorySize) -> int:
        """Return the lowest revision whose compaction leaves at most `size`, or 0 if any does."""

        def is_enough(revision: int) -> bool:
            kept = self.history_after(last_compacted_id(revision))
            return kept.versions <= size.versions and kept.bytes <= size.bytes

        return bisect_left(range(INT_MAX // MAX_SUB_REVISIONS), True, key=is_enough)

    def _total_through(self, version_id: int) -> HistorySize:
        return self._ledger[self._find_block(version_id)].total_through(version_id)

    def _find_block(self, version_id: int) -> int:
        return bisect_right(self._ledger, version_id, lo=1, key=attrgetter("first_id")) - 1
