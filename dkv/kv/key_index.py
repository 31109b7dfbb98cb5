"""The key index: the latest version of every key, in memory.

A put needs the id, creation revision and version count of what it replaces. Reading these from a
file would cost as much as the put itself, so the index has them for all keys, tombstones
included until compaction deletes them. The index is a plain dict from key to one integer that packs
the three numbers: 48 bytes per key, and no objects that the garbage collector tracks. Each start
fills it again by reading all versions (`actors/machine/state_check.py`).
"""

from dkv.limits import SUB_MAX

KeyIndex = dict[bytes, int]

# `latest` is id (63 bits), created (51), version (51). An id is a revision and 12 bits below it.
PART_BITS = 51
ID_SHIFT = 2 * PART_BITS
PART_MASK = (1 << PART_BITS) - 1

ABSENT = 0  # never written


def read_latest(latest: int) -> tuple[int, int, int]:
    """Return (id, created, version); all are 0 if the key was never written. `created` and
    `version` are as in `Version`; both are 0 for a deleted key."""
    return latest >> ID_SHIFT, latest >> PART_BITS & PART_MASK, latest & PART_MASK


def id_of(latest: int) -> int:
    return latest >> ID_SHIFT


def is_live(latest: int) -> bool:
    """Whether the key exists, that is, its newest version is not a tombstone."""
    return latest & PART_MASK != 0


def revision_of(latest: int) -> int:
    """Return the key's revision, 0 if it does not exist. `expected` is compared with this."""
    return (latest >> ID_SHIFT) // SUB_MAX if latest & PART_MASK else 0
