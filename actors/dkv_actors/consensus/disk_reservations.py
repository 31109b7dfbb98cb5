"""The disk space that the leader sets aside for entries that are not applied yet.

A committed entry must be applied, so the time to reject a write is before it is appended. Every
entry is covered in one of two ways. Until it is applied, the most that it can write is reserved
here. After that, the log actor's measurements include what it has really written.

Followers reserve nothing. They would have to refuse entries that the leader has already appended,
and a new leader commits nothing until a majority has its whole log.
"""

from collections import deque

from msgspec import Struct

from dkv._errors import Code
from dkv._limits import MAX_IMPLICIT_DELETE_BYTES
from dkv_actors.core.limits import SPACE_AMPLIFICATION
from dkv_actors.core.messages.messages import DiskSpaceChanged


class _Reservation(Struct, frozen=True):
    entry_index: int
    size: int


class DiskReservations:
    """One leader's reservations. All sizes are in bytes, before `SPACE_AMPLIFICATION`.

    Args:
        first_index: The index of the first entry of this leader's term.
    """

    def __init__(self, first_index: int) -> None:
        self._last_inherited_index = first_index - 1
        self._reservations: deque[_Reservation] = deque()
        self._reserved_bytes = 0

    def reserve(self, index: int, size: int, disk: DiskSpaceChanged) -> Code | None:
        """Reserve space for the next entry, unless it might not fit.

        Args:
            index: The index that the entry will have.
            size: The most that it can write. It is 0 if it writes no keys, and then always fits.
            disk: The latest measurement of this node's disk.

        Returns:
            None on success. Otherwise BUSY if the entry only has to wait for others, or DISK_LOW.
        """
        if not size:
            return None
        reservations = self._reservations
        while reservations and reservations[0].entry_index <= disk.applied_index:
            self._reserved_bytes -= reservations.popleft().size
        capacity = disk.available_bytes // SPACE_AMPLIFICATION
        if size > capacity:
            return Code.DISK_LOW
        # The reservations of earlier leaders are unknown, so their entries count as large deletes.
        inherited_count = max(self._last_inherited_index - disk.applied_index, 0)
        if size + self._reserved_bytes + inherited_count * MAX_IMPLICIT_DELETE_BYTES > capacity:
            return Code.BUSY
        reservations.append(_Reservation(index, size))
        self._reserved_bytes += size
        return None
