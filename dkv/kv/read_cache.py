"""The cache of current values, which serves `get` and `list` operations.

Only reads use this cache. Applying an entry neither consults nor updates it, so its content cannot
affect the replicated state. Writes do not need to invalidate anything either: a lookup passes the
key's `latest` value from the key index (`dkv.kv.key_index`), which changes with every write.

The eviction policy is segmented LRU (Karedla, Love and Wherry, 1994). A key enters the
*probationary* segment, and moves to the *protected* segment when it is read a second time. Only
probationary keys are evicted, so a scan, which reads each key once, cannot displace the hot keys.
The protected segment may fill half of the cache. The other half is always open to new keys, so that
a new working set stays long enough to be read again.
"""

from collections import OrderedDict
from collections.abc import Iterable

from msgspec import Struct

from dkv.kv.packed_item import PackedItem
from dkv.kv.steps import KEYS_PER_STEP, Steps
from dkv.limits import KIB

# A larger entry would displace hundreds of others, and sending it costs more than loading it.
MAX_ENTRY_BYTES = 128 * KIB
# The memory for an `_Entry`, its item, the objects in their fields, and its dictionary slot.
_ENTRY_OVERHEAD_BYTES = 600


class _Entry(Struct, gc=False):
    key: bytes
    latest: int
    item: PackedItem
    size_bytes: int
    was_read: bool


class _Segment:
    """Entries by key, from the least to the most recently used, and their total size."""

    def __init__(self) -> None:
        self.entries: OrderedDict[bytes, _Entry] = OrderedDict()
        self.size_bytes = 0

    def add(self, entry: _Entry) -> None:
        self.entries[entry.key] = entry
        self.size_bytes += entry.size_bytes

    def remove(self, key: bytes) -> _Entry:
        entry = self.entries.pop(key)
        self.size_bytes -= entry.size_bytes
        return entry

    def remove_oldest(self) -> _Entry:
        _key, entry = self.entries.popitem(last=False)
        self.size_bytes -= entry.size_bytes
        return entry


class ReadCache:
    """A size-limited cache that holds at most one version of each key.

    Attributes:
        capacity_bytes: The limit for the memory of all entries, including Python's overhead.
    """

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self._probationary = _Segment()
        self._protected = _Segment()

    def get(self, key: bytes, latest: int) -> PackedItem | None:
        """Record a read of a key, and return its item if that was cached with this `latest`."""
        if entry := self._protected.entries.get(key):
            self._protected.entries.move_to_end(key)
        elif entry := self._probationary.entries.get(key):
            if entry.was_read:
                self._protected.add(self._probationary.remove(key))
                self._enforce_limits()
            entry.was_read = True
        else:
            return None
        return entry.item if entry.latest == latest else None

    def peek_many(self, keys: list[bytes], latest_values: Iterable[int]) -> list[PackedItem]:
        """Like `peek` for each key, but stop at the first miss."""
        protected = self._protected.entries
        probationary = self._probationary.entries
        items = []
        for key, latest in zip(keys, latest_values, strict=True):
            entry = protected.get(key) or probationary.get(key)
            if entry is None or entry.latest != latest:
                break
            items.append(entry.item)
        return items

    def record_reads(self, keys: list[bytes]) -> None:
        """Record a read of each of these keys, which `peek_many` has just found."""
        protected = self._protected.entries
        probationary = self._probationary.entries
        for key in keys:
            if key in protected:
                protected.move_to_end(key)
            elif probationary[key].was_read:
                self._protected.add(self._probationary.remove(key))
            else:
                probationary[key].was_read = True
        self._enforce_limits()

    def peek(self, key: bytes, latest: int) -> PackedItem | None:
        """Like `get`, but without recording a read."""
        entry = self._protected.entries.get(key) or self._probationary.entries.get(key)
        return entry.item if entry is not None and entry.latest == latest else None

    def could_hold(self, count: int, item_bytes: int) -> bool:
        """Return whether the capacity suffices for `count` items of this size."""
        return count * (item_bytes + _ENTRY_OVERHEAD_BYTES) <= self.capacity_bytes

    def could_hold_unprotected(self, count: int, item_bytes: int) -> bool:
        """Like `could_hold`, but beside the protected keys, and with room to spare for others."""
        available_bytes = (self.capacity_bytes - self._protected.size_bytes) * 15 // 16
        return count * (item_bytes + _ENTRY_OVERHEAD_BYTES) <= available_bytes

    def put(self, key: bytes, latest: int, item: PackedItem, *, was_read: bool) -> None:
        """Cache a key's latest version, unless it is too large. A protected key stays protected.

        Args:
            key: The key.
            latest: The key's value in the key index.
            item: The version, which replaces any other version of the key.
            was_read: False if the version was loaded ahead of its first read. That read must not
                count as the second one, or a scan would fill the protected segment.
        """
        segment = self._protected if key in self._protected.entries else self._probationary
        if key in segment.entries:
            was_read |= segment.remove(key).was_read
        size = len(key) + len(item.list_item) + len(item.metadata) + _ENTRY_OVERHEAD_BYTES
        if size <= MAX_ENTRY_BYTES:
            segment.add(_Entry(key, latest, item, size, was_read))
            self._enforce_limits()

    def _enforce_limits(self) -> None:
        while self._protected.size_bytes > self.capacity_bytes // 2:
            self._probationary.add(self._protected.remove_oldest())
        while self._probationary.size_bytes + self._protected.size_bytes > self.capacity_bytes:
            self._probationary.remove_oldest()

    def free(self) -> Steps[None]:
        """Release most of the memory in steps, because freeing it at once would stall the node."""
        for segment in self._probationary, self._protected:
            while len(segment.entries) > KEYS_PER_STEP:
                for _ in range(KEYS_PER_STEP):
                    segment.remove_oldest()
                yield
