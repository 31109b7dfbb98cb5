"""A summary of any number of key ranges, in bounded space.

Like a Bloom filter, the summary has false positives but no false negatives: it contains every key
of every range that was added. It is exact until there are too many ranges or their bounds are too
long. It then joins neighbouring ranges, starting with those that share the longest prefix.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable

from dkv._limits import MAX_SUMMARY_BOUND_BYTES, MAX_SUMMARY_RANGES
from dkv._protocol.ranges import end_of_prefix

# Stands for an empty end. It sorts after every key that is cut to MAX_SUMMARY_BOUND_BYTES.
_UNBOUNDED = b"\xff" * (MAX_SUMMARY_BOUND_BYTES + 1)


class RangeSummary:
    """At most MAX_SUMMARY_RANGES disjoint ranges that cover all the ranges added.

    Args:
        ranges: The (start, end) pairs to begin with, in any order.
    """

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]] = ()) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        for start, end in ranges:
            self.add(start, end)

    def __contains__(self, key: bytes) -> bool:
        index = bisect_right(self._starts, key) - 1
        return index >= 0 and key[:MAX_SUMMARY_BOUND_BYTES] < self._ends[index]

    def ranges(self) -> tuple[tuple[bytes, bytes], ...]:
        """Return the (start, end) pairs in order. An empty end means no upper bound."""
        ends = [b"" if end == _UNBOUNDED else end for end in self._ends]
        return tuple(zip(self._starts, ends, strict=True))

    def add(self, start: bytes, end: bytes) -> bool:
        """Cover the range [start, end), in which an empty end means no upper bound.

        Returns:
            Whether the summary has grown.
        """
        start = start[:MAX_SUMMARY_BOUND_BYTES]
        if len(end) > MAX_SUMMARY_BOUND_BYTES:
            end = end_of_prefix(end[:MAX_SUMMARY_BOUND_BYTES])
        end = end or _UNBOUNDED
        if end <= start:
            return False
        # The new range replaces those in [first, stop), which it overlaps or touches.
        first = bisect_left(self._ends, start)
        stop = bisect_right(self._starts, end)
        if first < stop:
            if self._starts[first] <= start and end <= self._ends[first]:
                return False
            start = min(start, self._starts[first])
            end = max(end, self._ends[stop - 1])
        self._starts[first:stop] = [start]
        self._ends[first:stop] = [end]
        if len(self._starts) > MAX_SUMMARY_RANGES:
            self._close_narrowest_gaps()
        return True

    def _close_narrowest_gaps(self) -> None:
        """Halve the number of ranges, so that many additions share the cost of sorting."""
        gaps = sorted(range(len(self._starts) - 1), key=self._gap_after)
        for index in sorted(gaps[: len(gaps) // 2], reverse=True):
            del self._ends[index]
            del self._starts[index + 1]

    def _gap_after(self, index: int) -> int:
        return _to_number(self._starts[index + 1]) - _to_number(self._ends[index])


def _to_number(bound: bytes) -> int:
    """Map a bound to a number, such that bounds with a long common prefix lie close together."""
    return int.from_bytes(bound.ljust(MAX_SUMMARY_BOUND_BYTES, b"\0"), "big")
