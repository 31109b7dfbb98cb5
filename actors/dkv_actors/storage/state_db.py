"""state.db: stores the versions of every key, the sessions and the metadata in SQLite.

The Raft log can replay everything that is not committed here. So a commit is made only about once a
second, and another thread writes it (`actors/dkv_actors/storage/state_writer.py`, which also describes the
tables). Reads see everything: what is not in the file yet comes from memory, the rest through a
connection of its own.

Keys, their order and their newest versions are in memory (`dkv/kv/key_index.py`). So are the id and
checksum of each chunk, because SQLite returns damaged rows as if they were good. If a page is
damaged or is an older copy, SQLite may also leave out rows without an error.
"""

import sqlite3
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from contextlib import closing
from operator import attrgetter
from pathlib import Path
from zlib import crc32

from dkv.counters import Histogram
from dkv.errors import ExitCode, FatalError
from dkv.kv.records import record_checksum
from dkv.kv.sorted_set import SortedSet
from dkv.kv.store import SLICE_BYTES, Meta
from dkv.kv.version import Version, unpack_versions, version_bytes
from dkv.limits import INT_MAX
from dkv.packing import unpack
from dkv_actors.storage.chunks import (
    UNDERFULL_BYTES,
    chunk_bytes,
    chunk_checksum,
    is_large,
    rebalance_chunks,
)
from dkv_actors.storage.file_guard import FileGuard
from dkv_actors.storage.sqlite import PAGE_BYTES, Database, storage_error
from dkv_actors.storage.state_writer import FORMAT, Changes, StateWriter, Transaction, Written

_CACHE_KIB = 8 * 1024  # a commit empties the reader's cache, which takes 5 ms with 64 MiB
_KEY_BYTES = 100  # about what a version has beside its value
_CHECKSUM_BITS = 32
_CHECKSUM_MAX = (1 << _CHECKSUM_BITS) - 1

_CHUNK = "SELECT body FROM chunks WHERE id = ?"
_CHUNKS = "SELECT id, body, chk FROM chunks WHERE id > ? ORDER BY id"


class SqliteStateStore:
    """A `Store` (see dkv/kv/store.py) in an SQLite file. `wake` is called by the writing thread
    when `settle` has something new to say."""

    errors = sqlite3.Error

    def __init__(
        self,
        path: Path,
        disk: int,
        guard: FileGuard | None = None,
        wake: Callable[[], None] = lambda: None,
    ) -> None:
        self._db = Database(path, _CACHE_KIB, guard, shared=True)
        self._read = self._db.reader.execute
        # the latter: to the writer
        self._new = Changes({}, {})
        self._given = Changes({}, {})
        self._new_bytes = self._given_bytes = 0  # of the values in them
        self._is_committing = False  # a commit goes on
        # Id and checksum of each chunk, as one integer. The checksum of a changed chunk has no
        # meaning until the chunk is in the file again.
        self._chunks = SortedSet(0)
        self._thinned: set[int] = set()  # ids of the chunks that `merge` has to look at
        self._last_read: list[Version] = []  # the versions of one chunk
        try:
            self._writer = StateWriter(self._db, wake)
            if self._db.is_empty():
                self._writer.create(disk)
            self._meta = self._read_meta()
        except (FatalError, self.errors) as error:
            self._db.close(orderly=False)
            raise error if isinstance(error, FatalError) else self.fault(error) from error

    # -- meta and sessions -----------------------------------------------------------------------
    def meta(self) -> Meta:
        return self._meta

    def _read_meta(self) -> Meta:
        found = self._read("SELECT state, chk FROM meta").fetchone()
        if found is None or not isinstance(found[0], bytes) or crc32(found[0]) != found[1]:
            raise self._damaged("its meta row")
        state_format, *fields = unpack(found[0], use_list=False)
        if state_format != FORMAT:
            raise FatalError(
                ExitCode.NEWER_NEEDED,
                f"{self._db.path} has format {state_format}, but this version of dkv reads only "
                f"format {FORMAT}: use the version that made it",
            )
        return Meta(*fields)

    def records(self) -> Iterable[tuple[int, bytes]]:
        self.poll_commit(wait=True)
        found = self._read("SELECT id, state, chk FROM sessions ORDER BY id").fetchall()
        for number, state, checksum in found:
            is_valid = isinstance(number, int) and isinstance(state, bytes)
            if not is_valid or record_checksum(number, state) != checksum:
                raise self._damaged(f"session {number}")
        return [(number, state) for number, state, _checksum in found]

    # -- versions --------------------------------------------------------------------------------
    def load(self, after: int) -> list[Version]:
        """See `Store`. Column types are checked, because SQLite does not enforce them: in a damaged
        row a number may be a text, or NULL."""
        found: list[Version] = []
        size = SLICE_BYTES
        with closing(self._read(_CHUNKS, (after,))) as cursor:
            for first, body, checksum in cursor:
                is_valid = type(first) is int and type(body) is bytes
                if not is_valid or chunk_checksum(first, body) != checksum:
                    raise self._damaged(f"the chunk at version {first}")
                self._chunks.add(first << _CHECKSUM_BITS | checksum)
                if len(body) < UNDERFULL_BYTES:
                    self._thinned.add(first)
                links = unpack_versions(body)
                found += links
                size -= max(len(body), len(links) * _KEY_BYTES)  # a chunk keeps equal fields once
                if size <= 0:
                    break
        return found

    def add(self, version: Version) -> None:
        self._new.versions[version.id] = version
        self._new_bytes += len(version.value or b"")

    def version(self, version_id: int) -> Version:
        new = self._new.versions
        given = self._given.versions
        return new.get(version_id) or given.get(version_id) or self._find(version_id)

    def _find(self, version_id: int) -> Version:
        """Read a version from its chunk. The last chunk is kept in memory, because neighbours are
        often read next."""
        versions = self._last_read
        if not versions or not versions[0].id <= version_id <= versions[-1].id:
            versions = self._last_read = self._content(self._chunk_of(version_id))
        place = bisect_left(versions, version_id, key=attrgetter("id"))
        if place < len(versions) and versions[place].id == version_id:
            return versions[place]
        raise self._damaged(f"version {version_id} is missing, so its chunk")

    def _chunk_of(self, version_id: int) -> int:
        """The only chunk that can hold this version; 0 if there is none."""
        return self._chunks.floor(version_id << _CHECKSUM_BITS | _CHECKSUM_MAX) or 0

    def _chunk_before(self, chunk: int) -> int:
        """The chunk before this one; 0 if there is none."""
        return self._chunks.floor(chunk - 1) or 0

    def _chunk_after(self, chunk: int) -> int:
        """The next chunk; 0 if there is none."""
        return next(self._chunks.iter_from(chunk + 1), 0)

    def _content(self, chunk: int) -> list[Version]:
        """The versions of a chunk. Some may have been deleted since it was written."""
        first = chunk >> _CHECKSUM_BITS
        checksum = chunk & _CHECKSUM_MAX
        for changes in (self._new, self._given):
            if first in changes.chunks:
                return changes.chunks[first]
        if not chunk:
            return []
        found = self._read(_CHUNK, (first,)).fetchone()
        if (
            found is None
            or type(found[0]) is not bytes
            or chunk_checksum(first, found[0]) != checksum
        ):
            raise self._damaged(f"the chunk at version {first}")
        return unpack_versions(found[0])

    def scan(self, after: int, size: int = SLICE_BYTES, through: int = INT_MAX) -> list[Version]:
        found: list[Version] = []
        for versions in self._contents(after, through):
            for version in versions:
                if after < version.id <= through:
                    found.append(version)
                    size -= version_bytes(version)
                    if size <= 0:
                        return found
        return found

    def _contents(self, after: int, through: int) -> Iterable[Iterable[Version]]:
        """The versions between two ids, and some more: first chunks, then those in memory."""
        for chunk in self._chunks.iter_from(self._chunk_of(after)):
            if chunk >> _CHECKSUM_BITS > through:
                return
            yield self._content(chunk)
        yield self._given.versions.values()
        yield self._new.versions.values()

    def drop(self, ids: list[int]) -> tuple[int, int]:
        """See `Store`. What is left of a chunk keeps its id, even if the first version is deleted,
        because searches rely on it."""
        if ids[0] in self._given.versions and not self.poll_commit():
            return 0, 0  # until it is in a chunk
        new = self._new.versions
        if ids[0] in new:  # then the others are not written yet either
            return len(ids), sum([version_id for version_id in ids if new.pop(version_id, None)])
        chunk = self._chunk_of(ids[0])
        versions = self._content(chunk)
        count = max(bisect_right(ids, versions[-1].id) if versions else 0, 1)
        doomed = set(ids[:count])
        left = [version for version in versions if version.id not in doomed]
        if len(left) < len(versions):
            self._last_read = []
            first = chunk >> _CHECKSUM_BITS
            if left:
                self._new.chunks[first] = left
                self._thinned.add(first)
            else:
                self._remove(chunk)
            if is_large(versions):  # its neighbours may be thin
                beside = self._chunk_before(chunk), self._chunk_after(chunk)
                self._thinned.update(other >> _CHECKSUM_BITS for other in beside if other)
        return count, sum([version.id for version in versions if version.id in doomed])

    def _remove(self, chunk: int) -> None:
        self._chunks.remove(chunk)
        self._thinned.discard(chunk >> _CHECKSUM_BITS)
        self._new.chunks[chunk >> _CHECKSUM_BITS] = []

    # -- thin chunks -----------------------------------------------------------------------------
    @property
    def needs_merge(self) -> bool:
        return bool(self._thinned)

    def merge(self) -> None:
        """See `Store`. Consecutive chunks are divided anew if one is thin, or if they have to be
        written anyway."""
        room = SLICE_BYTES
        while self._thinned and room > 0:
            run, read_bytes = self._next_run(room)
            room -= read_bytes
            if len(run) < 2:
                continue
            has_changed = any(chunk >> _CHECKSUM_BITS in self._new.chunks for chunk in run)
            if has_changed or min(map(chunk_bytes, run.values())) < UNDERFULL_BYTES:
                groups = rebalance_chunks(
                    [version for chunk in sorted(run) for version in run[chunk]]
                )
                for chunk in run:
                    self._remove(chunk)
                for group in groups:
                    self._chunks.add(group[0].id << _CHECKSUM_BITS)
                    self._new.chunks[group[0].id] = group

    def _next_run(self, room: int) -> tuple[dict[int, list[Version]], int]:
        """Return consecutive chunks with their versions, and how many bytes were read for that.

        These are a thinned chunk and the thinned ones around it, about `room` bytes of them. While
        all together are thin, other neighbours are added. Large versions are left out."""
        run: dict[int, list[Version]] = {}
        size = read_bytes = 0
        start = self._chunk_of(self._thinned.pop())
        sides = (start, self._chunk_after), (self._chunk_before(start), self._chunk_before)
        for chunk, beyond in sides:
            while chunk and (
                size < UNDERFULL_BYTES or (size < room and chunk >> _CHECKSUM_BITS in self._thinned)
            ):
                self._thinned.discard(chunk >> _CHECKSUM_BITS)
                versions = self._content(chunk)
                more = chunk_bytes(versions)
                read_bytes += max(more, UNDERFULL_BYTES)
                if is_large(versions):
                    break
                run[chunk] = versions
                size += more
                chunk = beyond(chunk)
            if not run:
                break
        return run, read_bytes

    # -- commits ---------------------------------------------------------------------------------
    def commit(
        self, meta: Meta, changed: Iterable[tuple[int, bytes]], ended: Iterable[int]
    ) -> None:
        self.poll_commit(wait=True)
        self._given = self._new
        self._new = Changes({}, {})
        self._given_bytes = self._new_bytes
        self._new_bytes = 0
        self._meta = meta
        self._is_committing = True
        self._writer.begin(Transaction(self._given, meta, changed, ended))

    def poll_commit(self, *, wait: bool = False) -> bool:
        while (wait and self._is_committing) or not self._writer.ended.empty():
            ended = self._writer.ended.get()
            if isinstance(ended, BaseException):
                self._writer.ended.put(ended)  # it stays the answer
                raise ended
            self._note(ended)
        return not self._is_committing

    def _note(self, written: Written) -> None:
        """A commit has ended: from now on, the file has these chunks."""
        for first, checksum, is_thin in written:
            if first in self._new.chunks:
                continue  # it has changed again
            if first in self._given.chunks:
                self._chunks.remove(self._chunk_of(first))
            elif is_thin:
                self._thinned.add(first)
            self._chunks.add(first << _CHECKSUM_BITS | checksum)
        self._given = Changes({}, {})
        self._given_bytes = 0
        self._is_committing = False

    def mark_diverged(self, meta: Meta) -> None:
        self.poll_commit(wait=True)
        self._new = Changes({}, {})
        self._new_bytes = 0
        self.commit(meta, (), ())
        self.poll_commit(wait=True)

    # -- the file --------------------------------------------------------------------------------
    def _damaged(self, what: str) -> FatalError:
        return FatalError(
            ExitCode.STORAGE_FAULT,
            f"{self._db.path}: {what} is damaged; this disk must not be trusted any more. "
            "Keep its data directory for inspection",
        )

    @property
    def pending_bytes(self) -> int:
        """By how many bytes WAL and file may grow: what is not in the file yet goes into both."""
        count = len(self._new.versions) + len(self._given.versions)
        waiting = self._new_bytes + self._given_bytes + count * _KEY_BYTES
        return 2 * (waiting + self._writer.dirty_pages * PAGE_BYTES)

    def fault(self, error: Exception) -> FatalError:
        assert isinstance(error, sqlite3.Error)
        return storage_error(self._db.path, error)

    def sizes(self) -> dict[str, int]:
        pages = self._writer.pages
        free = self._writer.free_pages
        return {
            "state_bytes": self._db.bytes_on_disk(),
            "live_bytes": (pages - free) * PAGE_BYTES,
            "free_bytes": free * PAGE_BYTES,
        }

    @property
    def durations(self) -> Histogram:
        """How long commits took, in microseconds."""
        return self._writer.durations

    @property
    def busy_since_us(self) -> int:
        """When the writing thread's current step began (monotonic); 0 while it is idle."""
        return self._writer.busy_since_us

    @property
    def path(self) -> Path:
        return self._db.path

    def close(self, *, orderly: bool = True) -> None:
        has_written_all = self._writer.stop()
        self._db.close(orderly=orderly and has_written_all)
