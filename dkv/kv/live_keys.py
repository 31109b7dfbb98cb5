"""The keys that exist, in order.

The list of all keys also has the deleted ones, until compaction removes them. A lock or a queue
leaves one such key per use, so its range may have thousands of them and only one that exists.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import groupby, takewhile
from operator import itemgetter

from dkv.kv.sorted_set import SortedSet

_DELETIONS_MAX = 512  # that are remembered


class LiveKeys:
    """`keys` exist after the row `row`, and are in order."""

    def __init__(self, keys: Iterable[bytes], row: int) -> None:
        self._keys = SortedSet(b"")
        self._keys.extend(keys)
        self.add, self.since = self._keys.add, self._keys.since
        self._deletions: deque[tuple[int, bytes]] = deque()  # (row, key), the newest first
        self.known_after = row  # all deletions after this row are remembered

    def remove(self, key: bytes, row: int) -> None:
        self._keys.remove(key)
        self._deletions.appendleft((row, key))
        if len(self._deletions) > _DELETIONS_MAX:
            self.known_after = self._deletions.pop()[0]

    def as_of(self, row: int, start: bytes) -> Iterator[bytes]:
        """Return the keys from `start` on that existed at this row or later. The row must not be
        before `known_after`."""
        later = takewhile(lambda deletion: deletion[0] > row, self._deletions)
        deleted = sorted(key for _row, key in later if key >= start)
        if not deleted:
            return self.since(start)
        return map(itemgetter(0), groupby(merge(deleted, self.since(start))))
