"""state.db: stores the state machine's data in SQLite.

Most of the data consists of key versions. Each `put` or `delete` of a key adds one version, whose
id combines its revision and sub-revision.

There are three tables, and every row has a checksum:

    chunks    About one page of consecutive key versions per row (`chunks.py`). A chunk's id is a
              lower bound on the ids of its versions. Compaction removes superseded versions.
    records   Client sessions, leases and permissions (`dkv.kv.records`).
    meta      One row with the format version and `Meta`: the applied index, revision and so on.

Anything that is not committed here can be replayed from the Raft log. So a commit happens only
about once a second, on a background thread (`state_writer`). Reads see all changes: those that are
not yet in the file come from memory, and the rest through a separate read-only connection.

Keys are indexed in memory (`dkv.kv.key_index`). The id and checksum of every chunk are also kept in
memory, because SQLite may silently return wrong rows, or omit rows, if a page is corrupt or stale.

Long operations process about `SLICE_BYTES` per call, so that they do not block the event loop.
"""

import sqlite3
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from contextlib import closing
from operator import attrgetter
from pathlib import Path
from zlib import crc32

from dkv.counters import Histogram
from dkv.errors import REPLACE_MEMBER_ADVICE, ExitCode, FatalError
from dkv.kv.records import record_checksum
from dkv.kv.sorted_set import SortedSet
from dkv.kv.store import READ_AHEAD_VERSIONS, SLICE_BYTES, Meta, RecordId, StoreSizes
from dkv.kv.version import Version, unpack_newest_versions, unpack_versions, version_bytes
from dkv.limits import INT_MAX, SPACE_AMPLIFICATION, VERSION_METADATA_BYTES
from dkv.packing import pack, unpack
from dkv_actors.storage.chunks import (
    UNDERFULL_BYTES,
    chunk_bytes,
    chunk_checksum,
    is_large,
    rebalance_chunks,
)
from dkv_actors.storage.file_guard import FileGuard
from dkv_actors.storage.sqlite import PAGE_BYTES, Database, storage_error
from dkv_actors.storage.state_writer import (
    LOW_DISK_WAL_PAGES,
    Changes,
    StateWriter,
    Transaction,
    WrittenChunk,
)

FORMAT = 5

_SCHEMA = """
CREATE TABLE chunks (id INTEGER PRIMARY KEY, body BLOB NOT NULL, checksum INTEGER NOT NULL);
CREATE TABLE records (
    kind INTEGER NOT NULL, id INTEGER NOT NULL, state BLOB NOT NULL, checksum INTEGER NOT NULL,
    PRIMARY KEY (kind, id)
);
CREATE TABLE meta (
    id INTEGER PRIMARY KEY CHECK (id = 1), state BLOB NOT NULL, checksum INTEGER NOT NULL
)
"""
_SELECT_CHUNK = "SELECT body FROM chunks WHERE id = ?"
# SQLite knows the length of a body without reading it, so skipping large chunks is cheap.
_SELECT_SMALL_CHUNKS = "SELECT id, body FROM chunks WHERE id IN ({}) AND length(body) <= 16384"
_SELECT_CHUNKS_AFTER = "SELECT id, body, checksum FROM chunks WHERE id > ? ORDER BY id"

# SQLite clears the read-only connection's page cache after each commit. The cache is kept small,
# because clearing 64 MiB would take 5 ms.
_CACHE_KIB = 8 * 1024
_METADATA_PAGES = 16  # Allowance per commit for the metadata row, records and interior pages.
_CHECKSUM_BITS = 32
_CHECKSUM_MASK = (1 << _CHECKSUM_BITS) - 1

# A chunk's id and checksum, packed into one integer to save memory. References sort by id, and 0
# means no chunk. The checksum of a modified chunk is meaningless until the chunk has been written.
_ChunkRef = int


def _chunk_ref(chunk_id: int, checksum: int) -> _ChunkRef:
    return chunk_id << _CHECKSUM_BITS | checksum


def _chunk_id(chunk: _ChunkRef) -> int:
    return chunk >> _CHECKSUM_BITS


def _pack_meta(meta: Meta) -> bytes:
    return pack((FORMAT, *meta))


class SqliteStateStore:
    """A `dkv.kv.store.Store` backed by an SQLite file. That protocol documents the methods fully.

    Args:
        path: The file, which is created if necessary.
        disk_id: The id of the data directory, which is stored in a new file.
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
        self._new = Changes({}, {})  # Changes since the last call to `commit`.
        self._in_flight = Changes({}, {})  # Changes that the writer thread is committing.
        self._new_bytes = 0
        self._in_flight_bytes = 0
        self._is_committing = False
        self._chunks = SortedSet(0)  # A `_ChunkRef` for each chunk.
        self._merge_candidates: set[int] = set()  # The ids of chunks that may be underfull.
        self._last_read: list[Version] = []  # The most recently read chunk.
        try:
            self._writer = StateWriter(self._db, wake)
            if self._db.is_empty():
                self._writer.create(_SCHEMA, _pack_meta(Meta(disk_id)))
            self._meta = self._read_meta()
        except (FatalError, self.errors) as error:
            self._db.close(orderly=False)
            raise error if isinstance(error, FatalError) else self.to_fatal_error(error) from error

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
        """Verify and index the next chunks after opening the file, and return their versions."""
        result: list[Version] = []
        budget_bytes = SLICE_BYTES
        with closing(self._read(_SELECT_CHUNKS_AFTER, (after,))) as cursor:
            for chunk_id, body, checksum in cursor:
                # SQLite does not enforce column types, so a corrupt row can contain anything.
                is_valid = type(chunk_id) is int and type(body) is bytes
                if not is_valid or chunk_checksum(chunk_id, body) != checksum:
                    raise self._corruption_error(
                        f"the block of key history that starts at version {chunk_id}"
                    )
                self._chunks.add(_chunk_ref(chunk_id, checksum))
                if len(body) < UNDERFULL_BYTES:
                    self._merge_candidates.add(chunk_id)
                versions = unpack_versions(body)
                result += versions
                # Decoding takes time for each version. A short body can hold many versions, because
                # a field that is equal in all of them is stored only once.
                budget_bytes -= max(len(body), len(versions) * VERSION_METADATA_BYTES)
                if budget_bytes <= 0:
                    break
        return result

    def add(self, version: Version) -> None:
        """Buffer a new version for the next commit."""
        self._new.versions[version.id] = version
        self._new_bytes += VERSION_METADATA_BYTES + len(version.key) + len(version.value or b"")

    def version(self, version_id: int) -> Version:
        """Return the version with this id. Raises `FatalError` if it is missing or corrupt."""
        new = self._new.versions
        in_flight = self._in_flight.versions
        return new.get(version_id) or in_flight.get(version_id) or self._read_version(version_id)

    def _read_version(self, version_id: int) -> Version:
        """Read a version from its chunk, caching the chunk because nearby reads often follow."""
        versions = self._last_read
        if not versions or not versions[0].id <= version_id <= versions[-1].id:
            versions = self._read_chunk(self._find_chunk(version_id))
            self._last_read = versions
        index = bisect_left(versions, version_id, key=attrgetter("id"))
        if index < len(versions) and versions[index].id == version_id:
            return versions[index]
        raise self._corruption_error(
            f"the block of key history that should contain version {version_id}"
        )

    def read_ahead(self, ids: list[int], first_key: bytes, last_key: bytes) -> list[Version]:
        """Read the small, unmodified chunks that hold these versions, with a single query."""
        new = self._new
        in_flight = self._in_flight
        chunk_by_id = {}
        for version_id in ids:
            if version_id not in new.versions and version_id not in in_flight.versions:
                chunk = self._find_chunk(version_id)
                chunk_id = _chunk_id(chunk)
                if chunk_id not in new.chunks and chunk_id not in in_flight.chunks:
                    chunk_by_id[chunk_id] = chunk
        query = _SELECT_SMALL_CHUNKS.format(",".join("?" * len(chunk_by_id)))
        versions: list[Version] = []
        with closing(self._read(query, tuple(chunk_by_id))) as cursor:
            for chunk_id, body in cursor:
                # A corrupt file may return a row that was not asked for, which fails this check.
                verified_body = self._verify(chunk_by_id.get(chunk_id, 0), body)
                versions += unpack_newest_versions(verified_body, first_key, last_key)
                if len(versions) >= READ_AHEAD_VERSIONS:
                    break
        return versions

    def _find_chunk(self, version_id: int) -> _ChunkRef:
        """Return the only chunk that can contain this version, or 0."""
        return self._chunks.floor(_chunk_ref(version_id, _CHECKSUM_MASK)) or 0

    def _chunk_before(self, chunk: _ChunkRef) -> _ChunkRef:
        return self._chunks.floor(chunk - 1) or 0

    def _chunk_after(self, chunk: _ChunkRef) -> _ChunkRef:
        return next(self._chunks.iter_from(chunk + 1), 0)

    def _read_chunk(self, chunk: _ChunkRef) -> list[Version]:
        """Return the versions in a chunk, taking uncommitted changes into account."""
        chunk_id = _chunk_id(chunk)
        for changes in (self._new, self._in_flight):
            if chunk_id in changes.chunks:
                return changes.chunks[chunk_id]
        if not chunk:
            return []
        (body,) = self._read(_SELECT_CHUNK, (chunk_id,)).fetchone() or (None,)
        return unpack_versions(self._verify(chunk, body))

    def _verify(self, chunk: _ChunkRef, body: object) -> bytes:
        """Return a body that was read from the file, provided that it has the chunk's checksum."""
        chunk_id = _chunk_id(chunk)
        checksum = chunk & _CHECKSUM_MASK
        if type(body) is not bytes or chunk_checksum(chunk_id, body) != checksum:
            raise self._corruption_error(
                f"the block of key history that starts at version {chunk_id}"
            )
        return body

    def scan(self, after: int, size: int = SLICE_BYTES, through: int = INT_MAX) -> list[Version]:
        """Return about `size` bytes of the versions with `after < id <= through`, in order."""
        result: list[Version] = []
        for versions in self._iter_batches(after, through):
            for version in versions:
                if version.id > through:
                    return result
                if version.id > after:
                    result.append(version)
                    size -= version_bytes(version)
                    if size <= 0:
                        return result
        return result

    def _iter_batches(self, after: int, through: int) -> Iterable[Iterable[Version]]:
        """Yield batches of versions that cover at least this range of ids, in order."""
        for chunk in self._chunks.iter_from(self._find_chunk(after)):
            if _chunk_id(chunk) > through:
                return
            yield self._read_chunk(chunk)
        yield self._in_flight.versions.values()
        yield self._new.versions.values()

    def drop(self, ids: list[int]) -> tuple[int, int]:
        """Delete those of the ascending `ids` that share a chunk with the first one.

        The chunk keeps its id even if its first version is deleted, because lookups rely on it.

        Returns:
            The number of ids that were processed, and the sum of the ids that were deleted.
        """
        if ids[0] in self._in_flight.versions and not self.poll_commit():
            return 0, 0  # The caller must retry once the version has been written to a chunk.
        new = self._new.versions
        if ids[0] in new:  # The ids ascend, so none of these versions has been written yet.
            return len(ids), sum([version_id for version_id in ids if new.pop(version_id, None)])
        chunk = self._find_chunk(ids[0])
        versions = self._read_chunk(chunk)
        count = max(bisect_right(ids, versions[-1].id) if versions else 0, 1)
        ids_to_delete = set(ids[:count])
        survivors = [version for version in versions if version.id not in ids_to_delete]
        if len(survivors) < len(versions):
            self._last_read = []
            chunk_id = _chunk_id(chunk)
            if survivors:
                self._new.chunks[chunk_id] = survivors
                self._merge_candidates.add(chunk_id)
            else:
                self._remove_chunk(chunk)
            # A large version has a chunk to itself, which has kept its two neighbours apart.
            if is_large(versions):  # The neighbours may be underfull, and can now be merged.
                neighbours = self._chunk_before(chunk), self._chunk_after(chunk)
                self._merge_candidates.update(_chunk_id(other) for other in neighbours if other)
        return count, sum([version.id for version in versions if version.id in ids_to_delete])

    def _remove_chunk(self, chunk: _ChunkRef) -> None:
        self._chunks.remove(chunk)
        self._merge_candidates.discard(_chunk_id(chunk))
        self._new.chunks[_chunk_id(chunk)] = []

    # -- merging underfull chunks ----------------------------------------------------------------
    @property
    def needs_merge(self) -> bool:
        """Whether `merge` has work to do."""
        return bool(self._merge_candidates)

    def merge(self) -> None:
        """Rebalance some runs of adjacent chunks that are underfull or must be rewritten anyway."""
        budget_bytes = SLICE_BYTES
        while self._merge_candidates and budget_bytes > 0:
            run, read_bytes = self._next_run(budget_bytes)
            budget_bytes -= read_bytes
            if len(run) < 2:
                continue
            has_changed = any(_chunk_id(chunk) in self._new.chunks for chunk in run)
            if has_changed or min(map(chunk_bytes, run.values())) < UNDERFULL_BYTES:
                groups = rebalance_chunks(
                    [version for chunk in sorted(run) for version in run[chunk]]
                )
                for chunk in run:
                    self._remove_chunk(chunk)
                for group in groups:
                    self._chunks.add(_chunk_ref(group[0].id, checksum=0))
                    self._new.chunks[group[0].id] = group

    def _next_run(self, budget_bytes: int) -> tuple[dict[_ChunkRef, list[Version]], int]:
        """Collect a run of adjacent merge candidates, up to about `budget_bytes`.

        Other neighbours are included while the run as a whole is underfull. A large version ends
        the run.

        Returns:
            The versions of each chunk in the run, and the number of bytes that were read.
        """
        run: dict[_ChunkRef, list[Version]] = {}
        size = 0
        read_bytes = 0
        start = self._find_chunk(self._merge_candidates.pop())
        directions = (start, self._chunk_after), (self._chunk_before(start), self._chunk_before)
        for chunk, advance in directions:
            while chunk and (
                size < UNDERFULL_BYTES
                or (size < budget_bytes and _chunk_id(chunk) in self._merge_candidates)
            ):
                self._merge_candidates.discard(_chunk_id(chunk))
                versions = self._read_chunk(chunk)
                chunk_size = chunk_bytes(versions)
                read_bytes += max(chunk_size, UNDERFULL_BYTES)
                if is_large(versions):
                    break
                run[chunk] = versions
                size += chunk_size
                chunk = advance(chunk)
            if not run:
                break
        return run, read_bytes

    # -- commits ---------------------------------------------------------------------------------
    def must_commit_early(self) -> bool:
        """Return whether the modified chunks are as many as a low disk's WAL should take."""
        return len(self._new.chunks) >= LOW_DISK_WAL_PAGES and self._writer.is_disk_low()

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
        self._new = Changes({}, {})
        self._in_flight_bytes = self._new_bytes
        self._new_bytes = 0
        self._meta = meta
        self._is_committing = True
        self._writer.submit(Transaction(self._in_flight, _pack_meta(meta), changed, deleted))

    def poll_commit(self, *, wait: bool = False) -> bool:
        """Return whether all commits have completed. Raises any error of the writer thread."""
        while (wait and self._is_committing) or not self._writer.results.empty():
            result = self._writer.results.get()
            if isinstance(result, BaseException):
                self._writer.results.put(result)  # Later calls must raise the same error.
                raise result
            self._finish_commit(result)
        return not self._is_committing

    def _finish_commit(self, written_chunks: list[WrittenChunk]) -> None:
        """Index the chunks that a commit has written, and release their copies in memory."""
        for chunk in written_chunks:
            if chunk.id in self._new.chunks:
                continue  # The chunk was modified again during the commit.
            if chunk.id in self._in_flight.chunks:
                self._chunks.remove(self._find_chunk(chunk.id))
            elif chunk.is_underfull:
                self._merge_candidates.add(chunk.id)
            self._chunks.add(_chunk_ref(chunk.id, chunk.checksum))
        self._in_flight = Changes({}, {})
        self._in_flight_bytes = 0
        self._is_committing = False

    def mark_diverged(self, meta: Meta) -> None:
        """Discard the buffered changes and durably store `meta`.

        The caller has recorded in `meta` that this replica's state differs from the other members'.
        """
        self.poll_commit(wait=True)
        self._new = Changes({}, {})
        self._new_bytes = 0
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
        disk_bytes = SPACE_AMPLIFICATION * (self._new_bytes + self._in_flight_bytes)
        new_pages = disk_bytes // 2 // PAGE_BYTES  # In each of the two files.
        modified_pages = len(self._new.chunks) + len(self._in_flight.chunks) + _METADATA_PAGES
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
