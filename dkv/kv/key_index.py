"""The key index: the latest version of every key, in memory.

A put needs the id, creation revision and version count of what it replaces. Reading these from a
file would cost as much as the put itself, so the index has them for all keys, tombstones
included until compaction deletes them. The index is a plain dict from key to one integer that packs
the three numbers: 48 bytes per key, and no objects that the garbage collector tracks. Each start
fills it again by reading all versions (`actors/machine/startup_check.py`).
"""

from collections.abc import Iterable

from dkv.kv.leases import LeasedKeys
from dkv.kv.version import Link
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


class Unfollowed(Exception):
    """A version is out of order, or does not follow the previous version of its key."""


def _may_be_compacted(previous: int, latest: int, floor: int) -> bool:
    """Whether `previous` may differ from the latest id because compaction deletes up to
    `floor`."""
    if latest == ABSENT:
        return previous <= floor
    return previous == 0 and not is_live(latest) and latest >> ID_SHIFT <= floor


def follow(
    index: KeyIndex, leased: LeasedKeys, links: Iterable[Link], last: int, floor: int
) -> int:
    """Add versions to the index and to `leased`. Returns the last id added.

    They must come after id `last`. Raises `Unfollowed` if a version is out of order, or does not
    name its key's previous version. Compaction covers the ids up to `floor`. A previous version
    there may have been deleted already, and a tombstone there counts as deleted even if it still
    exists."""
    for version_id, key, created, version, lease, previous in links:
        if version_id <= last:
            raise Unfollowed(f"version {version_id} is out of order")
        latest = index.get(key, ABSENT)
        if previous != latest >> ID_SHIFT and not _may_be_compacted(previous, latest, floor):
            raise Unfollowed(
                f"version {version_id} does not follow the previous version of its key"
            )
        index[key] = version_id << ID_SHIFT | created << PART_BITS | version
        if lease or key in leased.lease_of:
            leased.attach(key, lease if version else 0)
        last = version_id
    return last
