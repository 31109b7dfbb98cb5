"""A cache of packed `get` results, so that a key that is read often is read from disk once. A
second one holds the beginnings of values for transactions. Reads use the first, entries the second.

Each result is stored with a number that names its version: its id, or its value in the key index.
The caller says which the key has now, and another does not count. So a write needs no invalidation.
When the cache is full it is emptied.
"""

from dkv.limits import KIB, MIB

MAX_CACHED_ITEM_BYTES = 16 * KIB  # a larger result of a get is not cached
MAX_CACHE_BYTES = 16 * MIB  # of the cache of get results
_OVERHEAD_BYTES = 200  # of the dict entry, tuple and bytes object for one key


class VersionCache:
    def __init__(self) -> None:
        self._known: dict[bytes, tuple[int, bytes]] = {}
        self._bytes = 0

    def get(self, key: bytes, version_id: int) -> bytes | None:
        """Return the packed result for this key, if it was made from version `version_id`."""
        found = self._known.get(key)
        return found[1] if found is not None and found[0] == version_id else None

    def put(self, key: bytes, version_id: int, packed: bytes) -> None:
        """Remember the packed result of this key's version `version_id`, unless it is too large."""
        if len(packed) > MAX_CACHED_ITEM_BYTES:
            return
        before = self._known.get(key)
        size = len(key) + len(packed) + _OVERHEAD_BYTES
        self._bytes += len(packed) - len(before[1]) if before else size
        if self._bytes > MAX_CACHE_BYTES:
            self._known.clear()
            self._bytes = size
        self._known[key] = (version_id, packed)
