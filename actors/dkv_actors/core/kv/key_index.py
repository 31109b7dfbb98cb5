"""An in-memory index of the latest version of every key.

A `put` needs the id, creation revision, version count and size of the version that it replaces.
Reading them from disk would double its cost, so the index holds them for all keys. Deleted keys
stay in the index until compaction removes their tombstones. The index is rebuilt at every start.

The four numbers are packed into one integer, called `latest` throughout this package. That takes
48 bytes per key, or 64 with the high revisions of a restored cluster.

The garbage collector would visit every entry, so a node's runtime freezes the shards while they are
empty (see `gc_settings`). That covers later keys only as long as no shard is replaced or added.
"""

from collections.abc import Iterable, Iterator
from itertools import chain

from dkv._limits import MAX_SUB_REVISIONS

# Resizing a dict of a million keys would stall the node for 100 ms, so the index is split into
# shards that resize at different times. The count is prime because a dict picks slots by the low
# bits of a hash. With 256 shards, all keys in a shard would have the same low 8 bits, and collide.
_SHARD_COUNT = 251

# The layout of `latest`, from the top: version id, value size, creation revision, version count.
_FIELD_BITS = 51
_FIELD_MASK = (1 << _FIELD_BITS) - 1
_SIZE_BITS = 32
_SIZE_MASK = (1 << _SIZE_BITS) - 1
_SIZE_SHIFT = 2 * _FIELD_BITS
_ID_SHIFT = _SIZE_SHIFT + _SIZE_BITS

# The `latest` value of a key that has no versions.
ABSENT = 0


class _Probe:
    """Stands for a key in a lookup, to learn which equal object a dict holds."""

    __slots__ = ("key",)
    key: bytes

    def __hash__(self) -> int:
        return hash(self.key)

    def __eq__(self, other: object) -> bool:
        if other == self.key:
            self.key = other
            return True
        return False


class KeyIndex:
    """A mapping from each key to its `latest` value."""

    def __init__(self) -> None:
        self._shards: list[dict[bytes, int]] = [{} for _ in range(_SHARD_COUNT)]
        self._probe = _Probe()

    def get(self, key: bytes) -> int:
        """Return the key's `latest` value, or `ABSENT`."""
        return self._shards[hash(key) % _SHARD_COUNT].get(key, ABSENT)

    def own_copy(self, key: bytes) -> bytes:
        """Return the index's copy of a key, if it has one, which others can hold at no cost."""
        probe = self._probe
        probe.key = key
        return probe.key if probe in self._shards[hash(key) % _SHARD_COUNT] else key

    def visible_ids(self, keys: Iterable[bytes], snapshot_id: int, size: int) -> list[int]:
        """Return each key's `latest_id`, up to the first key that is not live or is too new.

        The result also ends once the keys and values add up to `size` bytes.
        """
        ids = []
        for key in keys:
            latest = self._shards[hash(key) % _SHARD_COUNT].get(key, ABSENT)
            version_id = latest >> _ID_SHIFT
            if version_id > snapshot_id or not latest & _FIELD_MASK:
                break
            ids.append(version_id)
            size -= len(key) + (latest >> _SIZE_SHIFT & _SIZE_MASK)
            if size <= 0:
                break
        return ids

    def __getitem__(self, key: bytes) -> int:
        return self._shards[hash(key) % _SHARD_COUNT][key]

    def __setitem__(self, key: bytes, latest: int) -> None:
        self._shards[hash(key) % _SHARD_COUNT][key] = latest

    def __delitem__(self, key: bytes) -> None:
        del self._shards[hash(key) % _SHARD_COUNT][key]

    def __len__(self) -> int:
        return sum(map(len, self._shards))

    def items(self) -> Iterator[tuple[bytes, int]]:
        """Iterate over keys and `latest` values, in an order that differs between processes."""
        return chain.from_iterable([shard.items() for shard in self._shards])

    def drop(self, count: int) -> bool:
        """Remove up to `count` arbitrary keys, and return whether any key was removed."""
        remaining = count
        for shard in self._shards:
            while shard and remaining:
                shard.popitem()
                remaining -= 1
        return remaining < count


def pack_latest(version_id: int, create_revision: int, version: int, size: int = 0) -> int:
    """Combine the id, creation revision, version count and value size of a `Version`."""
    return version_id << _ID_SHIFT | size << _SIZE_SHIFT | create_revision << _FIELD_BITS | version


def unpack_latest(latest: int) -> tuple[int, int, int]:
    """Return the version id, creation revision and version count. All are 0 for `ABSENT`."""
    return latest >> _ID_SHIFT, latest >> _FIELD_BITS & _FIELD_MASK, latest & _FIELD_MASK


def latest_id(latest: int) -> int:
    """Return the id of the key's latest version, which may be a tombstone, or 0 for `ABSENT`."""
    return latest >> _ID_SHIFT


def value_size(latest: int) -> int:
    """Return the length of the key's value, or 0 if the key does not exist."""
    return latest >> _SIZE_SHIFT & _SIZE_MASK


def find_value(latest: int) -> tuple[int, int]:
    """Return the version id and the length of the key's value, or zeros if it does not exist."""
    if latest & _FIELD_MASK:
        return latest >> _ID_SHIFT, latest >> _SIZE_SHIFT & _SIZE_MASK
    return 0, 0


def put_count(latest: int) -> int:
    """Return the number of puts since the key was created, or 0 if the key does not exist."""
    return latest & _FIELD_MASK


def is_live(latest: int) -> bool:
    """Return whether the key exists: it has a latest version that is not a tombstone."""
    return latest & _FIELD_MASK != 0


def mod_revision(latest: int) -> int:
    """Return the revision of the key's last `put`, or 0 if the key does not exist."""
    return latest_id(latest) // MAX_SUB_REVISIONS if is_live(latest) else 0
