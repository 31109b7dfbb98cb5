"""Event counters and latency histograms, for `status` and the Prometheus metrics.

Each actor has its own counters. There are no locks: only one thread writes at a time, and readers
tolerate slightly stale values.

The Prometheus client's counters take a lock, and cost several times as much per update.
"""

from collections import defaultdict
from collections.abc import Sequence


class Histogram:
    """A histogram of durations with power-of-two buckets.

    Attributes:
        counts: `counts[n]` is the number of durations with 2**(n-1) <= microseconds < 2**n.
            `counts[0]` is the number of durations below one microsecond.
        sum_us: The sum of all durations.
    """

    __slots__ = ("counts", "sum_us")

    def __init__(self) -> None:
        self.counts = [0] * 64
        self.sum_us = 0

    def add(self, duration_us: int) -> None:
        """Record a duration in microseconds."""
        self.counts[duration_us.bit_length()] += 1
        self.sum_us += duration_us

    @property
    def total(self) -> int:
        """The number of recorded durations."""
        return sum(self.counts)

    @property
    def trimmed_counts(self) -> list[int]:
        """The counts without the empty buckets at the end."""
        counts = self.counts.copy()
        while counts and not counts[-1]:
            counts.pop()
        return counts


def percentile_us(counts: Sequence[int], quantile: float) -> float | None:
    """Estimate a percentile, interpolating linearly within its bucket.

    Args:
        counts: The buckets of a `Histogram`.
        quantile: A fraction between 0 and 1, such as 0.99.

    Returns:
        The duration in microseconds, or None if the histogram is empty.
    """
    rank = quantile * sum(counts)
    cumulative = 0
    for bits, count in enumerate(counts):
        if count and cumulative + count >= rank:
            high = 1 << bits
            low = high // 2
            return low + (high - low) * (rank - cumulative) / count
        cumulative += count
    return None


class Counters:
    """The event counters of one actor.

    The event loop's statistics are plain attributes for speed: they change more often than all
    other counters together.

    Attributes:
        counts: Event counts by name.
        turns: How often the event loop has called the actor. Each such call is a turn.
        messages: How many messages the actor has handled.
        busy_us: The total duration of the actor's turns.
        turn_us_max: The duration of the longest turn.
    """

    def __init__(self) -> None:
        self.counts: defaultdict[str, int] = defaultdict(int)
        self.turns = 0
        self.messages = 0
        self.busy_us = 0
        self.turn_us_max = 0

    def add(self, name: str, amount: int = 1) -> None:
        """Increase a counter. A counter with a unit has a name that ends in `_bytes` or `_us`."""
        self.counts[name] += amount

    def get(self, name: str) -> int:
        """Return a counter's value, or 0 if it was never increased."""
        return self.counts.get(name, 0)

    def as_dict(self) -> dict[str, int]:
        """Return a copy of all counters, sorted by name."""
        counts: dict[str, int] = self.counts.copy()
        if self.turns:
            counts["turns"] = self.turns
            counts["messages"] = self.messages
            counts["busy_us"] = self.busy_us
            counts["turn_us_max"] = self.turn_us_max
        return dict(sorted(counts.items()))
