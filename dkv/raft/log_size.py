"""How many bytes the log has, and from which entry on.

This bounds what the log keeps, and what waits for the state machine. The log is counted in
stretches of about one MiB. So the numbers are rough: a stretch counts completely or not at all.
"""

from collections import deque
from collections.abc import Iterable

from dkv.limits import MIB

Stretch = tuple[int, int]  # last index, bytes

_STRETCH_BYTES = 1 * MIB


class LogSize:
    def __init__(self, stretches: Iterable[Stretch] = ()) -> None:
        self.segments = deque(stretches)
        self.bytes = sum(size for _last, size in self.segments)

    def add(self, index: int, size: int) -> None:
        self.bytes += size
        if self.segments and self.segments[-1][1] < _STRETCH_BYTES:
            size += self.segments.pop()[1]
        self.segments.append((index, size))

    def trim(self, through: int) -> None:
        while self.segments and self.segments[0][0] <= through:
            self.bytes -= self.segments.popleft()[1]

    def truncate(self, index: int, size: int) -> None:
        """The entries from `index` on, of `size` bytes, are gone."""
        left = -size
        while self.segments and self.segments[-1][0] >= index:
            left += self.segments.pop()[1]
        self.bytes -= size + left
        if left > 0:
            self.add(index - 1, left)

    def bytes_between(self, after: int, through: int) -> int:
        """The bytes of the entries after `after` and up to `through`."""
        bytes_ = 0
        for index, size in reversed(self.segments):
            if index <= after:
                break
            bytes_ += size if index <= through else 0
        return bytes_

    def trim_index_for(self, bytes_max: int, through: int) -> int:
        """The index through which the log must be cut to hold at most `bytes_max`, but no higher
        one than `through`; 0 if it holds no more."""
        bytes_ = self.bytes
        last = 0
        for index, size in self.segments:
            if bytes_ <= bytes_max or last >= through:
                break
            bytes_ = bytes_ - size
            last = index
        return min(last, through)
