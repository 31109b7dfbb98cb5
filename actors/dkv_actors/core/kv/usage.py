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
from contextlib import suppress
from itertools import chain
from operator import attrgetter, sub
from typing import NamedTuple

from dkv._limits import INT_MAX, MAX_SUB_REVISIONS
from dkv_actors.core.kv.key_index import KeyIndex, find_value
from dkv_actors.core.kv.old_versions import OldVersions
from dkv_actors.core.kv.steps import KEYS_PER_STEP, Steps
from dkv_actors.core.kv.version import Version, last_compacted_id
from dkv_actors.core.limits import KEY_OVERHEAD_BYTES, TOMBSTONE_KEY_WEIGHT

# The ledger is split into blocks, so that one step can sort a block, and trimming moves no others.
_BLOCK_ENTRIES = 4 * KEYS_PER_STEP


class HistorySize(NamedTuple):
    """A number of versions, and the size of their keys and values."""

    versions: int = 0
    bytes: int = 0


class _Block:
    """Consecutive entries of the ledger, as parallel arrays.

    Attributes:
        first_id: The id with which the block began.
        before: All history that arose before the block's entries.
        ids: The id of the write that made a version history.
        replaced_ids: The id of the value that it replaced, or 0 in a tombstone's own entry.
        totals: `Usage.total_bytes` after the entry.
        names: The replaced value's key, or empty in a tombstone's own entry.
    """

    def __init__(self, first_id: int, before: HistorySize) -> None:
        self.first_id = first_id
        self.before = before
        self.ids = array("q")
        self.replaced_ids = array("q")
        self.totals = array("q")
        self.names: list[bytes] = []

    def total_through(self, version_id: int) -> HistorySize:
        count = bisect_right(self.ids, version_id)
        return HistorySize(self.before.versions + count, self._bytes_before(count))

    def replaced_values(self, through_id: int) -> OldVersions:
        count = bisect_right(self.ids, through_id)
        totals = self.totals[:count]
        sizes = array("q", map(sub, totals, chain([self.before.bytes], totals), strict=False))
        entries = OldVersions(
            self.replaced_ids[:count], self.ids[:count], sizes, self.names[:count]
        )
        return entries.select(list(map(bool, entries.ids)))

    def trim(self, through_id: int) -> None:
        self.before = self.total_through(through_id)
        count = bisect_right(self.ids, through_id)
        for column in self.ids, self.replaced_ids, self.totals, self.names:
            del column[:count]

    def _bytes_before(self, entry: int) -> int:
        return self.totals[entry - 1] if entry else self.before.bytes


class Usage:
    """Running totals, and a ledger with one entry for each version of unpurged history.

    Args:
        index: The index whose copies of the keys the ledger shares.

    Attributes:
        live_keys: The number of keys that exist.
        live_bytes: Their size with their values, plus `KEY_OVERHEAD_BYTES` for each.
        total_versions: How many versions have become history, including those purged since startup.
        total_bytes: The size of those versions.
        purged_id: The ledger has the history that arose after this id.
    """

    def __init__(self, index: KeyIndex) -> None:
        self.purged_id = 0
        self._index = index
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
        """`history_versions`, plus the compacted versions that purging has yet to pass."""
        return self.total_versions - self._purged.versions

    @property
    def unpurged_bytes(self) -> int:
        """The size of the versions in `unpurged_versions`."""
        return self.total_bytes - self._purged.bytes

    def add(self, version: Version, previous: int) -> None:
        """Account for the newest version. `previous` is the entry that it replaces in the index."""
        key, value = version.key, version.value
        key_bytes = len(key)
        replaced_id, replaced_bytes = find_value(previous)
        if replaced_id and value is not None:
            self.live_bytes += len(value) - replaced_bytes
            name = self._index.own_copy(key)
            self._add_history(version.id, key_bytes + replaced_bytes, replaced_id, name)
        elif value is not None:
            self.live_keys += 1
            self.live_bytes += key_bytes + len(value) + KEY_OVERHEAD_BYTES
        else:
            if replaced_id:
                self.live_keys -= 1
                self.live_bytes -= key_bytes + replaced_bytes + KEY_OVERHEAD_BYTES
                # The log of deletions holds this copy of the key anyway.
                self._add_history(version.id, key_bytes + replaced_bytes, replaced_id, key)
            self._add_history(version.id, TOMBSTONE_KEY_WEIGHT * key_bytes)

    def _add_history(
        self, version_id: int, size: int, replaced_id: int = 0, name: bytes = b""
    ) -> None:
        block = self._ledger[-1]
        if len(block.ids) == _BLOCK_ENTRIES:
            block = _Block(version_id, HistorySize(self.total_versions, self.total_bytes))
            self._ledger.append(block)
        self.total_versions += 1
        self.total_bytes += size
        block.ids.append(version_id)
        block.replaced_ids.append(replaced_id)
        block.totals.append(self.total_bytes)
        block.names.append(name)

    def find_write(self, name: bytes, after_id: int) -> tuple[bool, int]:
        """Search one block for the first write after an id that replaced a value of a key.

        Returns:
            Whether there is one, and its id, or else the id after which to search on.
        """
        index = self._find_block(after_id)
        for block in self._ledger[index : index + 2]:
            if (first := bisect_right(block.ids, after_id)) < len(block.ids):
                with suppress(ValueError):
                    return True, block.ids[block.names.index(name, first)]
                return False, block.ids[-1]
        return False, INT_MAX

    def replaced_id(self, version_id: int) -> int:
        """Return the id of the value that an uncompacted write replaced, or 0 if not known.

        A creation replaces no value. The result is also 0 for the rare deletion whose two entries
        are in different blocks.
        """
        block = self._ledger[self._find_block(version_id)]
        entry = bisect_left(block.ids, version_id)
        is_found = entry < len(block.ids) and block.ids[entry] == version_id
        return block.replaced_ids[entry] if is_found else 0

    def replaced_values(self, through_id: int) -> Iterator[OldVersions]:
        """Yield the unpurged values that the writes up to a version id replaced, a step's worth."""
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
        self.purged_id = through_id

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

    def free(self) -> Steps[None]:
        """Release the names in steps. The ledger cannot be used afterwards."""
        for block in self._ledger:
            block.names.clear()
            yield

    def _total_through(self, version_id: int) -> HistorySize:
        return self._ledger[self._find_block(version_id)].total_through(version_id)

    def _find_block(self, version_id: int) -> int:
        return bisect_right(self._ledger, version_id, lo=1, key=attrgetter("first_id")) - 1
