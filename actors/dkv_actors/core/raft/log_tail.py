"""The in-memory end of the log, which lets Raft read recent entries without waiting for the disk.

    ... base ][ only on disk ... ][ first_cached_index ... last ]

The base is the last entry that log compaction has deleted. Every entry that could still be
truncated is cached, and older entries are cached as memory allows. The term is known for every
index from the base on, because terms are run-length encoded.
"""

from bisect import bisect_right
from collections.abc import Iterable

from dkv_actors.core.messages.entries import Entry, LogPosition, entry_bytes, entry_position


class LogTail:
    """The terms of all log entries, and the content of the recent ones.

    Attributes:
        base: The position just before the first entry of the log.
        last: The position of the last entry. Equal to `base` if the log is empty.
        first_cached_index: The index of the oldest entry in memory.
        bytes: The total size of the entries in memory.
    """

    def __init__(
        self, base: LogPosition, term_runs: Iterable[tuple[int, int]], entries: Iterable[Entry]
    ) -> None:
        """Create the tail of an existing log.

        Args:
            base: The position just before the first entry of the log.
            term_runs: A (first index, term) pair for each term in the log, oldest first.
            entries: The last entries of the log, without gaps.
        """
        self.base = base
        self.last = base
        self.bytes = 0
        self._entries: dict[int, Entry] = {}
        self._run_starts: list[int] = []
        self._run_terms: list[int] = []
        for start, term in term_runs:
            self._run_starts.append(start)
            self._run_terms.append(term)
        for entry in entries:
            self._entries[entry.index] = entry
            self.last = entry_position(entry)
            self.bytes += entry_bytes(entry)
        self.first_cached_index = min(self._entries, default=base.index + 1)

    def append(self, entry: Entry) -> int:
        """Append the entry that follows `last`, and return its size in bytes."""
        assert entry.index == self.last.index + 1, (entry.index, self.last)
        assert entry.term >= self.last.term, (entry.term, self.last)
        if not self._run_terms or self._run_terms[-1] != entry.term:
            self._run_starts.append(entry.index)
            self._run_terms.append(entry.term)
        self._entries[entry.index] = entry
        size = entry_bytes(entry)
        self.bytes += size
        self.last = entry_position(entry)
        return size

    def truncate(self, index: int) -> None:
        """Drop the entries from `index` on. The preceding entry must be in memory."""
        assert self.base.index < index <= self.last.index, (index, self.base, self.last)
        checksum = self.checksum_at(index - 1)
        assert checksum, f"the Raft log entry before index {index} is not in memory"
        new_last = LogPosition(index - 1, self.term_at(index - 1), checksum)
        for dropped_index in range(index, self.last.index + 1):
            self.bytes -= entry_bytes(self._entries.pop(dropped_index))
        while self._run_starts and self._run_starts[-1] >= index:
            self._run_starts.pop()
            self._run_terms.pop()
        self.last = new_last

    def rebase(self, base: LogPosition) -> None:
        """Advance the base after the entries through `base` were deleted from disk."""
        assert self.base.index <= base.index <= self.last.index, (base, self.base, self.last)
        self.base = base
        first_run = bisect_right(self._run_starts, base.index + 1) - 1
        if first_run > 0:
            del self._run_starts[:first_run]
            del self._run_terms[:first_run]

    def evict(self, max_bytes: int, keep_from: int) -> None:
        """Shrink the cache to `max_bytes`, oldest first, but keep indexes from `keep_from` on."""
        while self.bytes > max_bytes and self.first_cached_index < min(keep_from, self.last.index):
            self.bytes -= entry_bytes(self._entries.pop(self.first_cached_index))
            self.first_cached_index += 1

    def get(self, index: int) -> Entry | None:
        """Return the entry at `index`, or None if it is not in memory."""
        return self._entries.get(index)

    def term_at(self, index: int) -> int:
        """Return the term at an index between `base` and `last`, inclusive."""
        assert self.base.index <= index <= self.last.index, (index, self.base, self.last)
        if index == self.base.index:
            return self.base.term
        return self._run_terms[bisect_right(self._run_starts, index) - 1]

    def checksum_at(self, index: int) -> bytes | None:
        """Return the checksum at `index`, or None if the entry is not in memory."""
        if index == self.base.index:
            return self.base.checksum
        if index == self.last.index:
            return self.last.checksum
        entry = self._entries.get(index)
        return entry.checksum if entry else None

    def find_conflict_by_term(self, index: int, term: int) -> int:
        """Return the last index at which this log could match a log that has `term` at `index`.

        That is the largest index <= `index` whose term is <= `term`, but at least the base index.
        """
        index = min(index, self.last.index)
        while index > self.base.index and self.term_at(index) > term:
            run = bisect_right(self._run_starts, index) - 1
            index = self._run_starts[run] - 1
        return max(index, self.base.index)

    def slice(self, first: int, last: int, max_bytes: int) -> tuple[tuple[Entry, ...], int]:
        """Return the cached entries from `first` through `last`, and their total size.

        The result is limited to `max_bytes`, except that the first entry may have any size. The
        result is empty if `first` is not in memory.
        """
        entries: list[Entry] = []
        total_bytes = 0
        for index in range(first, last + 1):
            entry = self._entries.get(index)
            if entry is None:
                break
            size = entry_bytes(entry)
            if entries and total_bytes + size > max_bytes:
                break
            entries.append(entry)
            total_bytes += size
        return tuple(entries), total_bytes
