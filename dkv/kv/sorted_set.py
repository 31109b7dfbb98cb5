"""A sorted set in memory, used for the keys (range reads) and for the chunks of a store.

Adding or removing a value takes a few microseconds, wherever it is and however many there are
(measured with a million: `benchmarks/bars/apply.py`).

The values are in blocks of up to 64. Blocks are tuples, which the garbage collector looks into once
and then forgets. It counts objects, though, and a changed block only replaces one. So it would come
late, and read a million keys in one pause of a tenth of a second. `register_block` calls it in time.
"""

import gc
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Generic, TypeVar

T = TypeVar("T", bytes, int)

_BLOCK = 32  # a block has up to twice as many values; each change copies one block
_COLLECT = 50_000  # values that the collector reads in a few milliseconds
_unseen = _collections = 0


def register_block(block: tuple[T, ...]) -> tuple[T, ...]:
    """Return a new tuple of plain values, and let the collector see such tuples a few at a time."""
    global _unseen, _collections
    _unseen += len(block)
    if _unseen > _COLLECT and gc.isenabled():
        _unseen = 0
        _collections = _collections + 1
        gc.collect(0 if _collections % 2_000 else 2)  # this puts off its own runs, also full ones
    return block


class SortedSet(Generic[T]):
    def __init__(self, lowest: T) -> None:
        """`lowest` is a lower bound of all values."""
        self._blocks: list[tuple[T, ...]] = [()]
        self._begins: list[T] = [lowest]  # the lower bound of each block

    def add(self, value: T) -> None:
        """Add a value that is not in the set."""
        place = bisect_right(self._begins, value) - 1
        block = self._blocks[place]
        at = bisect_left(block, value)
        block = self._blocks[place] = register_block(block[:at] + (value,) + block[at:])  # noqa: RUF005
        if len(block) > 2 * _BLOCK:
            self._blocks[place : place + 1] = block[:_BLOCK], block[_BLOCK:]
            self._begins.insert(place + 1, block[_BLOCK])

    def extend(self, values: Iterable[T]) -> None:
        """Add values in ascending order, all higher than those in the set."""
        values = iter(values)
        while block := tuple(islice(values, _BLOCK)):
            self._blocks.append(register_block(block))
            self._begins.append(block[0])

    def remove(self, value: T) -> T:
        """Remove a value that is in the set, and return the object that the set had."""
        place = bisect_right(self._begins, value) - 1
        block = self._blocks[place]
        at = bisect_left(block, value)
        assert block[at] == value, value
        self._blocks[place] = register_block(block[:at] + block[at + 1 :])
        if len(block) == 1 and place:
            del self._blocks[place], self._begins[place]
        return block[at]

    def iter_from(self, value: T) -> Iterator[T]:
        """Yield the values >= `value`. The set must not be changed meanwhile."""
        place = bisect_right(self._begins, value) - 1
        block = self._blocks[place]
        yield from block[bisect_left(block, value) :]
        for later in range(place + 1, len(self._blocks)):
            yield from self._blocks[later]

    def count(self, start: T, end: T | None) -> int:
        """Return the number of values from `start` to before `end`, which must not be lower; None
        is no end. With a million values this takes a millisecond."""
        first = bisect_right(self._begins, start) - 1
        count = -bisect_left(self._blocks[first], start)
        last = len(self._blocks)
        if end is not None:
            last = bisect_right(self._begins, end) - 1
            count += bisect_left(self._blocks[last], end)
        return count + sum(map(len, self._blocks[first:last]))

    def drop_last(self, count: int) -> bool:
        """Remove about so many of the highest values. Returns whether many are left."""
        first = max(len(self._blocks) - count // _BLOCK, 1)
        del self._blocks[first:], self._begins[first:]
        return first > 1

    def floor(self, value: T) -> T | None:
        """Return the highest value <= `value`, or None."""
        for place in range(bisect_right(self._begins, value) - 1, -1, -1):
            block = self._blocks[place]
            at = bisect_right(block, value)
            if at:
                return block[at - 1]
        return None
