"""The key index: the latest version of every key, in memory.

A put needs the id, creation revision and version count of what it replaces. Reading these from a
file would cost as much as the put itself, so the index has them for all keys, tombstones
included until compaction deletes them. The index maps a key to one integer that packs the three
numbers: 48 bytes per key, and no objects that the garbage collector tracks. Each start fills it
again by reading all versions (`actors/dkv_actors/state_machine/state_check.py`).

A dict that is full moves all its keys at once, which takes a tenth of a second for a million. So
the keys are spread over many dicts, which fill up at different times.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Final

from dkv.limits import MAX_SUB_REVISIONS

_SHARDS: Final = 251  # a prime: a dict needs keys that differ in the low bits of their hashes

# `latest` is id (63 bits), created (51), version (51). An id is a revision and 12 bits below it.
PART_BITS = 51
ID_SHIFT = 2 * PART_BITS
PART_MASK = (1 << PART_BITS) - 1

ABSENT = 0  # never written


class KeyIndex:
    """Maps a key to its `latest`. `[]` and `del` raise `KeyError` for a key that is not there."""

    def __init__(self) -> None:
        self._shards: list[dict[bytes, int]] = [{} for _ in range(_SHARDS)]

    def get(self, key: bytes) -> int:
        """Return the key's `latest`, or `ABSENT`."""
        return self._shards[hash(key) % _SHARDS].get(key, ABSENT)

    def __getitem__(self, key: bytes) -> int:
        return self._shards[hash(key) % _SHARDS][key]

    def __setitem__(self, key: bytes, latest: int) -> None:
        self._shards[hash(key) % _SHARDS][key] = latest

    def __delitem__(self, key: bytes) -> None:
        del self._shards[hash(key) % _SHARDS][key]

    def __len__(self) -> int:
        return sum(map(len, self._shards))

    def items(self) -> Iterator[tuple[bytes, int]]:
        """Return all keys with their `latest`, in an order that differs between processes."""
        return chain.from_iterable([shard.items() for shard in self._shards])

    def drop(self, count: int) -> bool:
        """Remove any `count` keys, or all if there are fewer. Returns whether there were any."""
        left = count
        for shard in self._shards:
            while shard and left:
                shard.popitem()
                left -= 1
        return left < count


def unpack_latest(latest: int) -> tuple[int, int, int]:
    """Return (id, created, version); all are 0 if the key was never written. `created` and
    `version` are as in `Version`; both are 0 for a deleted key."""
    return latest >> ID_SHIFT, latest >> PART_BITS & PART_MASK, latest & PART_MASK


def latest_id(latest: int) -> int:
    return latest >> ID_SHIFT


def is_live(latest: int) -> bool:
    """Whether the key exists, that is, its newest version is not a tombstone."""
    return latest & PART_MASK != 0


def mod_revision(latest: int) -> int:
    """Return the key's revision, 0 if it does not exist. `expected` is compared with this."""
    return (latest >> ID_SHIFT) // MAX_SUB_REVISIONS if latest & PART_MASK else 0
