"""The cache of recently read key versions.

A version never changes, and its id is never reused, so nothing has to be invalidated. A lookup has
the same result with or without the cache, which is why reads and writes can share it. The cache may
outlive a purge, so callers must check the compacted revision themselves.

Eviction is first in, first out, so a hit costs only a dictionary lookup. A scan that exceeds the
cache would evict everything, including its own versions before it is repeated. A full cache
therefore admits only some of a scan's misses (bimodal insertion: Qureshi et al., "Adaptive
Insertion Policies for High Performance Caching", ISCA 2007).

Writes do not fill the cache: every put would pay on every replica, and an import would evict what
is read. Segmented LRU would add work to every hit, to avoid misses that cost one query. Serialized
responses are not cached, because gets, lists and events would each need their own form.
"""

from collections import deque
from itertools import cycle

from dkv._limits import KIB
from dkv_actors.core.kv.steps import KEYS_PER_STEP, OPERATION_US, Steps, WorkBudget
from dkv_actors.core.kv.store import Store
from dkv_actors.core.kv.version import Version, last_id_in, version_bytes

# The memory for a `Version`, the objects in its fields, and its dictionary slot.
_ENTRY_OVERHEAD_BYTES = 550
# A full cache admits one in this many batches of a scan.
_SCAN_ADMISSION_INTERVAL = 7


class VersionCache:
    """Reads versions from a store, and keeps the most recently loaded ones.

    Args:
        store: Serves the misses. Its errors propagate.
        budget: Is charged for each miss.
        capacity_bytes: The limit for the memory of all entries, including Python's overhead.
    """

    def __init__(self, store: Store, budget: WorkBudget, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self._store = store
        self._budget = budget
        self._versions: dict[int, Version] = {}
        self._load_order: deque[int] = deque()
        self._size_bytes = 0
        self._is_full = False
        self._admits_scan = cycle([True] + [False] * (_SCAN_ADMISSION_INTERVAL - 1))
        self._timestamp_by_revision: dict[int, int] = {}

    def get(self, version_id: int) -> Version:
        """Return the version with this id."""
        version = self._versions.get(version_id)
        if version is None:
            version = self._store.version(version_id)
            self._budget.charge(OPERATION_US)
            self._add([version])
        return version

    def get_many(self, ids: list[int], size: int | None, *, is_scan: bool = False) -> list[Version]:
        """Return the versions with these distinct ids, in the same order.

        Args:
            ids: The version ids.
            size: The result may end early, but only once it holds at least this many bytes.
                See `Store.versions` for None.
            is_scan: Whether the versions are part of a range, which may be larger than the cache.
        """
        if len(ids) == 1 and not is_scan:  # A watch usually reads one new version.
            return [self.get(ids[0])]
        cached = list(map(self._versions.get, ids))
        if all(cached):
            return list(filter(None, cached))
        loaded = self._store.versions([each for each in ids if each not in self._versions], size)
        self._budget.charge(len(loaded) * OPERATION_US)
        if not (is_scan and self._is_full) or next(self._admits_scan):
            self._add(loaded)
        misses = iter(loaded)
        versions = []
        for hit in cached:
            version = hit or next(misses, None)
            if version is None:
                break
            versions.append(version)
        return versions

    def first_timestamp_ms(self, revision: int) -> int:
        """Return the Unix time of the first stored version from a revision on, or 0 if none is.

        The latest answer is kept apart from the versions, whose values may be too large to cache.
        """
        if revision not in self._timestamp_by_revision:
            versions = self._store.scan(last_id_in(revision - 1), 1)
            if not versions:
                return 0
            self._budget.charge(OPERATION_US + version_bytes(versions[0]) // KIB)
            self._timestamp_by_revision = {revision: versions[0].timestamp_ms}
        return self._timestamp_by_revision[revision]

    def free(self) -> Steps[None]:
        """Release the memory in steps, because freeing it at once would stall the node."""
        while self._size_bytes:
            self._shrink_to(max(self._size_bytes - KEYS_PER_STEP * _ENTRY_OVERHEAD_BYTES, 0))
            yield

    def _add(self, versions: list[Version]) -> None:
        for version in versions:
            self._versions[version.id] = version
            self._load_order.append(version.id)
            self._size_bytes += version_bytes(version) + _ENTRY_OVERHEAD_BYTES
        self._is_full |= self._size_bytes > self.capacity_bytes
        self._shrink_to(self.capacity_bytes)

    def _shrink_to(self, size_bytes: int) -> None:
        while self._size_bytes > size_bytes:
            oldest = self._versions.pop(self._load_order.popleft())
            self._size_bytes -= version_bytes(oldest) + _ENTRY_OVERHEAD_BYTES
