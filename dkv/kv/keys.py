"""All that a replica knows of its keys in memory: their latest versions, leases and order.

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

from dkv.kv.key_index import ABSENT, ID_SHIFT, PART_BITS, KeyIndex, is_live
from dkv.kv.leases import LeasedKeys
from dkv.kv.sorted_set import SortedSet, new_block
from dkv.kv.steps import STEP_US, TURN_WORK_US, Steps
from dkv.kv.store import SUM_MASK
from dkv.kv.version import Link


class VersionChainError(Exception):
    """A version is out of order, or does not follow the previous version of its key."""


def _may_be_compacted(previous: int, latest: int, floor: int) -> bool:
    """Whether `previous` may differ from the latest id because compaction deletes up to
    `floor`."""
    if latest == ABSENT:
        return previous <= floor
    return previous == 0 and not is_live(latest) and latest >> ID_SHIFT <= floor


class KeyLog:
    """The ids of some versions in ascending order, and their keys."""

    def __init__(self) -> None:
        self.ids = array("q")
        self.keys: list[bytes] = []

    def forget(self, through: int) -> None:
        count = bisect_right(self.ids, through)
        del self.ids[:count], self.keys[:count]


class Keys:
    """Filled from a store's versions by `follow` and then `sort`; after that by `Applier`."""

    def __init__(self) -> None:
        self.index = KeyIndex()
        self.leased = LeasedKeys()
        self.live = SortedSet(b"")
        self.deleted = SortedSet(b"")
        self.creations = KeyLog()
        self.deletions = KeyLog()
        self.last_loaded_id = self.id_sum = 0  # the last id that `follow` got, and the sum of all

    def load(self, links: list[Link], floor: int) -> None:
        """Add the next versions. Raises `VersionChainError` if one is out of order, or does not name its
        key's previous version. Compaction covers the ids up to `floor`. A previous version there
        may have been deleted already, and a tombstone there counts as deleted even if it exists."""
        index = self.index
        leased = self.leased
        for version_id, key, created, version, lease, previous in links:
            if version_id <= self.last_loaded_id:
                raise VersionChainError(f"version {version_id} is out of order")
            latest = index.get(key)
            if previous != latest >> ID_SHIFT and not _may_be_compacted(previous, latest, floor):
                raise VersionChainError(
                    f"version {version_id} does not follow the previous version of its key"
                )
            index[key] = version_id << ID_SHIFT | created << PART_BITS | version
            if lease or key in leased.lease_by_key:
                leased.attach(key, lease if version else 0)
            self.last_loaded_id = version_id
            self.id_sum += version_id
            if version < 2:
                log = self.creations if version else self.deletions
                log.ids.append(version_id)
                log.keys.append(key)
        self.id_sum &= SUM_MASK

    def sort(self) -> Steps[None]:
        """Put the keys that were followed in order."""
        items = self.index.items()
        sets: dict[bool, list[tuple[bytes, ...]]] = {True: [], False: []}  # by whether they exist
        while run := list(islice(items, 2 * STEP_US)):
            for exists, runs in sets.items():
                runs.append(new_block(tuple(sorted([k for k, v in run if is_live(v) is exists]))))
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
        while self.index.drop(STEP_US):
            yield

    def create(self, key: bytes, version_id: int, *, was_deleted: bool) -> None:
        if was_deleted:
            key = self.deleted.remove(key)
        self.live.add(key)
        self.creations.ids.append(version_id)
        self.creations.keys.append(key)

    def delete(self, key: bytes, version_id: int) -> None:
        key = self.live.remove(key)  # so the logs hold no copies of it
        self.deleted.add(key)
        self.deletions.ids.append(version_id)
        self.deletions.keys.append(key)

    def between(self, start: bytes, end: bytes, version_id: int) -> Iterator[bytes]:
        """Return in order the keys from `start` to before `end` that existed at this id, and maybe
        others. If `end` is empty the range has no end. The id must not be compacted."""
        keys = self.live.iter_from(start)
        log = self.deletions
        first = bisect_right(log.ids, version_id)
        if len(log.keys) - first > STEP_US:
            keys = merge(keys, self.deleted.iter_from(start))
        elif gone := {key for key in log.keys[first:] if start <= key and (key < end or not end)}:
            keys = map(itemgetter(0), groupby(merge(keys, sorted(gone))))
        return takewhile(end.__gt__, keys) if end else keys

    def count(self, start: bytes, end: bytes, version_id: int) -> Steps[int]:
        """Return how many keys of that range existed at this id. The caller must not go on after
        a step if the id is compacted by then."""
        count = self.live.count(start, end or None)
        logs = (self.creations, -1), (self.deletions, 1)
        for log, sign, last in [(log, sign, log.ids[-1]) for log, sign in logs if log.ids]:
            after = version_id
            while after < last:
                first = bisect_right(log.ids, after)
                stop = min(first + TURN_WORK_US, bisect_right(log.ids, last))
                keys = log.keys[first:stop]
                after = log.ids[stop - 1]
                count += sign * len([1 for key in keys if start <= key and (key < end or not end)])
                yield
        return count
