"""Change tracking and checksums for the state that is updated in place.

A stored version of a key never changes, but sessions, leases and a few cluster-wide values do. Each
of these is stored as a *record*: a `RecordId` and opaque bytes. Commits, checksums and snapshots
treat all records alike.
"""

from typing import Protocol
from zlib import crc32

from dkv.kv.store import SUM_MASK, RecordId, RecordKind

NONCE_RECORD = RecordId(RecordKind.NONCE)
GAPS_RECORD = RecordId(RecordKind.GAPS)
ACCESS_RECORD = RecordId(RecordKind.ACCESS)
MARGIN_RECORD = RecordId(RecordKind.MARGIN)
TERMS_RECORD = RecordId(RecordKind.TERMS)


class Packable(Protocol):
    """An object that can be stored as a record."""

    def pack(self) -> bytes:
        """Serialize the object."""


def record_checksum(record_id: RecordId, packed: bytes) -> int:
    """Return the CRC-32 of a record's id and content."""
    return crc32(packed, crc32(b"%d,%d" % record_id))


class Records:
    """All records of a replica.

    Records are serialized lazily, because a session may change thousands of times between commits.

    Args:
        packed: The committed records by id. This object takes ownership of the dict.
    """

    def __init__(self, packed: dict[RecordId, bytes]) -> None:
        self._packed = packed
        # The records that have changed since they were last serialized.
        self._dirty: dict[RecordId, Packable] = {}
        # The ids of the records that the next commit must write or delete.
        self._unwritten: set[RecordId] = set()
        self._checksum_sum = sum(record_checksum(*item) for item in packed.items())

    def __contains__(self, record_id: RecordId) -> bool:
        return record_id in self._packed or record_id in self._dirty

    def put(self, record_id: RecordId, record: Packable) -> None:
        """Add or replace a record, or mark a mutable record as modified."""
        self._dirty[record_id] = record

    def remove(self, record_id: RecordId) -> None:
        """Delete a record."""
        self._dirty.pop(record_id, None)
        self._invalidate(record_id)

    def get(self, record_id: RecordId) -> bytes:
        """Return a serialized record, or empty bytes if it does not exist."""
        self._pack_dirty()
        return self._packed.get(record_id, b"")

    def checksum(self) -> int:
        """Return the 64-bit sum of all record checksums, which also reveals a missing record."""
        self._pack_dirty()
        return self._checksum_sum & SUM_MASK

    def packed(self) -> list[tuple[RecordId, bytes]]:
        """Return the id and serialized content of every record, sorted by id."""
        self._pack_dirty()
        return sorted(self._packed.items())

    def of_kind(self, kind: RecordKind) -> dict[int, bytes]:
        """Return the serialized records of one kind by their number, in ascending order."""
        return {key.number: packed for key, packed in self.packed() if key.kind == kind}

    def take_changes(self) -> tuple[list[tuple[RecordId, bytes]], list[RecordId]]:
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

    def _invalidate(self, record_id: RecordId) -> None:
        self._unwritten.add(record_id)
        if record_id in self._packed:
            self._checksum_sum -= record_checksum(record_id, self._packed.pop(record_id))
