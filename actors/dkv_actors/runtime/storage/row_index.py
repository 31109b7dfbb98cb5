"""The id and size of every key version in state.db, in 12 to 25 bytes of memory each.

Rows are kept in id order, in blocks of two parallel arrays. Any two adjacent blocks together have
more than `_BLOCK_ROWS` rows. That bounds the memory, although an array does not shrink when single
items are deleted.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from functools import partial
from itertools import groupby

_BLOCK_ROWS = 1_024


class RowIndex:
    """An ordered mapping from version ids to positive sizes in bytes."""

    def __init__(self) -> None:
        self._ids = [array("q")]
        self._sizes = [array("I")]
        self._boundaries: list[int] = []  # A lower bound for each block other than the first.

    def append(self, row_id: int, size: int) -> None:
        """Add a row whose id exceeds all others."""
        if len(self._ids[-1]) == _BLOCK_ROWS:
            self._ids.append(array("q"))
            self._sizes.append(array("I"))
            self._boundaries.append(row_id)
        self._ids[-1].append(row_id)
        self._sizes[-1].append(size)

    def size(self, row_id: int) -> int:
        """Return a row's size, or 0 if there is no such row."""
        block = bisect_right(self._boundaries, row_id)
        ids = self._ids[block]
        offset = bisect_left(ids, row_id)
        return self._sizes[block][offset] if offset < len(ids) and ids[offset] == row_id else 0

    def remove(self, row_ids: list[int]) -> None:
        """Remove rows, which must exist. Their ids must be in ascending order."""
        # Merging renumbers only the later blocks, so begin with the last.
        for block, group in groupby(reversed(row_ids), partial(bisect_right, self._boundaries)):
            ids, sizes = self._ids[block], self._sizes[block]
            for row_id in group:
                offset = bisect_left(ids, row_id)
                del ids[offset]
                del sizes[offset]
            self._merge_with_neighbours(block)

    def select(self, after: int, through: int, size: int) -> list[int]:
        """Return the ids with `after < id <= through`, until their sizes add up to `size`."""
        selected = []
        for block, rows in self._slices(after, through):
            for row_id, row_size in zip(
                self._ids[block][rows], self._sizes[block][rows], strict=True
            ):
                selected.append(row_id)
                size -= row_size
                if size <= 0:
                    return selected
        return selected

    def total_size(self, after: int, through: int, row_overhead: int, limit: int) -> int:
        """Return the size of a range, plus `row_overhead` for each row, but at most `limit`."""
        total = 0
        for block, rows in self._slices(after, through):
            sizes = self._sizes[block][rows]
            total += sum(sizes) + len(sizes) * row_overhead
            if total >= limit:
                return limit
        return total

    def _merge_with_neighbours(self, block: int) -> None:
        for right in block + 1, block:
            left = right - 1
            is_pair = 0 < right < len(self._ids)
            if is_pair and len(self._ids[left]) + len(self._ids[right]) <= _BLOCK_ROWS:
                self._ids[left] += self._ids.pop(right)
                self._sizes[left] += self._sizes.pop(right)
                del self._boundaries[left]

    def _slices(self, after: int, through: int) -> Iterator[tuple[int, slice]]:
        first_block = bisect_right(self._boundaries, after)
        for block in range(first_block, bisect_right(self._boundaries, through) + 1):
            ids = self._ids[block]
            yield block, slice(bisect_right(ids, after), bisect_right(ids, through))
