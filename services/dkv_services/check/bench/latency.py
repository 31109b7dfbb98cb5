"""A latency histogram of constant size, in the style of HdrHistogram.

A bucket's width is at most 1/64 of its lower bound, so percentiles are accurate to 1.6%.
"""

import math
from collections.abc import Iterator
from typing import NamedTuple

_PRECISION_BITS = 6  # Each power of two is divided into 64 buckets.
_BUCKETS = (64 - _PRECISION_BITS) << _PRECISION_BITS


class Bucket(NamedTuple):
    """The number of operations with a latency in the range [start_us, end_us)."""

    start_us: int
    end_us: int
    operations: int


def bucket_index(us: int) -> int:
    """Return the bucket of a duration: one per microsecond below 128 µs, then 64 per doubling."""
    shift = us.bit_length() - _PRECISION_BITS - 1
    return us if shift <= 0 else (shift << _PRECISION_BITS) + (us >> shift)


def bucket_start_us(bucket: int) -> int:
    """Return the shortest duration (µs) that falls into a bucket."""
    shift = (bucket >> _PRECISION_BITS) - 1
    return bucket if shift <= 0 else (bucket - (shift << _PRECISION_BITS)) << shift


class LatencyHistogram:
    """The durations of one kind of operation, in microseconds."""

    def __init__(self) -> None:
        self.count = 0
        self.max_us = 0
        self._sum_us = 0
        self._buckets = [0] * _BUCKETS

    def add(self, us: int, count: int = 1) -> None:
        """Add `count` operations that took `us` each."""
        self.count += count
        self._sum_us += us * count
        self._buckets[bucket_index(us)] += count
        if count and us > self.max_us:
            self.max_us = us

    @property
    def mean_us(self) -> float:
        """The mean latency, or 0 if the histogram is empty."""
        return self._sum_us / self.count if self.count else 0.0

    def percentile_us(self, fraction: float) -> int:
        """Return an upper bound for a quantile between 0 and 1, or 0 if the histogram is empty."""
        rank = max(math.ceil(fraction * self.count), 1)
        cumulative = 0
        for bucket, count in enumerate(self._buckets):
            cumulative += count
            if cumulative >= rank:
                return min(bucket_start_us(bucket + 1) - 1, self.max_us)
        return 0

    def buckets(self) -> Iterator[Bucket]:
        """Yield the non-empty buckets in ascending order."""
        for index, count in enumerate(self._buckets):
            if count:
                yield Bucket(bucket_start_us(index), bucket_start_us(index + 1), count)

    def bars(self, max_bars: int) -> list[Bucket]:
        """Merge the buckets into at most `max_bars` contiguous bars on a logarithmic scale."""
        buckets = list(self.buckets())
        if not buckets:
            return []
        low = max(buckets[0].start_us, 1)
        high = max(buckets[-1].end_us, 2)
        step = (high / low) ** (1 / max_bars)
        edges = [buckets[0].start_us]
        while edges[-1] < high:
            edge = max(round(low * step ** len(edges)), edges[-1] + 1)
            edges.append(high if len(edges) == max_bars else min(edge, high))
        heights = [0] * (len(edges) - 1)
        bar = 0
        for start, _end, count in buckets:
            while start >= edges[bar + 1]:
                bar += 1
            heights[bar] += count
        return [Bucket(edges[n], edges[n + 1], height) for n, height in enumerate(heights)]
