"""A sorted set of bytes or integers that avoids long garbage collection pauses.

Adding or removing a value takes a few microseconds, even in a set of a million values.

Values are stored in small tuples called blocks. CPython's garbage collector scans a tuple of atomic
values once and then stops tracking it. However, it only runs when allocations outnumber
deallocations. Replacing a block allocates one tuple and frees another, so it never triggers a
collection. Unscanned blocks would pile up until one collection paused the node for 100 ms.
`register_block` therefore triggers small collections early.
"""

import gc
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import chain, islice

# A block is split when it exceeds twice this size. Every change copies one block.
_BLOCK_SIZE = 32
# The garbage collector scans this many values in a few milliseconds.
_VALUES_PER_COLLECTION = 50_000
_FULL_COLLECTION_INTERVAL = 2_000

_unscanned_values = 0
_collection_count = 0


def register_block[T: (bytes, int)](block: tuple[T, ...]) -> tuple[T, ...]:
    """Count a new tuple toward the next garbage collection, and return the tuple."""
    global _unscanned_values, _collection_count
    _unscanned_values += len(block)
    if _unscanned_values > _VALUES_PER_COLLECTION and gc.isenabled():
        _unscanned_values = 0
        _collection_count += 1
        # Each manual collection resets the counter that triggers automatic ones. The older
        # generations might then never be collected, so run a full collection now and then.
        gc.collect(generation=0 if _collection_count % _FULL_COLLECTION_INTERVAL else 2)
    return block


class SortedSet[T: (bytes, int)]:
    """A set that supports ordered iteration and range counts.

    Args:
        lower_bound: A lower bound for all values.
    """

    def __init__(self, lower_bound: T) -> None:
        self._blocks: list[tuple[T, ...]] = [()]
        self._lower_bounds: list[T] = [lower_bound]

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._blocks)

    def _find_block(self, value: T) -> int:
        return bisect_right(self._lower_bounds, value) - 1

    def add(self, value: T) -> None:
        """Add a value, which must not be in the set yet."""
        index = self._find_block(value)
        block = self._blocks[index]
        offset = bisect_left(block, value)
        block = register_block(block[:offset] + (value,) + block[offset:])  # noqa: RUF005
        self._blocks[index] = block
        if len(block) > 2 * _BLOCK_SIZE:
            self._blocks[index : index + 1] = block[:_BLOCK_SIZE], block[_BLOCK_SIZE:]
            self._lower_bounds.insert(index + 1, block[_BLOCK_SIZE])

    def extend(self, values: Iterable[T]) -> None:
        """Add values, which must be sorted and greater than all values in the set."""
        values = iter(values)
        while block := tuple(islice(values, _BLOCK_SIZE)):
            self._blocks.append(register_block(block))
            self._lower_bounds.append(block[0])

    def remove(self, value: T) -> T:
        """Remove a value, which must be in the set, and return the stored object."""
        index = self._find_block(value)
        block = self._blocks[index]
        offset = bisect_left(block, value)
        assert block[offset] == value, value
        self._blocks[index] = register_block(block[:offset] + block[offset + 1 :])
        if len(block) == 1 and index:
            del self._blocks[index]
            del self._lower_bounds[index]
        return block[offset]

    def iter_from(self, value: T) -> Iterator[T]:
        """Yield the values >= `value` in order. The set must not change during iteration."""
        first_block = self._find_block(value)
        block = self._blocks[first_block]
        yield from block[bisect_left(block, value) :]
        for index in range(first_block + 1, len(self._blocks)):
            yield from self._blocks[index]

    def iter_range(self, start: T, end: T | None) -> Iterator[T]:
        """Like `iter_from`, up to an exclusive bound, and without running Python for each value."""
        blocks = self._blocks
        first = self._find_block(start)
        last = len(blocks) - 1 if end is None else max(self._find_block(end), first)
        offset = bisect_left(blocks[first], start)
        tail = blocks[last] if end is None else blocks[last][: bisect_left(blocks[last], end)]
        if first == last:
            return iter(tail[offset:])
        middle = map(blocks.__getitem__, range(first + 1, last))
        return chain.from_iterable(chain([blocks[first][offset:]], middle, [tail]))

    def count(self, start: T, end: T | None, limit: int = sys.maxsize) -> int:
        """Count the values in a range. A million values take about a millisecond.

        Args:
            start: The inclusive lower bound.
            end: The exclusive upper bound, at least `start`. None means unbounded.
            limit: Counting may stop once the result exceeds this.
        """
        first_block = self._find_block(start)
        count = -bisect_left(self._blocks[first_block], start)
        last_block = len(self._blocks)
        if end is not None:
            last_block = self._find_block(end)
            count += bisect_left(self._blocks[last_block], end)
        # Every block after the first has a value.
        last_block = min(last_block, first_block + limit + 2)
        return count + sum(map(len, self._blocks[first_block:last_block]))

    def drop_last(self, count: int) -> bool:
        """Remove roughly the `count` highest values, and return whether several blocks remain."""
        remaining_blocks = max(len(self._blocks) - count // _BLOCK_SIZE, 1)
        del self._blocks[remaining_blocks:]
        del self._lower_bounds[remaining_blocks:]
        return remaining_blocks > 1

    def floor(self, value: T) -> T | None:
        """Return the highest value <= `value`, or None."""
        index = self._find_block(value)
        while index >= 0:
            block = self._blocks[index]
            offset = bisect_right(block, value)
            if offset:
                return block[offset - 1]
            index -= 1
        return None
