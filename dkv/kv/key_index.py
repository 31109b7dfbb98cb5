"""The key index: the newest version (*head*) of every key, in memory.

A put needs the row, creation revision and version count of what it replaces. Reading these from a
file would cost as much as the put itself, so the heads of all keys are in memory, tombstones
included until compaction deletes them. The index is a plain dict from key to one integer that packs
the three numbers: 48 bytes per head, and no objects that the garbage collector tracks. Each start
fills it again by reading all versions (`actors/machine/startup_check.py`).
"""

from collections.abc import Iterable

from dkv.kv.leases import LeasedKeys
from dkv.kv.version import Link
from dkv.limits import SUB_MAX

KeyIndex = dict[bytes, int]

# A head is row (63 bits), created (51), version (51). A row id is a revision and 12 bits below it.
PART_BITS = 51
ROW_SHIFT = 2 * PART_BITS
PART_MASK = (1 << PART_BITS) - 1

ABSENT = 0  # never written


def read_head(head: int) -> tuple[int, int, int]:
    """Return (row, created, version); all are 0 if the key was never written. `created` and
    `version` are as in `Version`; both are 0 for a deleted key."""
    return head >> ROW_SHIFT, head >> PART_BITS & PART_MASK, head & PART_MASK


def row_of(head: int) -> int:
    return head >> ROW_SHIFT


def is_live(head: int) -> bool:
    """Whether the key exists, that is, its newest version is not a tombstone."""
    return head & PART_MASK != 0


def revision_of(head: int) -> int:
    """Return the key's revision, 0 if it does not exist. `expected` is compared with this."""
    return (head >> ROW_SHIFT) // SUB_MAX if head & PART_MASK else 0


class Unfollowed(Exception):
    """A version is out of order, or does not follow the previous version of its key."""


def _may_be_compacted(previous: int, head: int, floor: int) -> bool:
    """Whether `previous` may differ from the head's row because compaction deletes up to
    `floor`."""
    if head == ABSENT:
        return previous <= floor
    return previous == 0 and not is_live(head) and head >> ROW_SHIFT <= floor


def follow(
    index: KeyIndex, leased: LeasedKeys, links: Iterable[Link], last: int, floor: int
) -> int:
    """Add versions to the index and to `leased`. Returns the last row added.

    They must come after row `last`. Raises `Unfollowed` if a version is out of order, or does not
    name its key's previous version. Compaction covers the rows up to `floor`. A previous version
    there may have been deleted already, and a tombstone there counts as deleted even if it still
    exists."""
    for row, key, created, version, lease, previous in links:
        if row <= last:
            raise Unfollowed(f"version {row} is out of order")
        head = index.get(key, ABSENT)
        if previous != head >> ROW_SHIFT and not _may_be_compacted(previous, head, floor):
            raise Unfollowed(f"version {row} does not follow the previous version of its key")
        index[key] = row << ROW_SHIFT | created << PART_BITS | version
        if lease or key in leased.lease_of:
            leased.attach(key, lease if version else 0)
        last = row
    return last
