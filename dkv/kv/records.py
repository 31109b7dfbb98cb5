"""Records: the part of the state that changes in place, which is sessions and leases.
The cluster's nonce and its access rights are records too, so that commits, checksums and snapshots
cover them.

Each record has a number and a packed form. This module knows which ones the next commit must write
or delete, and the sum of their checksums. Stores and snapshots do not look into a record; they call
all of them sessions, because their formats are older than leases.
"""

from typing import Protocol
from zlib import crc32

from dkv.kv.store import SUM_MASK
from dkv.limits import MAX_LEASE_ID

NONCE_RECORD = 0  # the number of the cluster's nonce (dkv/kv/incarnation.py); no session has it
FIRST_LEASE = MAX_LEASE_ID + 1  # a lease's number is this plus its id; sessions have lower ones
ACCESS_RECORD = (
    FIRST_LEASE  # the number of grants and revocations (dkv/kv/access.py); no lease has id 0
)
GAPS_RECORD = (
    FIRST_LEASE - 1
)  # the number of the revision gaps (dkv/kv/revision_gaps.py); above sessions


class Packable(Protocol):
    def pack(self) -> bytes: ...


def record_checksum(number: int, packed: bytes) -> int:
    """Return the CRC-32 of a record. The sum over all records is in `Meta`, to detect missing ones
    too."""
    return crc32(packed, number & 0xFFFFFFFF)


class Records:
    """`packed` has the records that were last committed. Add a new or changed one to `changed`."""

    def __init__(self, packed: dict[int, bytes]) -> None:
        self.changed: dict[int, Packable] = {}  # since they were last packed
        self._packed = packed
        self._unwritten: set[int] = set()  # to be written or deleted by the next commit
        self._sum = sum(record_checksum(*record) for record in packed.items())

    def remove(self, number: int) -> None:
        self.changed.pop(number, None)
        self._subtract(number)

    def get(self, number: int) -> bytes:
        """Return the packed form of a record; empty if there is none."""
        self._pack_changed()
        return self._packed.get(number, b"")

    def checksum(self) -> int:
        """Return the sum of the checksums of all records, as they are now."""
        self._pack_changed()
        return self._sum & SUM_MASK

    def packed(self) -> list[tuple[int, bytes]]:
        """Return the number and packed form of every record, as they are now."""
        self._pack_changed()
        return sorted(self._packed.items())

    def take_changes(self) -> tuple[list[tuple[int, bytes]], list[int]]:
        """Return the records that the next commit must write, and the numbers of those that it must
        delete."""
        self._pack_changed()
        numbers = sorted(self._unwritten)
        packed = self._packed
        self._unwritten.clear()
        changed = [(number, packed[number]) for number in numbers if number in packed]
        return changed, [number for number in numbers if number not in packed]

    def _pack_changed(self) -> None:
        for number, record in self.changed.items():
            self._subtract(number)
            packed = self._packed[number] = record.pack()
            self._sum += record_checksum(number, packed)
        self.changed.clear()

    def _subtract(self, number: int) -> None:
        self._unwritten.add(number)
        if number in self._packed:
            self._sum -= record_checksum(number, self._packed.pop(number))
