"""A version: what a key was at one revision; and how many versions are packed together.

Each command that changes something has its own revision. If it changes several keys, their versions
share that revision and are ordered by their ids. A version never changes.

Packed versions are columns: a msgpack array that has, for each field of `Version`, the array of its
values, or just the value if it is the same in all of them. They are packed like this in state.db,
in backups and in snapshots. New fields go last, with a default.
"""

from collections.abc import Iterable
from itertools import repeat
from typing import Any, NamedTuple
from zlib import crc32

from dkv.limits import MAX_SUB_REVISIONS
from dkv.packing import pack, unpack_fast

VersionTuple = tuple[Any, ...]  # the fields of a `Version`; a plain tuple takes less time to make
Link = tuple[int, bytes, int, int, int, int]  # id, key, created, version, lease, previous


class Version(NamedTuple):
    """`id` is the revision, and the place among the versions of that revision. `value`
    is None in a tombstone, which says that the key was deleted.

    `created` is the revision at which the key came to exist, and `version` counts its puts since
    then, from 1. Both are 0 in a tombstone. `lease` is the key's lease, 0 if it has none; in a
    tombstone it is the lease whose end deleted the key. `author` is "" if that lease expired.
    `tick` is cluster time and `wall` is Unix time, both in ms. `previous` is the id of the key's
    previous version, 0 if this is the first. Reads as of an older revision follow it."""

    id: int
    key: bytes
    value: bytes | None
    created: int
    version: int
    lease: int
    author: str
    cluster_time_ms: int
    wall_ms: int
    previous_id: int = 0

    @property
    def revision(self) -> int:
        return self.id // MAX_SUB_REVISIONS

    def item(self) -> tuple[Any, ...]:
        """Return the version as clients get it."""
        version_id, key, value, created, version, lease, author, _tick, wall, _previous = self
        return key, value, version_id // MAX_SUB_REVISIONS, created, version, author, wall, lease


def id_at(revision: int, sub: int) -> int:
    """Return revision and place as one integer. Ids ascend in the order of writing."""
    return revision * MAX_SUB_REVISIONS + sub


def last_id_in(revision: int) -> int:
    """Return the highest id that a revision can have."""
    return id_at(revision, MAX_SUB_REVISIONS - 1)


def last_compacted_id(compacted: int) -> int:
    """Return the last id of the compacted revision, 0 for revision 0. Up to this id,
    compaction deletes superseded versions."""
    return last_id_in(compacted) if compacted else 0


def version_bytes(version: VersionTuple) -> int:
    """Return about how many bytes a version has when it is packed."""
    return len(version[1]) + len(version[2] or b"") + 32


# -- many versions -------------------------------------------------------------------------------
def pack_versions(versions: Iterable[VersionTuple]) -> bytes:
    """Pack at least one version."""
    return pack([_shortened(column) for column in zip(*versions, strict=True)])


def _shortened(column: tuple[Any, ...]) -> Any:
    first = column[0]
    # Comparing the last value first saves the count for most columns whose values differ.
    return first if column[-1] == first and column.count(first) == len(column) else column


def unpack_links(packed: bytes) -> list[Link]:
    """Unpack only what the key index needs."""
    version_id, key, _value, created, version, lease, _author, _tick, _wall, previous, *_ = (
        unpack_fast(packed, use_list=False)
    )
    return _versions((version_id, key, created, version, lease, previous))


def unpack_versions(packed: bytes) -> list[VersionTuple]:
    """Unpack versions that `pack_versions` has packed. The caller has verified a checksum."""
    return _versions(unpack_fast(packed, use_list=False))


def _versions(columns: tuple[Any, ...]) -> list[Any]:
    """Return the versions that these columns have. The first one has the ids."""
    if type(columns[0]) is int:
        return [columns]  # ids differ, so there is only one version
    count = len(columns[0])
    return list(zip(*[c if type(c) is tuple else repeat(c, count) for c in columns], strict=True))


def link_of(version: VersionTuple) -> Link:
    version_id, key, _value, created, count, lease, _author, _tick, _wall, previous = version
    return version_id, key, created, count, lease, previous


# -- the state hash ------------------------------------------------------------------------------
def version_hash(
    version_id: int,
    key: bytes,
    value: bytes | None,
    created: int,
    count: int,
    lease: int,
    previous: int,
) -> int:
    """Return what a version adds to the state hash: a CRC-32 of its fields. The length of the key
    keeps key and value apart; the factors keep two wrong numbers from cancelling each other out."""
    numbers = version_id + 3 * created + 5 * count + 7 * lease + 11 * previous
    start = crc32(key, numbers % _PRIME) ^ len(key)
    return start if value is None else crc32(value, start) + 1


_PRIME = 2**32 - 5  # the highest below 2^32: a remainder depends on all bits of the id
