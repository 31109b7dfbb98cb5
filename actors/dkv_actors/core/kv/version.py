"""Key versions, their ids and their serialized form.

The store is multi-version: every put or delete adds an immutable `Version`. Each operation that
changes anything gets a new revision. If it changes several keys, their versions share the revision
and are numbered by sub-revision, as in etcd. A *version id* combines both numbers in one integer.

A row of state.db holds one version, as a msgpack array of its fields.

Groups of versions are serialized by column in backups and snapshots. The format is a
msgpack array with one element per field of `Version`: the array of that field's values, or a single
value if all versions agree. Readers reject extra fields, so adding a field changes the format.
"""

from collections.abc import Iterable, Sequence
from itertools import repeat, starmap
from typing import Any
from zlib import crc32

from msgspec import Struct
from msgspec.structs import astuple

from dkv._limits import MAX_SUB_REVISIONS
from dkv._packing import pack, unpack_fast
from dkv._protocol.results import Item

# The approximate serialized size of a version without its key and value.
VERSION_OVERHEAD_BYTES = 32

# The largest prime below 2^32. Reducing by a prime makes a hash depend on all bits of an id.
_HASH_PRIME = 2**32 - 5


class Version(Struct, frozen=True, array_like=True, gc=False):
    """The state of one key at one revision.

    Attributes:
        id: The version id; see `id_at`.
        key: The key.
        value: The value, or None in a tombstone, which marks the deletion of the key.
        create_revision: The revision that created the key, or 0 in a tombstone.
        version: The number of puts since the key was created, or 0 in a tombstone.
        lease: The id of the key's lease, or 0. In a tombstone, the lease whose expiry or
            revocation deleted the key.
        author: The principal that wrote the version. Empty if an expiring lease deleted the key.
        cluster_time_ms: The replicated clock of the cluster at the time of the write.
        timestamp_ms: The Unix time of the write.
        previous_id: The id of the key's previous version, or 0. Historical reads follow this link.
    """

    id: int
    key: bytes
    value: bytes | None
    create_revision: int
    version: int
    lease: int
    author: str
    cluster_time_ms: int
    timestamp_ms: int
    previous_id: int = 0

    @property
    def revision(self) -> int:
        """The revision that wrote this version."""
        return self.id // MAX_SUB_REVISIONS

    def to_item(self) -> Item:
        """Return this version as the client protocol represents it."""
        return Item(
            self.key,
            self.value,
            self.id // MAX_SUB_REVISIONS,
            self.create_revision,
            self.version,
            self.author,
            self.timestamp_ms,
            self.lease,
        )


def id_at(revision: int, sub_revision: int) -> int:
    """Return the version id for a revision and sub-revision. Ids ascend in write order."""
    return revision * MAX_SUB_REVISIONS + sub_revision


def last_id_in(revision: int) -> int:
    """Return the highest version id that a revision can contain."""
    return id_at(revision, MAX_SUB_REVISIONS - 1)


def last_compacted_id(compacted_revision: int) -> int:
    """Return the highest version id that a compaction covers, or 0 if nothing is compacted."""
    return last_id_in(compacted_revision) if compacted_revision else 0


def version_bytes(version: Version) -> int:
    """Return the approximate serialized size of a version."""
    return len(version.key) + len(version.value or b"") + VERSION_OVERHEAD_BYTES


def version_hash(version: Version) -> int:
    """Return a version's contribution to the state hash, a CRC-32 of its fields."""
    # Distinct factors keep errors in two fields from cancelling each other out.
    weighted_sum = (
        version.id
        + 3 * version.create_revision
        + 5 * version.version
        + 7 * version.lease
        + 11 * version.previous_id
    )
    # Mixing in the key's length makes the boundary between key and value part of the hash.
    key_hash = crc32(version.key, weighted_sum % _HASH_PRIME) ^ len(version.key)
    return key_hash if version.value is None else crc32(version.value, key_hash) + 1


def pack_versions(versions: Iterable[Version]) -> bytes:
    """Serialize one or more versions by column."""
    columns = zip(*map(astuple, versions), strict=True)
    return pack([_collapse_if_constant(column) for column in columns])


def _collapse_if_constant(column: tuple[object, ...]) -> object:
    first = column[0]
    # Checking the last value first rules out most varying columns without a full pass.
    is_constant = column[-1] == first and column.count(first) == len(column)
    return first if is_constant else column


def unpack_versions(packed: bytes) -> list[Version]:
    """Deserialize the output of `pack_versions`.

    Args:
        packed: The serialized versions. Field types are not validated, so the caller must have
            verified a checksum.

    Returns:
        The versions in their original order.

    Raises:
        ValueError: The data is not msgpack, or has the wrong number or length of columns.
        TypeError: The data is not an array of columns.
    """
    columns: Sequence[Any] = unpack_fast(packed, use_list=False)
    if len(columns) != len(Version.__struct_fields__):
        raise ValueError(
            f"stored key versions have {len(columns)} columns, expected "
            f"{len(Version.__struct_fields__)}"
        )
    return versions_from_columns(columns)


def versions_from_columns(columns: Sequence[Any]) -> list[Version]:
    """Like `unpack_versions`, for columns that have already been decoded into tuples."""
    ids = columns[0]
    if type(ids) is int:
        # Ids are unique, so their column collapses only if there is a single version.
        return [Version(*columns)]
    columns = [column if type(column) is tuple else repeat(column, len(ids)) for column in columns]
    return list(starmap(Version, zip(*columns, strict=True)))
