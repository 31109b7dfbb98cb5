"""Approximate accounting of the log's size, for log retention and backpressure.

Remembering the size of every entry would take too much memory, so consecutive entries are grouped
into segments of about 1 MiB. A query counts a segment either completely or not at all.
"""

from collections import deque
from collections.abc import Iterable

from msgspec import Struct

from dkv._limits import MIB

_SEGMENT_BYTES = 1 * MIB


class Segment(Struct, frozen=True):
    """Consecutive log entries that end at `last_index` and take `size` bytes in total."""

    last_index: int
    size: int


class LogSize:
    """The size of the log.

    Attributes:
        segments: The segments, oldest first.
        bytes: The total size of all segments.
    """

    def __init__(self, segments: Iterable[Segment] = ()) -> None:
        self.segments = deque(segments)
        self.bytes = sum(segment.size for segment in self.segments)

    def add(self, index: int, size: int) -> None:
        """Account for a newly appended entry of `size` bytes."""
        self.bytes += size
        if self.segments and self.segments[-1].size < _SEGMENT_BYTES:
            size += self.segments.pop().size
        self.segments.append(Segment(index, size))

    def trim(self, index: int) -> None:
        """Account for the deletion of the entries up to and including `index`."""
        while self.segments and self.segments[0].last_index <= index:
            self.bytes -= self.segments.popleft().size

    def truncate(self, index: int, size: int) -> None:
        """Account for the deletion of the entries from `index` on, which took `size` bytes."""
        dropped_bytes = 0
        while self.segments and self.segments[-1].last_index >= index:
            dropped_bytes += self.segments.pop().size
        self.bytes -= dropped_bytes
        # The oldest dropped segment may have begun before `index`. Add that part back.
        if dropped_bytes > size:
            self.add(index - 1, dropped_bytes - size)

    def bytes_between(self, start: int, end: int) -> int:
        """Return the approximate size of the entries with `start` < index <= `end`."""
        total = 0
        for segment in reversed(self.segments):
            if segment.last_index <= start:
                break
            if segment.last_index <= end:
                total += segment.size
        return total

    def trim_index_for(self, max_bytes: int, max_index: int) -> int:
        """Return the index through which to trim the log so that at most `max_bytes` remain.

        The result is capped at `max_index`. It is 0 if the log is small enough already.
        """
        remaining_bytes = self.bytes
        trim_index = 0
        for segment in self.segments:
            if remaining_bytes <= max_bytes or trim_index >= max_index:
                break
            remaining_bytes -= segment.size
            trim_index = segment.last_index
        return min(trim_index, max_index)
