"""All that a replica knows of its keys in memory: their heads, their leases and their order.

Keys that exist and keys that were deleted are sorted apart. A lock or a queue leaves one deleted
key per use until compaction removes it, so its range may have thousands and only one that exists.

Two logs say when keys were created and deleted, since the compacted revision. So a count is
arithmetic: the keys that exist now, less those created since, plus those deleted since.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from heapq import merge
from itertools import groupby, islice, takewhile
from operator import itemgetter

from dkv.kv.key_index import KeyIndex, follow, is_live
from dkv.kv.leases import LeasedKeys
from dkv.kv.sorted_set import SortedSet, new_block
from dkv.kv.steps import STEP_US, TURN_WORK_US, Steps
from dkv.kv.store import SUM_MASK
from dkv.kv.version import Link


class KeyLog:
    """The rows of some versions in ascending order, and their keys."""

    def __init__(self) -> None:
        self.rows = array("q")
        self.keys: list[bytes] = []

    def forget(self, through: int) -> None:
        count = bisect_right(self.rows, through)
        del self.rows[:count], self.keys[:count]


class Keys:
    """Filled from a store's versions by `follow` and then `sort`; after that by `State`."""

    def __init__(self) -> None:
        self.heads: KeyIndex = {}
        self.leased = LeasedKeys()
        self.live, self.deleted = SortedSet(b""), SortedSet(b"")
        self.creations, self.deletions = KeyLog(), KeyLog()
        self.followed = self.row_sum = 0  # the last row that `follow` got, and the sum of all

    def follow(self, links: list[Link], floor: int) -> None:
        """Add the next versions. Raises `Unfollowed`, as `key_index.follow` does."""
        self.followed = follow(self.heads, self.leased, links, self.followed, floor)
        for row, key, _created, version, _lease, _previous in links:
            self.row_sum += row
            if version < 2:
                log = self.creations if version else self.deletions
                log.rows.append(row)
                log.keys.append(key)
        self.row_sum &= SUM_MASK

    def sort(self) -> Steps[None]:
        """Put the keys that were followed in order."""
        heads = iter(self.heads.items())
        sets: dict[bool, list[tuple[bytes, ...]]] = {True: [], False: []}  # by whether they exist
        while run := list(islice(heads, 2 * STEP_US)):
            for exists, runs in sets.items():
                runs.append(new_block(tuple(sorted([k for k, h in run if is_live(h) is exists]))))
            yield
        for keys, runs in (self.live, sets[True]), (self.deleted, sets[False]):
            merged = merge(*runs)
            while block := list(islice(merged, STEP_US)):
                keys.extend(block)
                yield
            while runs:
                runs.pop()  # it touches each key, so not all at once
                yield

    def free(self) -> Steps[None]:
        """Give the memory back. All at once, a million keys would take a tenth of a second."""
        for keys in self.live, self.deleted:
            while keys.drop_last(STEP_US):
                yield
        for log in self.creations, self.deletions:
            while log.keys:
                del log.keys[-STEP_US:]
                yield
        while self.heads:
            for _ in range(min(len(self.heads), STEP_US)):
                self.heads.popitem()
            yield

    def create(self, key: bytes, row: int, *, was_deleted: bool) -> None:
        if was_deleted:
            key = self.deleted.remove(key)
        self.live.add(key)
        self.creations.rows.append(row)
        self.creations.keys.append(key)

    def delete(self, key: bytes, row: int) -> None:
        key = self.live.remove(key)  # so the logs hold no copies of it
        self.deleted.add(key)
        self.deletions.rows.append(row)
        self.deletions.keys.append(key)

    def between(self, start: bytes, end: bytes, row: int) -> Iterator[bytes]:
        """Return in order the keys from `start` to before `end` that existed at this row, and maybe
        others. If `end` is empty the range has no end. The row must not be compacted."""
        keys, log = self.live.since(start), self.deletions
        first = bisect_right(log.rows, row)
        if len(log.keys) - first > STEP_US:
            keys = merge(keys, self.deleted.since(start))
        elif gone := {key for key in log.keys[first:] if start <= key and (key < end or not end)}:
            keys = map(itemgetter(0), groupby(merge(keys, sorted(gone))))
        return takewhile(end.__gt__, keys) if end else keys

    def count(self, start: bytes, end: bytes, row: int) -> Steps[int]:
        """Return how many keys of that range existed at this row. The caller must not go on after
        a step if the row is compacted by then."""
        count = self.live.count(start, end or None)
        logs = (self.creations, -1), (self.deletions, 1)
        for log, sign, last in [(log, sign, log.rows[-1]) for log, sign in logs if log.rows]:
            after = row
            while after < last:
                first = bisect_right(log.rows, after)
                stop = min(first + TURN_WORK_US, bisect_right(log.rows, last))
                keys, after = log.keys[first:stop], log.rows[stop - 1]
                count += sign * len([1 for key in keys if start <= key and (key < end or not end)])
                yield
        return count
