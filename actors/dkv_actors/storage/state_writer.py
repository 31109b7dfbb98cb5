"""Writes state.db, in a thread of its own: commits, checkpoints, and giving free space back.

So the state machine goes on while the disk works. The thread owns the connection that writes: it is
the only one that commits or runs checkpoints. (Two that do so can corrupt a WAL file, with SQLite
before 3.51.3.) An error ends the thread. `ended` passes it on, and it ends the node.

    chunks    Each row holds consecutive versions, packed, about a page of them (`chunks.py`).
              Superseded versions are removed from it when history is compacted.
"""

import time
from collections.abc import Callable, Iterable
from queue import Empty, SimpleQueue
from threading import Thread
from typing import NamedTuple
from zlib import crc32

from dkv.counters import Histogram
from dkv.kv.records import record_checksum
from dkv.kv.store import Meta
from dkv.kv.version import Version, pack_versions
from dkv.packing import pack
from dkv_actors.storage.chunks import (
    UNDERFULL_BYTES,
    chunk_bytes,
    chunk_checksum,
    split_into_chunks,
)
from dkv_actors.storage.sqlite import PAGE_BYTES, VACUUM_PAGES, Database

FORMAT = 5
STATE_CHECKPOINT_PAGES = 1_000  # of state.db; a short one disturbs the log's syncs less
_FREE_SHARE = 4  # up to one page in four may stay free, for later writes
_INSERT_CHUNKS = 32  # per statement
_DELETE_ROWS = 32  # per step; the thread waits for the interpreter's lock after each row
_IDLE_S = 0.5  # without a commit, before each step; a single lease causes a commit per second

_SCHEMA = """
CREATE TABLE chunks (id INTEGER PRIMARY KEY, body BLOB NOT NULL, chk INTEGER NOT NULL);
CREATE TABLE sessions (id INTEGER PRIMARY KEY, state BLOB NOT NULL, chk INTEGER NOT NULL);
CREATE TABLE meta (id INTEGER PRIMARY KEY CHECK (id = 1), state BLOB NOT NULL, chk INTEGER NOT NULL)
"""

# Chunks that a commit has written: id, checksum, and whether the chunk is thin.
Written = list[tuple[int, int, bool]]


class Changes(NamedTuple):
    """New versions by row id, and by chunk id the content of chunks that have changed. An empty
    chunk is deleted."""

    versions: dict[int, Version]
    chunks: dict[int, list[Version]]


class Transaction(NamedTuple):
    """The content of one transaction."""

    changes: Changes
    meta: Meta
    changed: Iterable[tuple[int, bytes]] = ()  # sessions: id and packed state
    ended: Iterable[int] = ()


class StateWriter:
    """The thread, which begins with the first commit. It calls `wake` when a commit has ended, and
    after an error."""

    def __init__(self, db: Database, wake: Callable[[], None]) -> None:
        self._db = db
        self._wake = wake
        self._commits: SimpleQueue[Transaction | None] = SimpleQueue()
        self.ended: SimpleQueue[Written | BaseException] = SimpleQueue()
        self.durations = Histogram()
        self.dirty_pages = db.wal_pages()  # in the WAL, and not yet in the file
        self._thread: Thread | None = None
        self._has_failed = False
        self.busy_since_us = 0  # when the thread's current step began (monotonic); 0: it is idle
        self._note_pages()

    def create(self, disk: int) -> None:
        """Create the tables. The thread must not run yet."""
        self._db.execute("BEGIN IMMEDIATE")
        for statement in _SCHEMA.split(";\n"):
            self._db.execute(statement)
        self._write_meta(Meta(disk))
        self._db.execute("COMMIT")

    def begin(self, commit: Transaction) -> None:
        """Begin a commit. `ended` gets its chunks, or the error."""
        if self._thread is None:
            self._thread = Thread(target=self._run, name="state.db", daemon=True)
            self._thread.start()
        self._commits.put(commit)

    def stop(self) -> bool:
        """End the thread, after the commits that have begun. Returns False if one has failed."""
        if self._thread is not None:
            self._commits.put(None)
            self._thread.join()
        return not self._has_failed

    # -- the thread ------------------------------------------------------------------------------
    def _run(self) -> None:
        try:
            while (commit := self._next()) is not None:
                written = self._write(commit)
                self._tidy(STATE_CHECKPOINT_PAGES)
                self.ended.put(written)
                self._wake()
        except BaseException as error:
            self._has_failed = True
            self.ended.put(error)
            self._wake()

    def _next(self) -> Transaction | None:
        """Wait for the next commit. Returns None at the end. If none comes for a while, tidy up."""
        while True:
            self.busy_since_us = 0
            try:
                return self._commits.get(timeout=_IDLE_S)
            except Empty:
                self._tidy(VACUUM_PAGES)
                if not self._vacuum():
                    self.busy_since_us = 0
                    return self._commits.get()

    def _begin_step(self) -> None:
        """Show the watchdog progress, so that it does not take a large commit for a hung disk."""
        self.busy_since_us = time.monotonic_ns() // 1_000

    def _write(self, commit: Transaction) -> Written:
        db = self._db
        self._begin_step()
        db.execute("BEGIN IMMEDIATE")
        written = self._write_chunks(commit.changes)
        changed = dict(commit.changed)
        self._delete("sessions", changed)
        for number, state in changed.items():
            self._begin_step()
            row = (number, state, record_checksum(number, state))
            db.execute("INSERT INTO sessions VALUES (?, ?, ?)", row)
            self.dirty_pages += len(state) // PAGE_BYTES
        self._delete("sessions", commit.ended)
        self._write_meta(commit.meta)
        db.check_lengths()
        self._begin_step()
        began_ns = time.monotonic_ns()
        db.execute("COMMIT")
        self.durations.add((time.monotonic_ns() - began_ns) // 1_000)
        self.dirty_pages += 2
        db.check_paths()
        self._note_pages()
        return written

    def _delete(self, table: str, ids: Iterable[int]) -> None:
        """Delete rows. This also comes before rows are written anew: SQLite merges nearly empty
        pages after a DELETE, but not after a row was replaced by a shorter one."""
        rows = list(zip(ids))
        for start in range(0, len(rows), _DELETE_ROWS):
            self._begin_step()
            statement = f"DELETE FROM {table} WHERE id = ?"
            self._db.connection.executemany(statement, rows[start : start + _DELETE_ROWS])

    def _write_chunks(self, changes: Changes) -> Written:
        self._delete("chunks", sorted(changes.chunks))
        changed = sorted(chunk for chunk in changes.chunks.items() if chunk[1])
        new = [(group[0].id, group) for group in split_into_chunks(changes.versions.values())]
        chunks = changed + new
        written: Written = []
        # After each statement this thread waits for the interpreter's lock, so chunks share one.
        for start in range(0, len(chunks), _INSERT_CHUNKS):
            self._begin_step()
            values: list[int | bytes] = []
            for first, versions in chunks[start : start + _INSERT_CHUNKS]:
                body = pack_versions(versions)
                checksum = chunk_checksum(first, body)
                values += first, body, checksum
                is_thin = len(body) < UNDERFULL_BYTES and chunk_bytes(versions) < UNDERFULL_BYTES
                written.append((first, checksum, is_thin))
                self.dirty_pages += 1 + len(body) // PAGE_BYTES
            rows = ", ".join(["(?, ?, ?)"] * (len(values) // 3))
            self._db.execute(f"INSERT OR REPLACE INTO chunks VALUES {rows}", values)
        return written

    def _write_meta(self, meta: Meta) -> None:
        packed = pack((FORMAT, *meta))
        self._db.execute("INSERT OR REPLACE INTO meta VALUES (1, ?, ?)", (packed, crc32(packed)))

    # -- between transactions --------------------------------------------------------------------
    def _tidy(self, pages_max: int) -> None:
        """Run a checkpoint if the WAL has more than `pages_max` pages."""
        if self.dirty_pages > pages_max:
            self._begin_step()
            self.dirty_pages = self._db.checkpoint()

    def _vacuum(self) -> bool:
        """Return free space to the file system if there is much of it. Returns whether it did."""
        if self.free_pages <= self.pages // _FREE_SHARE + VACUUM_PAGES:
            return False
        self._begin_step()
        self._db.vacuum(VACUUM_PAGES)
        self.dirty_pages += 2 * VACUUM_PAGES
        self._note_pages()
        return True

    def _note_pages(self) -> None:
        """Note the size of the file, for the threads that may not use this connection."""
        self.pages, self.free_pages = self._db.pages(), self._db.free_pages()
