"""state.db: stores the state machine's data in SQLite.

There are three tables, and every row has a checksum:

    versions  One row per key version, which is inserted once and deleted by a compaction.
    records   Client sessions, leases and permissions.
    meta      One row with the format version and `Meta`: the applied index, revision and so on.

Anything that is not committed here can be replayed from the Raft log. So a commit happens only
about once a second, on a background thread (`state_writer`). Reads see all changes: those that are
not yet in the file come from memory, and the rest through a separate read-only connection.

If a page is corrupt or stale, SQLite may silently omit rows, or return wrong or deleted ones. It is
therefore asked which rows exist only once, by `load`, whose result the caller verifies. From then
on, a `RowIndex` in memory decides. Every statement names its rows, and must find exactly those.

Long operations process about `SLICE_BYTES` per call, so that they do not block the event loop.
"""

import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from itertools import repeat
from pathlib import Path
from zlib import crc32

from msgspec import DecodeError
from msgspec.msgpack import Decoder

from dkv._errors import REPLACE_MEMBER_ADVICE, ExitCode, FatalError
from dkv._limits import INT_MAX, VERSION_METADATA_BYTES
from dkv._packing import pack, unpack
from dkv_actors.core.counters import Histogram
from dkv_actors.core.kv.records import record_checksum
from dkv_actors.core.kv.store import SLICE_BYTES, Meta, RecordId, StoreSizes
from dkv_actors.core.kv.version import (
    VERSION_OVERHEAD_BYTES,
    Version,
    version_bytes,
)
from dkv_actors.core.limits import MAX_LOW_WATER_BYTES, SPACE_AMPLIFICATION
from dkv_actors.runtime.storage.errors import storage_error
from dkv_actors.runtime.storage.file_guard import FileGuard
from dkv_actors.runtime.storage.row_index import RowIndex
from dkv_actors.runtime.storage.sqlite import PAGE_BYTES, Database
from dkv_actors.runtime.storage.state_writer import (
    LOW_DISK_WAL_PAGES,
    StateWriter,
    Transaction,
    VersionChanges,
)

FORMAT = 6

_SCHEMA = """
CREATE TABLE versions (id INTEGER PRIMARY KEY, body BLOB NOT NULL, checksum INTEGER NOT NULL);
CREATE TABLE records (
    kind INTEGER NOT NULL, id INTEGER NOT NULL, state BLOB NOT NULL, checksum INTEGER NOT NULL,
    PRIMARY KEY (kind, id)
);
CREATE TABLE meta (
    id INTEGER PRIMARY KEY CHECK (id = 1), state BLOB NOT NULL, checksum INTEGER NOT NULL
)
"""
# CROSS JOIN makes the list of ids the outer loop, so the rows come in that order.
_SELECT_VERSIONS = "SELECT body, checksum FROM (VALUES {}) CROSS JOIN versions ON id = column1"
_SELECT_VERSIONS_AFTER = "SELECT id, body, checksum FROM versions WHERE id > ? ORDER BY id"
_ROWS_PER_SELECT = 100  # Each count is a separate statement, and sqlite3 caches 128 of them.

# SQLite clears the read-only connection's page cache after each commit. The cache is kept small,
# because clearing 64 MiB would take 5 ms.
_CACHE_KIB = 8 * 1024
_ROW_OVERHEAD_BYTES = VERSION_METADATA_BYTES - VERSION_OVERHEAD_BYTES  # Beyond `version_bytes`.
_METADATA_PAGES = 16  # Allowance per commit for the metadata row, records and interior pages.
# When a deletion leaves a page less than a third full, SQLite rebalances it with two siblings, and
# updates their parent.
_MIN_FILL_DIVISOR = 3
_PAGES_PER_DELETE = 4
# Freeing a page changes 5 bytes in the pointer map and 4 in the free list.
_FREED_BYTES_PER_DIRTY_PAGE = PAGE_BYTES // 9 * PAGE_BYTES
# The deletions of two commits must fit on any disk that is not low.
_MAX_PURGE_PAGES = MAX_LOW_WATER_BYTES // 4 // PAGE_BYTES

_decode_version = Decoder(Version).decode


def _pack_meta(meta: Meta) -> bytes:
    return pack((FORMAT, *meta))


class SqliteStateStore:
    """A `Store` backed by an SQLite file.

    That protocol documents the methods fully.

    Args:
        path: The file, which is created if necessary.
        disk_id: This node's disk id, which is stored in a new file.
        guard: Detects when another process deletes or replaces the directory's files.
        wake: Called on the writer thread when `poll_commit` has a new result.

    Raises:
        FatalError: The file cannot be opened, is corrupt, or has an unsupported format.
    """

    errors = sqlite3.Error

    def __init__(
        self,
        path: Path,
        disk_id: int,
        guard: FileGuard | None = None,
        wake: Callable[[], None] = lambda: None,
    ) -> None:
        self._db = Database(path, _CACHE_KIB, guard, shared=True)
        self._read = self._db.reader.execute
        self._new = VersionChanges()  # Changes since the last call to `commit`.
        self._in_flight = VersionChanges()  # Changes that the writer thread is committing.
        self._is_committing = False
        self._rows = RowIndex()  # Includes the effects of `_new` and `_in_flight`.
        try:
            self._writer = StateWriter(self._db, wake)
            if self._db.is_empty():
                self._writer.create(_SCHEMA, _pack_meta(Meta(disk_id)))
            self._meta = self._read_meta()
        except (FatalError, self.errors) as error:
            self._db.close(orderly=False)
            raise error if isinstance(error, FatalError) else self.to_fatal_error(error) from error
        # With this seed, a stale page from another data directory fails its checksums.
        self._checksum_seed = crc32(b"%d" % self._meta.disk_id)

    # -- meta and records ------------------------------------------------------------------------
    def meta(self) -> Meta:
        """Return the metadata of the latest commit, even while that commit is in flight."""
        return self._meta

    def _read_meta(self) -> Meta:
        packed, checksum = self._read("SELECT state, checksum FROM meta").fetchone() or (None, None)
        if not isinstance(packed, bytes) or crc32(packed) != checksum:
            raise self._corruption_error("the metadata row")
        state_format, *fields = unpack(packed, use_list=False)
        if state_format != FORMAT:
            raise FatalError(
                ExitCode.UPGRADE_REQUIRED,
                f"{self._db.path} has format {state_format}, but this version of dkv only "
                f"supports format {FORMAT}; install the version that wrote it",
            )
        return Meta(*fields)

    def records(self) -> Iterable[tuple[RecordId, bytes]]:
        """Return the id and encoded content of every record, waiting for a commit in flight."""
        self.poll_commit(wait=True)
        rows = self._read(
            "SELECT kind, id, state, checksum FROM records ORDER BY kind, id"
        ).fetchall()
        records = []
        for kind, number, packed, checksum in rows:
            record_id = RecordId(kind, number)
            is_valid = type(kind) is int and type(number) is int and type(packed) is bytes
            if not is_valid or record_checksum(record_id, packed) != checksum:
                raise self._corruption_error(f"record {number} of kind {kind}")
            records.append((record_id, packed))
        return records

    # -- versions --------------------------------------------------------------------------------
    def load(self, after: int) -> list[Version]:
        """Verify and index the next versions after opening the file, and return them."""
        if after < 0:
            self._rows = RowIndex()
        versions = []
        budget_bytes = SLICE_BYTES
        with closing(self._read(_SELECT_VERSIONS_AFTER, (after,))) as cursor:
            for version_id, body, checksum in cursor:
                version = self._decode(version_id, body, checksum)
                versions.append(version)
                size = version_bytes(version)
                self._rows.append(version_id, size)
                budget_bytes -= size + _ROW_OVERHEAD_BYTES
                if budget_bytes <= 0:
                    break
        return versions

    def add(self, version: Version) -> None:
        """Buffer a new version for the next commit."""
        size = version_bytes(version)
        self._rows.append(version.id, size)
        self._new.versions[version.id] = version
        self._new.added_bytes += size + _ROW_OVERHEAD_BYTES

    def version(self, version_id: int) -> Version:
        """Return the version with this id. Raises `FatalError` if it is missing or corrupt."""
        return self._new.versions.get(version_id) or self.versions([version_id], 1)[0]

    def versions(self, ids: list[int], size: int | None) -> list[Version]:
        """Return the versions with these ids, until their sizes add up to `size` bytes."""
        if size is None:
            return self._fetch(ids)
        for count, version_id in enumerate(ids, 1):
            row_size = self._rows.size(version_id)
            if not row_size:
                raise self._corruption_error(f"a reference to key version {version_id}")
            size -= row_size
            if size <= 0:
                return self._fetch(ids[:count])
        return self._fetch(ids)

    def scan(self, after: int, size: int = SLICE_BYTES, through: int = INT_MAX) -> list[Version]:
        """Return about `size` bytes of the versions with `after < id <= through`, in order."""
        return self._fetch(self._rows.select(after, through, size))

    def _fetch(self, ids: list[int]) -> list[Version]:
        """Return versions that are known to exist, from memory or from the file."""
        new = self._new.versions
        in_flight = self._in_flight.versions
        if new.keys().isdisjoint(ids) and in_flight.keys().isdisjoint(ids):
            return self._select(ids)
        written = [each for each in ids if each not in new and each not in in_flight]
        stored = iter(self._select(written))
        return [new.get(each) or in_flight.get(each) or next(stored) for each in ids]

    def _select(self, ids: list[int]) -> list[Version]:
        versions = []
        for start in range(0, len(ids), _ROWS_PER_SELECT):
            batch = ids[start : start + _ROWS_PER_SELECT]
            query = _SELECT_VERSIONS.format(",".join(["(?)"] * len(batch)))
            rows = self._read(query, batch).fetchall()
            if len(rows) != len(batch):
                raise self._corruption_error(f"a key version from {min(batch)} to {max(batch)}")
            versions += self._decode_batch(batch, *zip(*rows, strict=True))
        return versions

    def _decode_batch(
        self, ids: list[int], bodies: tuple[bytes, ...], checksums: tuple[int, ...]
    ) -> list[Version]:
        """Like `_decode` for each row, but without a Python call for each unless one is corrupt."""
        with suppress(TypeError, DecodeError):
            if tuple(map(crc32, bodies, repeat(self._checksum_seed))) == checksums:
                versions = list(map(_decode_version, bodies))
                if [version.id for version in versions] == ids:
                    return versions
        return list(map(self._decode, ids, bodies, checksums, strict=True))

    def _decode(self, version_id: int, body: object, checksum: object) -> Version:
        """Return a row's version, provided that the row is intact and is the one with this id."""
        # SQLite does not enforce column types, so a corrupt row can contain anything.
        if type(body) is bytes and crc32(body, self._checksum_seed) == checksum:
            try:
                version = _decode_version(body)
            except DecodeError as error:
                raise self._corruption_error(f"key version {version_id}") from error
            if version.id == version_id:
                return version
        raise self._corruption_error(f"key version {version_id}")

    def drop(self, ids: list[int]) -> tuple[int, int]:
        """Delete the versions with these ascending ids, or the first few if the disk is low.

        Returns:
            The number of ids that were processed, and the sum of the ids that were deleted.
        """
        sizes = {version_id: size for version_id in ids if (size := self._rows.size(version_id))}
        written = [version_id for version_id in sizes if version_id not in self._new.versions]
        pages = self._pages_to_delete(written, sum(map(sizes.__getitem__, written)))
        if len(ids) > 1 and pages > self._max_purge_pages():
            return self.drop(ids[: len(ids) // 2])
        self._new.deleted_ids += written
        self._new.purge_pages += pages
        self._rows.remove(list(sizes))
        for version_id in sizes.keys() - written:
            del self._new.versions[version_id]
        return len(ids), sum(sizes.keys())

    def _pages_to_delete(self, ids: list[int], freed_bytes: int) -> int:
        """Estimate the most pages that deleting these ascending rows writes to the WAL.

        Scattered rows dirty several pages each. Nearby rows dirty at most the pages between them.
        """
        if not ids:
            return 0
        min_page_bytes = PAGE_BYTES // _MIN_FILL_DIVISOR
        scattered_bytes = (len(ids) - 1) * _PAGES_PER_DELETE * min_page_bytes
        span_bytes = self._rows.total_size(ids[0], ids[-1], _ROW_OVERHEAD_BYTES, scattered_bytes)
        bookkeeping_pages = freed_bytes // _FREED_BYTES_PER_DIRTY_PAGE
        return _PAGES_PER_DELETE + span_bytes // min_page_bytes + bookkeeping_pages

    def _max_purge_pages(self) -> int:
        return LOW_DISK_WAL_PAGES if self._writer.is_disk_low() else _MAX_PURGE_PAGES

    # -- commits ---------------------------------------------------------------------------------
    def must_commit_early(self) -> bool:
        """Return whether the deletions dirty as many pages as one commit should add to the WAL."""
        return self._new.purge_pages >= self._max_purge_pages()

    def has_space_to_commit(self) -> bool:
        """Return whether the disk can hold the buffered changes, and the checkpoint after them."""
        return self._db.can_grow(self.pending_bytes)

    def commit(
        self, meta: Meta, changed: Iterable[tuple[RecordId, bytes]], deleted: Iterable[RecordId]
    ) -> None:
        """Wait for the previous commit, then pass all buffered changes to the writer thread.

        `changed` holds the id and content of each modified record, and `deleted` holds record ids.
        """
        self.poll_commit(wait=True)
        self._in_flight = self._new
        self._new = VersionChanges()
        self._meta = meta
        self._is_committing = True
        self._writer.submit(
            Transaction(self._in_flight, self._checksum_seed, _pack_meta(meta), changed, deleted)
        )

    def poll_commit(self, *, wait: bool = False) -> bool:
        """Return whether all commits have completed. Raises any error of the writer thread."""
        while (wait and self._is_committing) or not self._writer.results.empty():
            if error := self._writer.results.get():
                self._writer.results.put(error)  # Later calls must raise the same error.
                raise error
            self._in_flight = VersionChanges()
            self._is_committing = False
        return not self._is_committing

    def mark_diverged(self, meta: Meta) -> None:
        """Discard the buffered changes and durably store `meta`.

        The caller has recorded in `meta` that this replica's state differs from the other members'.
        """
        self.poll_commit(wait=True)
        self._new = VersionChanges()
        self.commit(meta, (), ())
        self.poll_commit(wait=True)

    # -- the file --------------------------------------------------------------------------------
    def _corruption_error(self, subject: str) -> FatalError:
        return FatalError(
            ExitCode.STORAGE_FAULT,
            f"{self._db.path}: {subject} is corrupt, and the disk may be failing. "
            f"{REPLACE_MEMBER_ADVICE}",
        )

    @property
    def pending_bytes(self) -> int:
        """How much the files may still grow. Pending data counts for both WAL and database."""
        writer = self._writer
        disk_bytes = SPACE_AMPLIFICATION * (self._new.added_bytes + self._in_flight.added_bytes)
        new_pages = disk_bytes // 2 // PAGE_BYTES  # In each of the two files.
        modified_pages = self._new.purge_pages + self._in_flight.purge_pages + _METADATA_PAGES
        return self._db.growth_bytes(
            pages=writer.pages + max(new_pages - writer.free_pages, 0),
            wal_pages=writer.dirty_pages + new_pages + modified_pages,
        )

    def to_fatal_error(self, error: Exception) -> FatalError:
        """Convert an SQLite error into the error with which the node exits."""
        assert isinstance(error, sqlite3.Error)
        return storage_error(self._db.path, error)

    def sizes(self) -> StoreSizes:
        """Return the total, used and free size of the database for the `status` response."""
        pages = self._writer.pages
        free = self._writer.free_pages
        return StoreSizes(
            total_bytes=self._db.bytes_on_disk(),
            used_bytes=(pages - free) * PAGE_BYTES,
            free_bytes=free * PAGE_BYTES,
        )

    @property
    def durations(self) -> Histogram:
        """How long commits took, in microseconds."""
        return self._writer.durations

    @property
    def busy_since_us(self) -> int:
        """The monotonic time at which the writer's current step began, or 0 when idle."""
        return self._writer.busy_since_us

    @property
    def path(self) -> Path:
        """The database file."""
        return self._db.path

    def close(self, *, orderly: bool = True) -> None:
        """Close the file, dropping buffered changes. If `orderly`, vacuum and checkpoint first."""
        stopped_cleanly = self._writer.stop()
        self._db.close(orderly=orderly and stopped_cleanly)
