"""The in-memory indexes over a replica's keys: latest versions, leases and sort order.

Live keys and deleted keys are kept in separate sorted sets. Every use of a lock or queue leaves a
deleted key behind until the next compaction, so a single set would make a range read skip thousands
of deleted keys to find one live key.

Two logs record the creations and deletions since the compacted revision. They allow counting keys
at a past revision without disk reads: take the keys that exist now, subtract those created since,
and add those deleted since.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from heapq import merge
from itertools import groupby, islice
from operator import attrgetter

from dkv_actors.core.kv.key_index import ABSENT, KeyIndex, is_live, latest_id, pack_latest
from dkv_actors.core.kv.leases import LeasedKeys
from dkv_actors.core.kv.lock_queues import LockQueues
from dkv_actors.core.kv.long_history.kept import Kept
from dkv_actors.core.kv.sorted_set import SortedSet, register_block
from dkv_actors.core.kv.steps import KEYS_PER_STEP, Steps
from dkv_actors.core.kv.store import SUM_MASK
from dkv_actors.core.kv.usage import Usage
from dkv_actors.core.kv.version import Version

# Counting only compares keys, so one step can cover more keys than usual.
_COUNTED_KEYS_PER_STEP = 10 * KEYS_PER_STEP
# Trimming a log frees keys, and moves the remaining ones. Larger steps move them less often.
_TRIMMED_KEYS_PER_STEP = 20 * KEYS_PER_STEP


class VersionChainError(Exception):
    """A version is out of order, or does not link to the previous version of its key."""


class KeyLog:
    """A log of key creations or deletions, stored as two parallel sequences.

    Attributes:
        ids: Version ids in ascending order.
        keys: The key of each version.
    """

    def __init__(self) -> None:
        self.ids = array("q")
        self.keys: list[bytes] = []

    def append(self, version_id: int, key: bytes) -> None:
        """Record a version that is newer than all others in the log."""
        self.ids.append(version_id)
        self.keys.append(key)

    def count_after(self, version_id: int) -> int:
        """Return the number of versions with a higher id."""
        return len(self.ids) - bisect_right(self.ids, version_id)

    def trim(self, through_id: int) -> bool:
        """Remove one step's worth of the versions up to `through_id`. Return whether any remain."""
        excess = bisect_right(self.ids, through_id)
        count = min(excess, _TRIMMED_KEYS_PER_STEP)
        del self.ids[:count]
        del self.keys[:count]
        return count < excess


class Keys:
    """All indexes over a replica's keys.

    To build the indexes, pass every stored version to `load` and then run `sort`. Afterwards the
    state machine keeps the indexes up to date.

    Attributes:
        index: The id, create revision, version count and size of each key's latest version, packed
            into one integer that is called `latest`.
        leased: The lease of each live key.
        lock_queues: The leased keys that contend for locks.
        live: The keys that exist.
        deleted: The keys whose latest version is a tombstone.
        creations: The versions that created a key.
        deletions: The versions that deleted a key.
        usage: The size of the live data and of the history.
        kept: The versions of the long history, as of the last round of purging.
        last_loaded_id: The highest version id passed to `load`.
        last_unlinked_id: The highest of those ids whose write replaced a value that is now purged.
        id_sum: The sum of the ids passed to `load`, modulo 2**64. Comparing it with the sum in the
            store's metadata reveals missing versions.
    """

    def __init__(self) -> None:
        self.index = KeyIndex()
        self.leased = LeasedKeys()
        self.lock_queues = LockQueues()
        self.live = SortedSet(b"")
        self.deleted = SortedSet(b"")
        self.creations = KeyLog()
        self.deletions = KeyLog()
        self.usage = Usage(self.index)
        self.kept = Kept()
        self.last_loaded_id = 0
        self.last_unlinked_id = 0
        self.id_sum = 0

    def load(self, versions: list[Version], compacted_id: int) -> None:
        """Index the next stored versions, and verify the links between them.

        Args:
            versions: The versions after `last_loaded_id`, in ascending order.
            compacted_id: The highest id that compaction may have deleted.

        Raises:
            VersionChainError: A version is out of order, or its link is wrong.
        """
        # This loop is most of a node's start, so it looks nothing up twice.
        get_latest, add_usage, set_latest = self.index.get, self.usage.add, self.set_latest
        for version in versions:
            key, version_id, puts = version.key, version.id, version.version
            if version_id <= self.last_loaded_id:
                raise VersionChainError(f"stored key version {version_id} is out of order")
            previous = get_latest(key)
            link = version.previous_id
            if link != latest_id(previous) and not _is_compacted_link(link, previous, compacted_id):
                raise VersionChainError(
                    f"stored key version {version_id} has an invalid reference to the key's "
                    "previous version"
                )
            if previous == ABSENT and puts != 1:
                self.last_unlinked_id = version_id
            add_usage(version, previous)
            size = len(version.value or b"")
            latest = pack_latest(version_id, version.create_revision, puts, size)
            set_latest(key, latest, version.lease if puts else 0)
            self.last_loaded_id = version_id
            if puts == 0:
                self.deletions.append(version_id, key)
            elif puts == 1:
                self.creations.append(version_id, key)
        self.id_sum += sum(map(attrgetter("id"), versions))
        self.id_sum &= SUM_MASK

    def sort(self) -> Steps[None]:
        """Fill `live` and `deleted` with the loaded keys, using an incremental merge sort."""
        items = self.index.items()
        live_runs: list[tuple[bytes, ...]] = []
        deleted_runs: list[tuple[bytes, ...]] = []
        while batch := list(islice(items, 2 * KEYS_PER_STEP)):
            live_keys = sorted([key for key, latest in batch if is_live(latest)])
            deleted_keys = sorted([key for key, latest in batch if not is_live(latest)])
            # The garbage collector scans every key in a new tuple, and scanning all runs at once
            # would cause a long pause. `register_block` triggers frequent small collections.
            live_runs.append(register_block(tuple(live_keys)))
            deleted_runs.append(register_block(tuple(deleted_keys)))
            yield
        yield from _merge_runs(live_runs, self.live)
        yield from _merge_runs(deleted_runs, self.deleted)

    def free(self) -> Steps[None]:
        """Release the memory in steps, because freeing a million keys at once takes 100 ms."""
        for keys in self.live, self.deleted:
            while keys.drop_last(KEYS_PER_STEP):
                yield
        for log in self.creations, self.deletions:
            while log.keys:
                del log.keys[-KEYS_PER_STEP:]
                yield
        yield from self.leased.free()
        yield from self.usage.free()
        while self.kept.batches:
            self.kept.batches.pop()
            yield
        while self.index.drop(KEYS_PER_STEP):
            yield

    def set_latest(self, key: bytes, latest: int, lease: int) -> None:
        """Record a key's new version and its lease, which is 0 for a deleted key."""
        old_lease = self.leased.lease_by_key.get(key, 0)
        if old_lease:
            self.lock_queues.remove(key, old_lease, self.index[key])
        if lease:
            self.lock_queues.add(key, lease, latest)
        if lease != old_lease:
            self.leased.attach(key, lease)
        self.index[key] = latest

    def create(self, key: bytes, version_id: int, *, was_deleted: bool) -> None:
        """Record the creation of a key. Pass `was_deleted` if the key still has a tombstone."""
        if was_deleted:
            key = self.deleted.remove(key)
        self.live.add(key)
        self.creations.append(version_id, key)

    def delete(self, key: bytes, version_id: int) -> bytes:
        """Record the deletion of a live key, and return the copy of it that the indexes hold."""
        # Reuse the stored bytes object, so that memory holds only one copy of the key.
        key = self.live.remove(key)
        self.deleted.add(key)
        self.deletions.append(version_id, key)
        return key

    def purge_tombstone(self, key: bytes, version_id: int) -> None:
        """Remove a key from the indexes if the given tombstone is still its latest version."""
        if latest_id(self.index.get(key)) == version_id:
            del self.index[key]
            self.deleted.remove(key)

    def between(self, start: bytes, end: bytes, version_id: int) -> Iterator[bytes]:
        """Iterate in order over a superset of the keys that a range contained at some point.

        Args:
            start: The start of the range, inclusive.
            end: The end of the range, exclusive. Empty means unbounded.
            version_id: The point in history, which must not be compacted.
        """
        keys = self.live.iter_range(start, end or None)
        start_index = bisect_right(self.deletions.ids, version_id)
        if len(self.deletions.keys) - start_index > KEYS_PER_STEP:
            keys = merge(keys, self.deleted.iter_range(start, end or None))
        elif recently_deleted := _filter_range(self.deletions.keys[start_index:], start, end):
            keys = (key for key, _duplicates in groupby(merge(keys, sorted(recently_deleted))))
        return keys

    def ever_between(self, start: bytes, end: bytes) -> Iterator[bytes]:
        """Iterate in order over the keys of a range that have any version."""
        return merge(*[keys.iter_range(start, end or None) for keys in (self.live, self.deleted)])

    def has_more_than(self, limit: int, start: bytes, end: bytes, version_id: int) -> bool:
        """Estimate whether `between` yields more than `limit` keys, without visiting them."""
        count = self.live.count(start, end or None, limit)
        if self.deletions.count_after(version_id) > KEYS_PER_STEP:
            count += self.deleted.count(start, end or None, limit)
        return count > limit

    def count_versions_after(self, version_id: int) -> int:
        """Return the number of puts and deletions after a version id that is not compacted."""
        # A creation adds no version to the history, and a deletion adds two.
        correction = self.creations.count_after(version_id) - self.deletions.count_after(version_id)
        return self.usage.history_after(version_id).versions + correction

    def count(self, start: bytes, end: bytes, version_id: int) -> Steps[int]:
        """Count the keys that a range contained at some point. The arguments are as in `between`.

        The caller must abandon the generator if `version_id` is compacted between two steps.
        """
        count = self.live.count(start, end or None)
        # The logs can grow between steps, but `count` does not reflect those later changes. So
        # remember where each log ends now, and correct `count` only up to there.
        signed_logs = (self.creations, -1), (self.deletions, 1)
        corrections = [(log, sign, log.ids[-1]) for log, sign in signed_logs if log.ids]
        for log, sign, last_id in corrections:
            after_id = version_id
            while after_id < last_id:
                start_index = bisect_right(log.ids, after_id)
                stop_index = min(
                    start_index + _COUNTED_KEYS_PER_STEP, bisect_right(log.ids, last_id)
                )
                count += sign * len(_filter_range(log.keys[start_index:stop_index], start, end))
                after_id = log.ids[stop_index - 1]
                yield
        return count


def _filter_range(keys: list[bytes], start: bytes, end: bytes) -> list[bytes]:
    return [key for key in keys if start <= key and (key < end or not end)]


def _is_compacted_link(previous_id: int, latest: int, compacted_id: int) -> bool:
    """Return whether compaction explains why a version's link differs from the key index."""
    if latest == ABSENT:
        return previous_id <= compacted_id
    # When a key is recreated after its tombstone was compacted, the new version has no link (0).
    # Compacted versions are purged in the background, so this replica may still have the tombstone.
    return previous_id == 0 and not is_live(latest) and latest_id(latest) <= compacted_id


def _merge_runs(runs: list[tuple[bytes, ...]], target: SortedSet[bytes]) -> Steps[None]:
    """Move the keys of several sorted runs into an empty set."""
    keys = merge(*runs)
    while batch := list(islice(keys, KEYS_PER_STEP)):
        target.extend(batch)
        yield
    # Freeing a run updates the reference count of every key, so free one run per step.
    while runs:
        runs.pop()
        yield
