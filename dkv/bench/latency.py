"""A histogram of durations, whose memory does not grow with the number of operations.

A bucket is at most 1/64 of its time wide, so a percentile is exact to 1.6 %.
"""

from collections.abc import Iterator

_PRECISION_BITS = 6  # 64 buckets per doubling of time
_PARTS = 1 << _PRECISION_BITS
_BUCKETS = (64 - _PRECISION_BITS) << _PRECISION_BITS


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
        return self._sum_us / self.count if self.count else 0.0

    def percentile_us(self, fraction: float) -> int:
        """Return the time within which this share (0 to 1) of the operations ended: the upper edge
        of its bucket, but at most the longest duration. 0 if there were no operations."""
        rank = max(-int(-fraction * self.count // 1), 1)
        cumulative = 0
        for bucket, count in enumerate(self._buckets):
            cumulative += count
            if cumulative >= rank:
                return min(bucket_start_us(bucket + 1) - 1, self.max_us)
        return 0

    def buckets(self) -> Iterator[tuple[int, int, int]]:
        """Yield (from, to, count) for each bucket that is not empty; `to` is excluded."""
        for bucket, count in enumerate(self._buckets):
            if count:
                yield bucket_start_us(bucket), bucket_start_us(bucket + 1), count

    def bars(self, max_bars: int) -> list[tuple[int, int, int]]:
        """Return the same as at most `max_bars` wider bars without gaps. Their widths grow by a
        constant factor."""
        buckets = list(self.buckets())
        if not buckets:
            return []
        low = max(buckets[0][0], 1)
        high = max(buckets[-1][1], 2)
        step = (high / low) ** (1 / max_bars)
        edges = [buckets[0][0]]
        while edges[-1] < high:
            edge = max(round(low * step ** len(edges)), edges[-1] + 1)
            edges.append(high if len(edges) == max_bars else min(edge, high))
        heights = [0] * (len(edges) - 1)
        bar = 0
        for start, _end, count in buckets:
            while start >= edges[bar + 1]:
                bar += 1
            heights[bar] += count
        return [(edges[n], edges[n + 1], height) for n, height in enumerate(heights)]
