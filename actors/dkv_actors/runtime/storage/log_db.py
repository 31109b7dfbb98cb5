"""log.db: stores the Raft log and the hard state (term, vote and identity) in SQLite.

Each entry is one row, and each batch that the log actor handles is one transaction. Entries are
returned unverified; the caller checks their checksum chain.

The chain is needed because SQLite can return corrupt rows even if `integrity_check` reports "ok".

Segment files would improve only the worst latency of a sync. The vote, truncation and compaction
would then each need their own recovery logic and crash tests.
"""

import sqlite3
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec.structs import astuple

from dkv._errors import REPLACE_MEMBER_ADVICE, ExitCode, FatalError
from dkv._host.clock import monotonic_us
from dkv._packing import unpack
from dkv_actors.core.counters import Histogram
from dkv_actors.core.log_store import (
    DIRECTORY_FORMAT,
    HardState,
    LogStats,
)
from dkv_actors.core.messages.entries import Entry, LogPosition, compute_checksum
from dkv_actors.runtime.storage.errors import storage_error, storage_errors
from dkv_actors.runtime.storage.file_guard import FileGuard
from dkv_actors.runtime.storage.sqlite import PAGE_BYTES, VACUUM_PAGES, Database

_CACHE_KIB = 8 * 1024
CHECKPOINT_PAGES = 4_000  # Checkpointing this many pages delays acknowledgements by 30 to 40 ms.

# Every release finds the format version in the second table, so its definition must never change.
_SCHEMA = """
CREATE TABLE entries (
    idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, kind INTEGER NOT NULL,
    cluster_time_ms INTEGER NOT NULL, timestamp_ms INTEGER NOT NULL,
    payload BLOB NOT NULL, checksum BLOB NOT NULL
);
CREATE TABLE hard (id INTEGER PRIMARY KEY CHECK (id = 1), state BLOB NOT NULL, chk BLOB NOT NULL);
"""

_INSERT = "INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?, ?)"
_SELECT_WHERE = (
    "SELECT idx, term, kind, cluster_time_ms, timestamp_ms, payload, checksum FROM entries WHERE"
)
# The WAL's preallocated size. A checkpoint happens when an estimate of the written pages exceeds
# CHECKPOINT_PAGES. That estimate counts four pages for committing a small entry, but only about one
# is written. A third of CHECKPOINT_PAGES is therefore usually enough.
WAL_BYTES = CHECKPOINT_PAGES // 3 * PAGE_BYTES


class SqliteLogStore:
    """A `LogStore` backed by an SQLite file.

    Args:
        path: The file, which is created if necessary.
        guard: Detects when another process deletes or replaces the directory's files.

    Attributes:
        is_new: Whether the file had no tables when it was opened.
        syncs: The durations of commits.
        step_started_us: The monotonic time at which the latest checkpoint or vacuum began. Each
            syncs twice, so the watchdog times them separately from the commit that they follow.

    Raises:
        FatalError: The file cannot be opened.
    """

    errors = sqlite3.Error

    def __init__(self, path: Path, guard: FileGuard | None = None) -> None:
        self._db = Database(path, _CACHE_KIB, guard)
        self.is_new = self._db.was_empty
        self._buffered_entries: list[Entry] = []  # Not yet inserted into SQLite.
        # An estimate of the pages written since the last checkpoint. At first, assume that the
        # whole WAL is in use.
        self._dirty_pages = self._db.wal_pages()
        # How many of them are known not to extend the file. Most commits rewrite the same pages.
        self._rewritten_pages = 0
        self._preallocated_pages = 0
        self.syncs = Histogram()
        self.step_started_us = 0
        self._last_sync_us = 0  # The duration of the last sync.
        self._last_sync_end_ns = 0

    # -- creation --------------------------------------------------------------------------------
    def hard_state(self) -> HardState | None:
        """Return the hard state, or None if the log has not been created.

        Raises:
            FatalError: The hard state is corrupt or has an unsupported format.
        """
        if self._db.is_empty():
            return None
        row = self._db.execute("SELECT state, chk FROM hard").fetchone()
        packed, checksum = row or (None, None)
        if not isinstance(packed, bytes) or _hard_state_checksum(packed) != checksum:
            raise FatalError(
                ExitCode.STORAGE_FAULT,
                f"{self._db.path}: the Raft hard state (term and vote) is corrupt or missing. "
                f"{REPLACE_MEMBER_ADVICE}",
            )
        return self._decode_hard_state(packed)

    def _decode_hard_state(self, packed: bytes) -> HardState:
        format_version, *fields = unpack(packed, use_list=False)
        if format_version < DIRECTORY_FORMAT:
            raise FatalError(
                ExitCode.WRONG_DIRECTORY,
                f"data directory {self._db.path.parent} has format {format_version}, which this "
                "version of dkv cannot read; use the version that wrote it, or another directory",
            )
        if format_version > DIRECTORY_FORMAT:
            raise FatalError(
                ExitCode.UPGRADE_REQUIRED,
                f"data directory {self._db.path.parent} has format {format_version}, but this "
                f"version of dkv only supports formats up to {DIRECTORY_FORMAT}; install the "
                "newer version that wrote it",
            )
        hard_state = HardState(format_version, *fields)
        return hard_state._replace(base=LogPosition(*hard_state.base))

    def create(self, hard_state: HardState, entries: Iterable[Entry]) -> None:
        """Create the tables and store their initial content in one durable transaction."""
        self._begin()
        for statement in _SCHEMA.split(";\n"):
            self._db.execute(statement)
        self.set_hard_state(hard_state)
        self.replace(0, entries)
        self.commit()

    def preallocate_wal(self, wal_bytes: int) -> None:
        """Checkpoint the WAL and extend it to this size: syncing a growing file is slower."""
        with storage_errors(self._db.path):
            if not self._db.can_checkpoint():
                return
            self._db.checkpoint()
            self._db.grow_wal(wal_bytes)
        self._dirty_pages = 0
        self._preallocated_pages = wal_bytes // PAGE_BYTES

    # -- entries ---------------------------------------------------------------------------------
    def entries(self, first: int, last: int) -> Iterator[Entry]:
        """Yield the entries from `first` to `last` inclusive, even before they are synced."""
        if self._buffered_entries:
            self._begin()  # Insert the buffered entries, so that the query sees them.
        cursor = self._db.execute(
            f"{_SELECT_WHERE} idx BETWEEN ? AND ? ORDER BY idx", (first, last)
        )
        try:
            for row in cursor:
                yield Entry(*row)
        finally:
            cursor.close()

    def replace(self, truncate_from: int, entries: Iterable[Entry]) -> None:
        """Delete the entries from `truncate_from` on (none if 0), then append `entries`."""
        if truncate_from:
            self._begin()
            self._db.execute("DELETE FROM entries WHERE idx >= ?", (truncate_from,))
        for entry in entries:
            self._buffered_entries.append(entry)
            self._dirty_pages += 2 + len(entry.payload) // PAGE_BYTES

    def trim(self, through: int) -> None:
        """Delete the entries up to and including this index."""
        self._begin()
        self._db.execute("DELETE FROM entries WHERE idx <= ?", (through,))
        self._dirty_pages += 16

    def set_hard_state(self, hard_state: HardState) -> None:
        """Replace the hard state in the current transaction."""
        self._begin()
        packed = hard_state.encode()
        self._db.execute(
            "INSERT OR REPLACE INTO hard VALUES (1, ?, ?)", (packed, _hard_state_checksum(packed))
        )

    # -- transactions ----------------------------------------------------------------------------
    def _begin(self) -> None:
        """Open a transaction if necessary, and insert the buffered entries."""
        if not self._db.connection.in_transaction:
            self._db.execute("BEGIN IMMEDIATE")
        for entry in self._buffered_entries:
            self._db.execute(_INSERT, astuple(entry))
        self._buffered_entries.clear()

    def commit(self) -> int:
        """Make all changes durable. Return the duration in microseconds, or 0 without changes."""
        if not self._buffered_entries and not self._db.connection.in_transaction:
            # The caller may now acknowledge entries that were written earlier. So even without
            # changes, check that the files have not been deleted or replaced.
            self._db.check_paths()
            return 0
        self._db.check_lengths()
        start_ns = time.monotonic_ns()
        if len(self._buffered_entries) == 1 and not self._db.connection.in_transaction:
            # Autocommit saves the BEGIN and COMMIT statements in this common case. That matters
            # because the thread has to wait for the GIL again after each statement.
            self._db.execute(_INSERT, astuple(self._buffered_entries.pop()))
        else:
            self._begin()
            self._db.execute("COMMIT")
        self._last_sync_end_ns = time.monotonic_ns()
        self._last_sync_us = (self._last_sync_end_ns - start_ns) // 1_000
        self.syncs.add(self._last_sync_us)
        self._dirty_pages += 2
        self._db.check_paths()
        return self._last_sync_us

    def maybe_checkpoint(self, *, idle: bool) -> None:
        """Checkpoint the WAL if it is large. The threshold is lower when the node is idle."""
        max_pages = CHECKPOINT_PAGES // 4 if idle else CHECKPOINT_PAGES
        if self._dirty_pages > max_pages and self._db.can_checkpoint():
            self._begin_step()
            self._db.checkpoint()
            self._dirty_pages = 0
        new_pages = self._db.growth_bytes(self._db.pages()) // PAGE_BYTES
        self._rewritten_pages = self._dirty_pages - new_pages

    def shrink(self) -> bool:
        """Vacuum some free pages if there are many, and return whether any were released.

        Vacuuming writes to the WAL, so the WAL is checkpointed first to avoid needing more disk
        space. The WAL is also truncated to its preallocated size.
        """
        if self._db.free_pages() <= 2 * VACUUM_PAGES or not self._db.can_checkpoint():
            return False
        self._db.check_lengths()
        self._begin_step()
        self._db.checkpoint()
        self._begin_step()
        self._db.vacuum(VACUUM_PAGES, max_wal_bytes=self._preallocated_pages * PAGE_BYTES)
        self._begin_step()
        self._db.checkpoint()  # The file only shrinks at a checkpoint.
        self._dirty_pages = 0
        self._rewritten_pages = 0
        return True

    def _begin_step(self) -> None:
        self.step_started_us = monotonic_us()

    @property
    def pending_bytes(self) -> int:
        """How much the file may grow at the next checkpoint."""
        return (self._dirty_pages - self._rewritten_pages) * PAGE_BYTES

    @property
    def preallocated_bytes(self) -> int:
        """How much of the preallocated WAL is still unused."""
        return max(self._preallocated_pages - self._dirty_pages, 0) * PAGE_BYTES

    def to_fatal_error(self, error: Exception) -> FatalError:
        """Convert an SQLite error into the error with which the node exits."""
        assert isinstance(error, sqlite3.Error)
        return storage_error(self._db.path, error)

    def stats(self) -> LogStats:
        """Return the file size and sync statistics for the `status` response."""
        ago_ns = time.monotonic_ns() - self._last_sync_end_ns if self._last_sync_end_ns else 0
        return LogStats(
            log_bytes=self._db.bytes_on_disk(),
            syncs=self.syncs.total,
            sync_us=self.syncs.sum_us,
            last_sync_us=self._last_sync_us,
            last_sync_ago_ms=ago_ns // 1_000_000,
        )

    def close(self) -> None:
        """Commit pending changes and close the file."""
        self.commit()
        self._db.close()


def _hard_state_checksum(packed: bytes) -> bytes:
    """Reuse the checksum of log entries, with a prefix that no real entry has."""
    return compute_checksum(
        b"hard", index=0, term=0, kind=0, cluster_time_ms=0, timestamp_ms=0, payload=packed
    )
