"""The watermark file, which records the minimum that the Raft log must contain.

SQLite opens a truncated or corrupt database without reporting an error, and a node that votes with
a truncated log can make the cluster lose committed entries. So the log is compared with the
watermark at startup.

The file has two slots in separate disk blocks. Writes alternate between them and are synced, so one
slot is always intact. A slot consists of:

    header            magic, sequence, entry index and term, current term, vote, entry checksum
    header digest
    acknowledgements  a count, then each member's data directory id and acknowledged index
    digest            covers the header and the acknowledgements

The slot with the higher sequence number is the newer one. Its header identifies a committed entry
that this node's log must reach. The acknowledgements record how far each member's log is known to
have reached. If a member later has a shorter log, its data directory was replaced by an older copy.
"""

import os
import struct
from concurrent.futures import Future, ThreadPoolExecutor
from errno import ENOSPC
from hashlib import blake2b
from pathlib import Path

from dkv._host.clock import monotonic_us
from dkv._host.disk import sync_data, sync_file
from dkv._host.files import exists, is_same_file, sync_directory
from dkv_actors.core.log_store import Watermark
from dkv_actors.core.messages.entries import CHECKSUM_BYTES
from dkv_actors.core.messages.messages import DiskAck
from dkv_actors.runtime.storage.errors import storage_error

SLOT_BYTES = 4096
_MAGIC = b"dkvmark5"
_HEADER = struct.Struct(f">8sQqqqq{CHECKSUM_BYTES}s")
_DIGEST_BYTES = 16
_ACK = struct.Struct(">qq")


class FileWatermarkStore:
    """A `WatermarkStore` backed by a file, which is created if necessary."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._sequence = 0
        self._writer = ThreadPoolExecutor(1, "watermark")  # Its thread starts on first use.
        self._background_write: Future[None] | None = None
        self.busy_since_us = 0
        try:
            self._directory_stat = os.stat(path.parent)
            self._open()
        except OSError as error:
            raise storage_error(path, error) from error

    def _open(self) -> None:
        is_new = not exists(self._path)
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if is_new:
            os.pwrite(self._file, bytes(2 * SLOT_BYTES), 0)
        sync_file(self._file)  # A killed process may have left an unsynced write.
        if is_new:
            sync_directory(self._path.parent)

    def read(self) -> Watermark | None:
        """Return the watermark from the newest intact slot, or None if neither is intact."""
        self._await_background_write()
        slots = [slot for slot in map(self._read_slot, (0, 1)) if slot is not None]
        if not slots:
            return None
        self._sequence, watermark = max(slots)
        return watermark

    def _read_slot(self, number: int) -> tuple[int, Watermark] | None:
        """Return a slot's sequence number and watermark, or None if the slot is invalid."""
        size = _HEADER.size + _DIGEST_BYTES
        raw = os.pread(self._file, SLOT_BYTES, number * SLOT_BYTES)
        header = raw[: _HEADER.size]
        digest = raw[_HEADER.size : size]
        if len(header) < _HEADER.size or _digest(header) != digest:
            return None
        magic, sequence, index, term, current_term, voted_for, checksum = _HEADER.unpack(header)
        if magic != _MAGIC:
            return None
        acknowledged = _decode_acks(header, raw[size:])
        return sequence, Watermark(index, term, checksum, current_term, voted_for, acknowledged)

    def write(self, watermark: Watermark) -> None:
        """Overwrite the older slot and sync it. Raises `FatalError` if the disk fails."""
        self._await_background_write()
        self._write_slot(watermark)

    def start_write(self, watermark: Watermark) -> None:
        """Like `write`, but on the store's own thread."""
        self._await_background_write()
        self._background_write = self._writer.submit(self._write_in_background, watermark)

    def is_writing(self) -> bool:
        """Return whether a background write is unfinished. Raises `FatalError` if it has failed."""
        if self._background_write is not None and self._background_write.done():
            self._await_background_write()
        return self._background_write is not None

    def _await_background_write(self) -> None:
        # A failed write is kept, because a later sync can succeed although the data is lost.
        if self._background_write is not None:
            self._background_write.result()
            self._background_write = None

    def _write_in_background(self, watermark: Watermark) -> None:
        self.busy_since_us = monotonic_us()
        try:
            self._write_slot(watermark)
        finally:
            self.busy_since_us = 0

    def _write_slot(self, watermark: Watermark) -> None:
        self._sequence += 1
        header = _HEADER.pack(
            _MAGIC,
            self._sequence,
            watermark.index,
            watermark.term,
            watermark.current_term,
            watermark.voted_for,
            watermark.checksum,
        )
        slot = header + _digest(header) + _encode_acks(header, watermark.acknowledged)
        try:
            if self._is_deleted():  # The log is still intact, so the file can be recreated.
                os.close(self._file)
                self._open()
            if os.pwrite(self._file, slot, self._sequence % 2 * SLOT_BYTES) < len(slot):
                raise OSError(ENOSPC, os.strerror(ENOSPC))
            sync_data(self._file)
        except OSError as error:
            raise storage_error(self._path, error) from error

    def _is_deleted(self) -> bool:
        """Return whether the file is gone from its directory. A moved directory does not count."""
        if is_same_file(self._file, self._path):
            return False
        directory = self._path.parent
        return exists(directory) and os.path.samestat(directory.stat(), self._directory_stat)

    def close(self) -> None:
        """Close the file, after waiting for any background write."""
        self._writer.shutdown()
        os.close(self._file)


def _encode_acks(header: bytes, acknowledged: tuple[DiskAck, ...]) -> bytes:
    packed = bytes((len(acknowledged),)) + b"".join([_ACK.pack(*ack) for ack in acknowledged])
    return packed + _digest(header + packed)


def _decode_acks(header: bytes, raw: bytes) -> tuple[DiskAck, ...]:
    """Decode the acknowledgements that follow a header, or return () if their digest is wrong.

    The header has its own digest, so this node's log can still be checked against it.
    """
    size = 1 + raw[0] * _ACK.size if raw else 0
    packed = raw[:size]
    if not packed or _digest(header + packed) != raw[size : size + _DIGEST_BYTES]:
        return ()
    return tuple(DiskAck(*fields) for fields in _ACK.iter_unpack(packed[1:]))


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES, person=b"dkv watermark").digest()
