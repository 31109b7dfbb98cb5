"""Commits, checkpoints and vacuums state.db on a background thread.

This lets the state machine keep applying entries during disk I/O. The thread owns the only
connection that writes or checkpoints, because two such connections can corrupt a WAL database
before SQLite 3.51.3. An error stops the thread and is passed to the store, where it is fatal.

The thread must reacquire the GIL after each statement, which takes milliseconds on a busy node. One
statement therefore inserts or deletes hundreds of key versions. See `state_db` for the tables.

Reads have a connection of their own. On a shared one, they would wait for this thread's syncs.
"""

import sqlite3
import time
from collections.abc import Callable, Iterable
from itertools import islice
from queue import Empty, SimpleQueue
from threading import Thread
from typing import NamedTuple
from zlib import crc32

from msgspec import Struct, field
from msgspec.msgpack import encode

from dkv._host.clock import monotonic_us
from dkv_actors.core.counters import Histogram
from dkv_actors.core.kv.records import record_checksum
from dkv_actors.core.kv.store import RecordId
from dkv_actors.core.kv.version import Version
from dkv_actors.core.limits import MAX_LOW_WATER_BYTES
from dkv_actors.runtime.storage.sqlite import PAGE_BYTES, VACUUM_PAGES, Database

STATE_CHECKPOINT_PAGES = 1_000  # Small checkpoints interfere less with the syncs of the Raft log.
LOW_DISK_WAL_PAGES = 64  # On a low disk, checkpoints and the commits of a purge are this small.
_PAGES_PER_COMMIT = 4  # The header, the metadata, the last page of versions, and its parent.
_FREE_PAGES_DIVISOR = 4  # Up to a quarter of the pages stay free for later writes.
_ROWS_PER_STATEMENT = 333  # Before version 3.32, SQLite allows 999 parameters.
# Shorter batches are padded with the id 0, which no version has. A statement for each length would
# waste memory, because a cached statement keeps a copy of its last parameters.
_INSERT_VERSIONS = (
    "INSERT OR FAIL INTO versions SELECT * FROM "
    f"(VALUES {','.join(['(?, ?, ?)'] * _ROWS_PER_STATEMENT)}) WHERE column1 != 0"
)
_DELETE_VERSIONS = f"DELETE FROM versions WHERE id IN ({','.join('?' * _ROWS_PER_STATEMENT)})"
# The thread reports progress after deleting this many records, so that it does not appear to hang.
# Deleting is slow, because the thread must reacquire the GIL after each row.
_RECORDS_PER_STEP = 32
_DELETE_RECORD = "DELETE FROM records WHERE kind = ? AND id = ?"
# Idle time before each vacuum step. While any lease exists, the leader appends an entry every
# second, which causes a commit here. With a wait of a second or more, vacuuming would never start.
_IDLE_S = 0.5


class VersionChanges(Struct):
    """Changes to the `versions` table.

    Attributes:
        versions: The new versions by id, in ascending order.
        added_bytes: The estimated size of their rows.
        deleted_ids: The rows to delete, which earlier commits have inserted.
        purge_pages: The estimated number of pages that those deletions write.
    """

    versions: dict[int, Version] = field(default_factory=dict)
    added_bytes: int = 0
    deleted_ids: list[int] = field(default_factory=list)
    purge_pages: int = 0


class Transaction(NamedTuple):
    """Everything that one commit writes.

    Attributes:
        changes: The new and deleted versions.
        checksum_seed: The initial value for the CRC-32 of each version.
        packed_meta: The encoded metadata row.
        changed_records: The id and encoded content of each row to store in the `records` table.
        deleted_records: The ids of the rows to delete from that table.
    """

    changes: VersionChanges
    checksum_seed: int
    packed_meta: bytes
    changed_records: Iterable[tuple[RecordId, bytes]]
    deleted_records: Iterable[RecordId]


class StateWriter:
    """The writer thread, which starts with the first transaction.

    Args:
        db: The database.
        wake: Called on the writer thread whenever it has added to `results`.

    Attributes:
        results: None for each committed transaction, or the error that stopped the thread.
        durations: The durations of commits.
        dirty_pages: The estimated number of WAL pages that await a checkpoint.
        busy_since_us: The monotonic time at which the current step began, or 0 when idle.
        pages: The size of the database in pages.
        free_pages: How many of those pages are unused.
    """

    def __init__(self, db: Database, wake: Callable[[], None]) -> None:
        self._db = db
        self._wake = wake
        self._queue: SimpleQueue[Transaction | None] = SimpleQueue()
        self.results: SimpleQueue[BaseException | None] = SimpleQueue()
        self.durations = Histogram()
        self.dirty_pages = db.wal_pages()
        self._thread: Thread | None = None
        self._has_failed = False
        self.busy_since_us = 0
        self._update_page_counts()

    def create(self, schema: str, packed_meta: bytes) -> None:
        """Create the tables and the metadata row. Call this before the first `submit`."""
        self._db.execute("BEGIN IMMEDIATE")
        for statement in schema.split(";\n"):
            self._db.execute(statement)
        self._write_meta(packed_meta)
        self._db.execute("COMMIT")

    def submit(self, transaction: Transaction) -> None:
        """Queue a transaction. Its outcome will appear in `results`."""
        if self._thread is None:
            self._thread = Thread(target=self._run, name="state.db", daemon=True)
            self._thread.start()
        self._queue.put(transaction)

    def stop(self) -> bool:
        """Finish the queued transactions and stop the thread. Return False if it has failed."""
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
        return not self._has_failed

    def is_disk_low(self) -> bool:
        """Return whether to save space at the expense of speed. Thread-safe."""
        return not self._db.can_grow(MAX_LOW_WATER_BYTES)

    # -- the thread ------------------------------------------------------------------------------
    def _run(self) -> None:
        try:
            while (transaction := self._next_transaction()) is not None:
                self._write(transaction)
                max_pages = LOW_DISK_WAL_PAGES if self.is_disk_low() else STATE_CHECKPOINT_PAGES
                self._maybe_checkpoint(max_pages)
                self.results.put(None)
                self._wake()
        except BaseException as error:
            self._has_failed = True
            self.results.put(error)
            self._wake()

    def _next_transaction(self) -> Transaction | None:
        """Wait for the next transaction, vacuuming while idle. Return None when stopped."""
        while True:
            self.busy_since_us = 0
            try:
                return self._queue.get(timeout=_IDLE_S)
            except Empty:
                self._maybe_checkpoint(VACUUM_PAGES)
                if self._db.can_checkpoint() and not self._vacuum():
                    self.busy_since_us = 0
                    return self._queue.get()

    def _begin_step(self) -> None:
        """Report progress, so that the watchdog does not mistake a large commit for a hung disk."""
        self.busy_since_us = monotonic_us()

    def _write(self, transaction: Transaction) -> None:
        db = self._db
        self._begin_step()
        db.execute("BEGIN IMMEDIATE")
        self._delete_versions(transaction.changes)
        records = dict(transaction.changed_records)
        self._delete_records(list(records))
        for record_id, packed in records.items():
            self._begin_step()
            row = (*record_id, packed, record_checksum(record_id, packed))
            db.execute("INSERT INTO records VALUES (?, ?, ?, ?)", row)
            self.dirty_pages += len(packed) // PAGE_BYTES
        self._delete_records(list(transaction.deleted_records))
        used_pages = db.pages() - db.free_pages()
        self._insert_versions(transaction.changes, transaction.checksum_seed)
        self._write_meta(transaction.packed_meta)
        db.check_lengths()  # Fails if another process has resized the database or its WAL.
        self._begin_step()
        start_ns = time.monotonic_ns()
        db.execute("COMMIT")
        self.durations.add((time.monotonic_ns() - start_ns) // 1_000)
        db.check_paths()  # Fails if a file was deleted, renamed or replaced.
        self._update_page_counts()
        self.dirty_pages += self.pages - self.free_pages - used_pages + _PAGES_PER_COMMIT

    def _delete_records(self, ids: list[RecordId]) -> None:
        """Delete records, if they exist.

        Modified rows are also deleted and then reinserted, because SQLite merges nearly empty pages
        after a DELETE, but not after replacing a row with a shorter one.
        """
        for start in range(0, len(ids), _RECORDS_PER_STEP):
            self._begin_step()
            self._db.connection.executemany(_DELETE_RECORD, ids[start : start + _RECORDS_PER_STEP])

    def _delete_versions(self, changes: VersionChanges) -> None:
        ids = iter(changes.deleted_ids)
        while batch := list(islice(ids, _ROWS_PER_STATEMENT)):
            self._begin_step()
            padding = [0] * (_ROWS_PER_STATEMENT - len(batch))
            if self._db.execute(_DELETE_VERSIONS, batch + padding).rowcount != len(batch):
                raise sqlite3.DatabaseError(
                    f"a key version from {min(batch)} to {max(batch)} is missing"
                )
        self.dirty_pages += min(changes.purge_pages, self.pages)

    def _insert_versions(self, changes: VersionChanges, checksum_seed: int) -> None:
        versions = iter(changes.versions.values())
        while batch := list(islice(versions, _ROWS_PER_STATEMENT)):
            self._begin_step()
            values: list[int | bytearray] = []
            for version in batch:
                # sqlite3 looks for an adapter for `bytes`, but binds a `bytearray` at once.
                body = bytearray(encode(version))
                values += version.id, body, crc32(body, checksum_seed)
            padding = [0, 0, 0] * (_ROWS_PER_STATEMENT - len(batch))
            self._db.execute(_INSERT_VERSIONS, values + padding)

    def _write_meta(self, packed: bytes) -> None:
        self._db.execute("INSERT OR REPLACE INTO meta VALUES (1, ?, ?)", (packed, crc32(packed)))

    # -- between transactions --------------------------------------------------------------------
    def _maybe_checkpoint(self, max_pages: int) -> None:
        """Run a checkpoint if the WAL has more than `max_pages` pages."""
        if self.dirty_pages > max_pages and self._db.can_checkpoint():
            self._begin_step()
            self.dirty_pages = self._db.checkpoint()

    def _vacuum(self) -> bool:
        """Release some free pages if there are many, and return whether any were released."""
        # Writes are admitted by the file system's free space, so a low disk needs the pages back.
        kept_pages = 0 if self.is_disk_low() else self.pages // _FREE_PAGES_DIVISOR
        if self.free_pages <= kept_pages + VACUUM_PAGES:
            return False
        dirty_pages = self.dirty_pages + 2 * VACUUM_PAGES
        if not self._db.can_grow(self._db.growth_bytes(self.pages, dirty_pages)):
            return False
        self._begin_step()
        self._db.vacuum(VACUUM_PAGES)
        self.dirty_pages = dirty_pages
        self._update_page_counts()
        return True

    def _update_page_counts(self) -> None:
        """Cache the page counts for other threads, which must not use this connection."""
        self.pages = self._db.pages()
        self.free_pages = self._db.free_pages()
