"""Stores the watermark: a small file beside the log that says what the log must at least contain.

It exists because a damaged or shortened SQLite file opens without an error, and a node that votes
with a shortened log breaks the promises of a majority.

The file (`watermark`) has two slots with checksums, each in a disk block of its own. They are
written in turn, and each write is synced before the next one. So one of them is always intact.

    a slot     magic, sequence, entry, term and vote; a checksum
               what members' disks have acknowledged: their number, then disk id and index of each;
               a checksum
"""

import os
import struct
from errno import ENOSPC
from hashlib import blake2b
from pathlib import Path

from dkv.host.files import is_same_file, sync_directory
from dkv.messages.entries import CHECKSUM_BYTES
from dkv.messages.messages import DiskAck
from dkv_actors.storage.interfaces import Watermark
from dkv_actors.storage.sqlite import storage_error

SLOT_BYTES = 4096
_MAGIC = b"dkvwitn1"
_SLOT = struct.Struct(f">8sQqqqq{CHECKSUM_BYTES}s")  # magic, sequence, index, term, hard term, vote
_SUM_BYTES = 16
_HELD = struct.Struct(">qq")


class FileWatermarkStore:
    """A `WatermarkStore` (see actors/dkv_actors/storage/interfaces.py) in a file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._sequence = 0
        try:
            self._directory = os.stat(path.parent)
            self._open()
        except OSError as error:
            raise storage_error(path, error) from error

    def _open(self) -> None:
        is_new = not self._path.exists()
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if is_new:
            os.pwrite(self._file, bytes(2 * SLOT_BYTES), 0)
        os.fsync(self._file)  # a killed process may have written without a sync
        if is_new:
            sync_directory(self._path.parent)

    def read(self) -> Watermark | None:
        found = [slot for slot in map(self._read_slot, (0, 1)) if slot is not None]
        if not found:
            return None
        self._sequence, watermark = max(found)
        return watermark

    def _read_slot(self, number: int) -> tuple[int, Watermark] | None:
        size = _SLOT.size + _SUM_BYTES
        raw = os.pread(self._file, SLOT_BYTES, number * SLOT_BYTES)
        body = raw[: _SLOT.size]
        digest = raw[_SLOT.size : size]
        if len(body) < _SLOT.size or _sum(body) != digest:
            return None
        magic, sequence, index, term, current_term, vote, check = _SLOT.unpack(body)
        if magic != _MAGIC:
            return None
        acknowledged = _read_acknowledged(body, raw[size:])
        return sequence, Watermark(index, term, check, current_term, vote, acknowledged)

    def write(self, watermark: Watermark) -> None:
        index, term, check, current_term, vote, acknowledged = watermark
        self._sequence += 1
        body = _SLOT.pack(_MAGIC, self._sequence, index, term, current_term, vote, check)
        slot = body + _sum(body) + _packed_acknowledged(body, acknowledged)
        try:
            if self._is_deleted():  # the log is still intact
                os.close(self._file)
                self._open()
            if os.pwrite(self._file, slot, self._sequence % 2 * SLOT_BYTES) < len(slot):
                raise OSError(ENOSPC, os.strerror(ENOSPC))
            os.fdatasync(self._file)
        except OSError as error:
            raise storage_error(self._path, error) from error

    def _is_deleted(self) -> bool:
        """Whether the file has left its folder. If the folder was moved, the file went with it."""
        if is_same_file(self._file, self._path):
            return False
        directory = self._path.parent
        return directory.exists() and os.path.samestat(directory.stat(), self._directory)

    def close(self) -> None:
        os.close(self._file)


def _packed_acknowledged(body: bytes, acknowledged: tuple[DiskAck, ...]) -> bytes:
    packed = bytes((len(acknowledged),)) + b"".join([_HELD.pack(*held) for held in acknowledged])
    return packed + _sum(body + packed)


def _read_acknowledged(body: bytes, raw: bytes) -> tuple[DiskAck, ...]:
    """The acknowledged indexes that were written together with `body`; none if they do not fit it.
    If they are damaged, the rest still counts: the watermark then only says less."""
    size = 1 + raw[0] * _HELD.size if raw else 0
    packed = raw[:size]
    if not packed or _sum(body + packed) != raw[size : size + _SUM_BYTES]:
        return ()
    return tuple(DiskAck(*fields) for fields in _HELD.iter_unpack(packed[1:]))


def _sum(body: bytes) -> bytes:
    return blake2b(body, digest_size=_SUM_BYTES, person=b"dkv watermark").digest()
