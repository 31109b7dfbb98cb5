"""A cache of bytes derived from the latest version of a key, for use while applying entries.

Reads have a separate cache (`dkv.kv.read_cache`), so that they cannot influence a write.

Each entry is tagged with a number that identifies the version. A lookup passes the tag of the key's
current version, so outdated entries never match and writes do not need to invalidate anything.
"""

from msgspec import Struct

from dkv.limits import KIB, MIB

MAX_CACHED_ITEM_BYTES = 16 * KIB
MAX_CACHE_BYTES = 16 * MIB
_ENTRY_OVERHEAD_BYTES = 200


class _Entry(Struct, frozen=True, gc=False):
    version_tag: int
    data: bytes


class VersionCache:
    """A size-limited cache with one entry per key. It is cleared whenever it becomes full."""

    def __init__(self) -> None:
        self._entries: dict[bytes, _Entry] = {}
        self._size_bytes = 0

    def get(self, key: bytes, version_tag: int) -> bytes | None:
        """Return the data cached for this version of the key, or None."""
        entry = self._entries.get(key)
        return entry.data if entry is not None and entry.version_tag == version_tag else None

    def put(self, key: bytes, version_tag: int, data: bytes) -> None:
        """Cache data for this version of the key, unless the data is too large."""
        if len(data) > MAX_CACHED_ITEM_BYTES:
            return
        old_entry = self._entries.get(key)
        entry_bytes = len(key) + len(data) + _ENTRY_OVERHEAD_BYTES
        self._size_bytes += entry_bytes if old_entry is None else len(data) - len(old_entry.data)
        if self._size_bytes > MAX_CACHE_BYTES:
            self._entries.clear()
            self._size_bytes = entry_bytes
        self._entries[key] = _Entry(version_tag, data)
