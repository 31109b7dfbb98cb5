"""An in-memory implementation of the state machine's store (state.db).

The store holds key versions, a metadata row (`Meta`), and opaque records such as client sessions
and leases. Each `disk.step` is a point at which a test can inject a fault. `read_pages` raises an
error if a test has corrupted a database page, and `file.forget` rolls back the open transaction.
"""

import sqlite3
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from zlib import crc32

from msgspec.structs import astuple
from sortedcontainers import SortedList

from dkv._errors import ExitCode, FatalError
from dkv._limits import INT_MAX
from dkv._packing import new_packer
from dkv_actors.core.kv.store import Meta, RecordId, StoreSizes
from dkv_actors.core.kv.version import Version, version_bytes
from dkv_actors.core.limits import SPACE_AMPLIFICATION
from tests.support.stores.base import MemoryStoreBase
from tests.support.stores.corruption import CorruptItem
from tests.support.stores.disk import STATE, SimDisk, StateFile, UndoRecord
from tests.support.stores.fault_injector import DiskError

_META = CorruptItem(STATE, "meta")
_MAX_VERSIONS_PER_SCAN = 500

# Commits are asynchronous. A scheduler receives a function that finishes the commit, and calls it
# later. That call does nothing if the store has already waited for the commit.
CommitScheduler = Callable[[Callable[[], None]], None]


def run_immediately(finish_commit: Callable[[], None]) -> None:
    finish_commit()


_pack = new_packer()


def _compute_checksum(version: Version) -> int:
    return crc32(_pack(astuple(version)))


class MemoryStateStore(MemoryStoreBase):
    part = STATE  # Which database of the simulated disk this store uses.

    def __init__(
        self,
        disk: SimDisk,
        disk_id: int,
        file: StateFile | None = None,
        schedule_commit: CommitScheduler = run_immediately,
    ) -> None:
        super().__init__(disk)
        self.file = file or disk.state
        self._schedule_commit = schedule_commit
        self._commits_started = 0
        self._commits_finished = 0
        self._commit_error: DiskError | None = None
        # The ids of the versions that must exist, so that a scan notices a missing row.
        self._version_ids: SortedList[int] = SortedList()
        self.read_pages()
        if self.file.meta is None:
            self.file.meta = Meta(disk_id)
        if _META in disk.corrupt_items:
            raise self._corruption_error("the metadata row")

    # -- meta and records -----------------------------------------------------------------------
    def meta(self) -> Meta:
        assert self.file.meta is not None
        return self.file.meta

    def records(self) -> Iterable[tuple[RecordId, bytes]]:
        self.poll_commit(wait=True)
        self.read_pages()
        for record_id in self.file.records:
            if CorruptItem(STATE, "session", record_id) in self.disk.corrupt_items:
                raise self._corruption_error(f"session {record_id}")
        return sorted(self.file.records.items())

    # -- versions --------------------------------------------------------------------------------
    def add(self, version: Version) -> None:
        self.disk.step("state.add", lambda: self._add(version))

    def _add(self, version: Version) -> None:
        version_id = version.id
        assert version_id not in self.file.versions, version_id
        self.disk.available_bytes -= SPACE_AMPLIFICATION * version_bytes(version)
        self.disk.all_versions[version_id] = version
        self.file.versions[version_id] = (
            self.disk.all_versions[version_id],
            _compute_checksum(version),
        )
        self._version_ids.add(version_id)
        self._record_undo("version", version_id, None)

    def version(self, version_id: int) -> Version:
        self.read_pages()
        version, checksum = self.file.versions.get(version_id, (None, 0))
        if not version or _compute_checksum(version) != checksum:
            raise self._corruption_error(f"version {version_id}")
        return version

    def versions(self, ids: list[int], size: int | None) -> list[Version]:
        """Return the versions with these ids, until their sizes add up to `size` bytes."""
        if size is None:
            return list(map(self.version, ids))
        versions = []
        for version_id in ids:
            versions.append(self.version(version_id))
            size -= version_bytes(versions[-1])
            if size <= 0:
                break
        return versions

    # -- commits ---------------------------------------------------------------------------------
    def must_commit_early(self) -> bool:
        return False

    def has_space_to_commit(self) -> bool:
        return self.disk.available_bytes >= 0

    def commit(
        self, meta: Meta, updates: Iterable[tuple[RecordId, bytes]], deleted_ids: Iterable[RecordId]
    ) -> None:
        self.poll_commit(wait=True)
        if not self.has_space_to_commit():
            raise DiskError("database or disk is full", sqlite3.SQLITE_FULL)
        for record_id, packed in updates:
            self._write_record(record_id, packed)
        for record_id in deleted_ids:
            self._write_record(record_id, None)
        self._record_undo("meta", 0, self.file.meta)
        self.file.meta = meta
        self.disk.corrupt_items.discard(_META)
        self.file.begin_commit()
        self._commits_started += 1
        self._schedule_commit(partial(self._finish_commit, self._commits_started))

    def _finish_commit(self, sequence: int) -> None:
        """Finish the commit with this sequence number, unless it has already finished."""
        if sequence <= self._commits_finished:
            return
        self._commits_finished = sequence
        try:
            self.disk.step("state.commit", self.file.end_commit)
        except DiskError as error:
            self._commit_error = error
            self.file.lose_unsynced(None)

    def poll_commit(self, *, wait: bool = False) -> bool:
        if wait:
            self._finish_commit(self._commits_started)
        if self._commit_error is not None:
            raise self._commit_error
        return self._commits_finished == self._commits_started

    def _record_undo(self, kind: str, record_id: int | RecordId, old_value: object) -> None:
        self.file.undo.append(UndoRecord(kind, record_id, old_value))

    def _write_record(self, record_id: RecordId, packed: bytes | None) -> None:
        records = self.file.records
        self._record_undo("session", record_id, records.get(record_id))
        self.disk.corrupt_items.discard(CorruptItem(STATE, "session", record_id))
        if packed is None:
            records.pop(record_id, None)
        else:
            records[record_id] = packed

    def mark_diverged(self, meta: Meta) -> None:
        """Discard uncommitted changes, and record that this replica differs from the majority."""
        self.poll_commit(wait=True)
        self.file.forget()
        self.file.meta = meta

    # -- scans -------------------------------------------------------------------------------------
    def load(self, after: int) -> list[Version]:
        """Read the next versions after an id at startup, and remember that they must exist."""
        self.read_pages()
        all_ids = sorted(version_id for version_id in self.file.versions if version_id > after)
        ids = all_ids[:_MAX_VERSIONS_PER_SCAN]
        self._version_ids.update(ids)
        return [self.version(version_id) for version_id in ids]

    def scan(self, after: int, size: int = INT_MAX, through: int = INT_MAX) -> list[Version]:
        ids = self._version_ids.irange(after, through, inclusive=(False, True))
        count = self.disk.versions_per_scan or _MAX_VERSIONS_PER_SCAN
        versions = []
        for version_id in islice(ids, count):
            versions.append(self.version(version_id))
            size -= version_bytes(versions[-1])
            if size <= 0:
                break
        return versions

    # -- compaction --------------------------------------------------------------------------------
    def drop(self, ids: list[int]) -> tuple[int, int]:
        existing = [version_id for version_id in ids if version_id in self._version_ids]
        for version_id in existing:
            self.version(version_id)
            self.disk.step("state.drop", partial(self._delete, version_id))
        return len(ids), sum(existing)

    def _delete(self, version_id: int) -> None:
        self._version_ids.remove(version_id)
        self._record_undo("version", version_id, self.file.versions.pop(version_id))

    def sizes(self) -> StoreSizes:
        live_bytes = sum(
            len(v.key) + len(v.value or b"") for v, _checksum in self.file.versions.values()
        )
        return StoreSizes(total_bytes=live_bytes, used_bytes=live_bytes)

    def close(self) -> None:
        self._finish_commit(self._commits_started)
        self.file.forget()

    def _corruption_error(self, description: str) -> FatalError:
        message = f"{description} is corrupt, and the disk may be failing"
        return FatalError(ExitCode.STORAGE_FAULT, message)


class MemoryStores:
    """Opens the current state store, and the staged store that receives a snapshot."""

    def __init__(self, disk: SimDisk, schedule_commit: CommitScheduler = run_immediately) -> None:
        self._disk = disk
        self._schedule_commit = schedule_commit
        self._disk_id = 0

    def _open(self, file: StateFile) -> MemoryStateStore:
        return MemoryStateStore(self._disk, self._disk_id, file, self._schedule_commit)

    def state_store(self, disk_id: int) -> MemoryStateStore:
        self._disk_id = disk_id
        return self._open(self._disk.state)

    def staged(self) -> MemoryStateStore | None:
        file = self._disk.staged
        return self._open(file) if file else None

    def stage(self, _snapshot_id: int) -> MemoryStateStore:
        self._disk.staged = StateFile()
        return self._open(self._disk.staged)

    def adopt(self) -> None:
        """Replace the current store with the staged store."""
        self._disk.adopt()

    def discard(self) -> None:
        self._disk.staged = None

    def has_space_for(self, size: int) -> bool:
        disk = self._disk
        # An incoming snapshot has room of its own, which operators must also provide.
        return not disk.pressure and (disk.staged is not None or size <= disk.room_bytes)
