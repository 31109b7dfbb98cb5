"""What each key has in the long history, in the order of the keys.

It counts every version. With a sample, a cut would now and then cover a setting that the sample
has missed, and no cut can be taken back.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterator
from heapq import merge
from itertools import accumulate, islice, repeat
from operator import floordiv, mod
from typing import NamedTuple

from dkv._protocol.ranges import KeyRange
from dkv_actors.core.kv.long_history.kept import VERSION_BYTES, Kept
from dkv_actors.core.kv.steps import KEYS_PER_STEP, Steps

_SORTED_PER_STEP = 4 * KEYS_PER_STEP
# A key's count and size are added up in one integer, in which each version counts this much more.
_COUNTED = 1 << 40


class Census(NamedTuple):
    """The keys that have versions in the long history.

    Attributes:
        names: The keys, in order.
        counts: How many versions the keys before each one have, and then how many all have.
        sizes: Likewise, what those versions count towards the limit.
        revision: The compacted revision at which they were counted.
    """

    names: list[bytes]
    counts: array[int]
    sizes: array[int]
    revision: int

    def count(self, keys: KeyRange) -> int:
        """Return the number of versions in a range."""
        span = find_span(self.names, keys)
        return self.counts[span.stop] - self.counts[span.start]


def take_census(kept: Kept, revision: int) -> Steps[Census]:
    """Count the versions of each key."""
    amounts: dict[bytes, int] = {}
    version = _COUNTED + VERSION_BYTES
    for batch in kept.batches:
        for name, size in zip(batch.names, batch.sizes, strict=True):
            amounts[name] = amounts.get(name, 0) + size + version
        yield
    names = yield from sort_in_steps(list(amounts))
    census = Census(names, array("q", [0]), array("q", [0]), revision)
    for start in range(0, len(names), _SORTED_PER_STEP):
        part = list(map(amounts.pop, names[start : start + _SORTED_PER_STEP]))
        for totals, extract in (census.counts, floordiv), (census.sizes, mod):
            totals.extend(accumulate(map(extract, part, repeat(_COUNTED)), initial=totals.pop()))
        yield
    return census


def sort_in_steps[T: (bytes, int)](values: list[T]) -> Steps[list[T]]:
    """Return the values in order."""
    if len(values) <= _SORTED_PER_STEP:
        return sorted(values)
    runs = []
    for start in range(0, len(values), _SORTED_PER_STEP):
        runs.append(sorted(values[start : start + _SORTED_PER_STEP]))
        yield
    ordered: list[T] = []
    merged = merge(*runs)
    while len(ordered) < len(values):
        ordered += islice(merged, _SORTED_PER_STEP // 2)
        yield
    return ordered


def find_span(names: list[bytes], keys: KeyRange) -> range:
    """Return the positions of those sorted names that are in a range."""
    stop = bisect_left(names, keys.end) if keys.end else len(names)
    return range(bisect_left(names, keys.start), stop)


def without(keys: KeyRange, holes: list[KeyRange]) -> Iterator[KeyRange]:
    """Yield what is left of a range between some holes in it, which are sorted and may overlap."""
    start = keys.start
    for hole in holes:
        if start < hole.start:
            yield KeyRange(start, hole.start)
        if not hole.end:
            return
        start = max(start, hole.end)
    if not (rest := KeyRange(start, keys.end)).is_empty():
        yield rest
