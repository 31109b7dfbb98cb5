"""Change tracking and checksums for the state that is updated in place.

A stored version of a key never changes, but sessions, leases and a few cluster-wide values do. Each
of these is stored as a *record*: an integer id and opaque bytes. Commits, checksums and snapshots
treat all records alike. In state.db and in snapshot messages, records of every kind go by the name
`sessions`.
"""

from typing import Protocol
from zlib import crc32

from dkv.kv.store import SUM_MASK
from dkv.limits import MAX_LEVEL_3_LEASE_ID

# A lease's record id is above this base, or negative (see `lease_record_id`). A session's record id
# is the session id, which lies between NONCE_RECORD and GAPS_RECORD.
LEASE_RECORD_BASE = MAX_LEVEL_3_LEASE_ID + 1

NONCE_RECORD = 0  # The random part of the cluster's id (`dkv.kv.incarnation`).
GAPS_RECORD = LEASE_RECORD_BASE - 1  # The revisions skipped by restores (`dkv.kv.revision_gaps`).
ACCESS_RECORD = LEASE_RECORD_BASE  # The access rules (`dkv.kv.access`).


class Packable(Protocol):
    """An object that can be stored as a record."""

    def pack(self) -> bytes:
        """Serialize the object."""


def lease_record_id(lease: int) -> int:
    """Return the id of a lease's record. It fits into SQLite's signed 64-bit integers."""
    return LEASE_RECORD_BASE + lease if lease <= MAX_LEVEL_3_LEASE_ID else -lease


def lease_of_record(record_id: int) -> int:
    """Return the id of the lease that a record holds, or 0 for a record of another kind."""
    return -record_id if record_id < 0 else max(record_id - LEASE_RECORD_BASE, 0)


def record_checksum(record_id: int, packed: bytes) -> int:
    """Return the CRC-32 of a record's id and content."""
    return crc32(packed, record_id & 0xFFFFFFFF)


class Records:
    """All records of a replica.

    Records are serialized lazily, because a session may change thousands of times between commits.

    Args:
        packed: The committed records by id. This object takes ownership of the dict.
    """

    def __init__(self, packed: dict[int, bytes]) -> None:
        self._packed = packed
        # The records that have changed since they were last serialized.
        self._dirty: dict[int, Packable] = {}
        # The ids of the records that the next commit must write or delete.
        self._unwritten: set[int] = set()
        self._checksum_sum = sum(record_checksum(*item) for item in packed.items())

    def put(self, record_id: int, record: Packable) -> None:
        """Add or replace a record, or mark a mutable record as modified."""
        self._dirty[record_id] = record

    def remove(self, record_id: int) -> None:
        """Delete a record."""
        self._dirty.pop(record_id, None)
        self._invalidate(record_id)

    def get(self, record_id: int) -> bytes:
        """Return a serialized record, or empty bytes if it does not exist."""
        self._pack_dirty()
        return self._packed.get(record_id, b"")

    def checksum(self) -> int:
        """Return the 64-bit sum of all record checksums, which also reveals a missing record."""
        self._pack_dirty()
        return self._checksum_sum & SUM_MASK

    def packed(self) -> list[tuple[int, bytes]]:
        """Return the id and serialized content of every record, sorted by id."""
        self._pack_dirty()
        return sorted(self._packed.items())

    def take_changes(self) -> tuple[list[tuple[int, bytes]], list[int]]:
        """Collect the changes since the previous call, for `Store.commit`.

        Returns:
            The (id, content) pairs to write, and the ids to delete.
        """
        self._pack_dirty()
        updates = []
        deleted_ids = []
        for record_id in sorted(self._unwritten):
            if record_id in self._packed:
                updates.append((record_id, self._packed[record_id]))
            else:
                deleted_ids.append(record_id)
        self._unwritten.clear()
        return updates, deleted_ids

    def _pack_dirty(self) -> None:
        for record_id, record in self._dirty.items():
            self._invalidate(record_id)
            packed = record.pack()
            self._packed[record_id] = packed
            self._checksum_sum += record_checksum(record_id, packed)
        self._dirty.clear()

    def _invalidate(self, record_id: int) -> None:
        self._unwritten.add(record_id)
        if record_id in self._packed:
            self._checksum_sum -= record_checksum(record_id, self._packed.pop(record_id))
