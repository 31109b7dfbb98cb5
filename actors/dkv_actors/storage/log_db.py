"""log.db: stores Raft entries and the hard state (term, vote, disk id) in SQLite.

There is one row per entry, which holds a batch of commands, and one transaction per turn of the log
actor. Rows are returned as found; the caller verifies the checksum chain.
"""

import sqlite3
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec.structs import astuple

from dkv.counters import Histogram
from dkv.errors import ExitCode, FatalError
from dkv.messages.entries import Entry, LogPosition, compute_checksum
from dkv.packing import unpack
from dkv_actors.storage.file_guard import FileGuard
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, MAX_DIRECTORY_FORMAT, HardState
from dkv_actors.storage.sqlite import PAGE_BYTES, VACUUM_PAGES, Database, storage_error

_CACHE_KIB = 8 * 1024
CHECKPOINT_PAGES = 4_000  # dirty ones in the WAL; acknowledgements then wait 30 to 40 ms

_SCHEMA = """
CREATE TABLE entries (
    idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, kind INTEGER NOT NULL,
    tick INTEGER NOT NULL, wall INTEGER NOT NULL, payload BLOB NOT NULL, chk BLOB NOT NULL
);
CREATE TABLE hard (id INTEGER PRIMARY KEY CHECK (id = 1), state BLOB NOT NULL, chk BLOB NOT NULL);
"""

_INSERT = "INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?, ?)"
_ROWS = "SELECT idx, term, kind, tick, wall, payload, chk FROM entries WHERE"
# The WAL's size from the start. A small entry writes about one page, and counts as four dirty ones.
WAL_BYTES = CHECKPOINT_PAGES // 3 * PAGE_BYTES


class SqliteLogStore:
    """A `LogStore` (see actors/dkv_actors/storage/interfaces.py) in an SQLite file."""

    errors = sqlite3.Error

    def __init__(self, path: Path, guard: FileGuard | None = None) -> None:
        self._db = Database(path, _CACHE_KIB, guard)
        self.is_new = self._db.was_empty
        self._added: list[Entry] = []  # entries that SQLite does not have yet
        self._dirty_pages = self._db.wal_pages()  # at most; `prepare` makes it exact
        self._prepared_pages = 0
        self.syncs = Histogram()
        self._last_sync_us = self._synced_ns = 0  # duration and end of the last sync

    # -- creation --------------------------------------------------------------------------------
    def hard_state(self) -> HardState | None:
        if self._db.is_empty():
            return None
        row = self._db.execute("SELECT state, chk FROM hard").fetchone()
        if row is None or not isinstance(row[0], bytes) or _hard_checksum(row[0]) != row[1]:
            raise FatalError(
                ExitCode.STORAGE_FAULT,
                f"{self._db.path}: the hard state (term and vote) is damaged or missing, so this "
                "node must not vote. Keep the directory for inspection",
            )
        return self._unpack_hard(row[0])

    def _unpack_hard(self, packed: bytes) -> HardState:
        found, *fields = unpack(packed, use_list=False)
        if found < DIRECTORY_FORMAT:
            raise FatalError(
                ExitCode.WRONG_DIRECTORY,
                f"{self._db.path.parent} is too old for this version of dkv: run `dkvctl snapshot "
                "save` with the version that made it, and `dkv restore` with dkv 0.4",
            )
        if found > MAX_DIRECTORY_FORMAT:
            raise FatalError(
                ExitCode.NEWER_NEEDED,
                f"{self._db.path.parent} has format {found}, but this version of dkv reads up to "
                f"{MAX_DIRECTORY_FORMAT}: install the version that made it",
            )
        hard = HardState(found, *fields)
        return hard._replace(base=LogPosition(*hard.base))

    def create(self, hard: HardState, entries: Iterable[Entry]) -> None:
        self._begin()
        for statement in _SCHEMA.split(";\n"):
            self._db.execute(statement)
        self.set_hard_state(hard)
        self.replace(0, entries)
        self.commit()

    def preallocate_wal(self, wal_bytes: int) -> None:
        """Empty the WAL, and let it have this size before entries come. A sync takes longer if it
        makes the file grow."""
        try:
            self._db.checkpoint()
            self._db.grow_wal(wal_bytes)
        except (sqlite3.Error, OSError) as error:
            raise storage_error(self._db.path, error) from error
        self._dirty_pages = 0
        self._prepared_pages = wal_bytes // PAGE_BYTES

    # -- entries ---------------------------------------------------------------------------------
    def entries(self, first: int, last: int) -> Iterator[Entry]:
        if self._added:
            self._begin()  # so that the query sees them
        cursor = self._db.execute(f"{_ROWS} idx BETWEEN ? AND ? ORDER BY idx", (first, last))
        try:
            for row in cursor:
                yield Entry(*row)
        finally:
            cursor.close()

    def replace(self, cut_from: int, entries: Iterable[Entry]) -> None:
        if cut_from:
            self._begin()
            self._db.execute("DELETE FROM entries WHERE idx >= ?", (cut_from,))
        for entry in entries:
            self._added.append(entry)
            self._dirty_pages += 2 + len(entry.payload) // PAGE_BYTES

    def trim(self, through: int) -> None:
        self._begin()
        self._db.execute("DELETE FROM entries WHERE idx <= ?", (through,))
        self._dirty_pages += 16

    def set_hard_state(self, hard: HardState) -> None:
        self._begin()
        packed = hard.encode()
        self._db.execute(
            "INSERT OR REPLACE INTO hard VALUES (1, ?, ?)", (packed, _hard_checksum(packed))
        )

    # -- transactions ----------------------------------------------------------------------------
    def _begin(self) -> None:
        """Open a transaction if there is none, and pass all added entries to SQLite."""
        if not self._db.connection.in_transaction:
            self._db.execute("BEGIN IMMEDIATE")
        for entry in self._added:
            self._db.execute(_INSERT, astuple(entry))
        self._added.clear()

    def commit(self) -> int:
        """See `LogStore`. A single entry, the most frequent case, is written by one statement that
        is its own transaction, because each statement releases the interpreter's lock and must wait
        for it again."""
        if not self._added and not self._db.connection.in_transaction:
            self._db.check_paths()  # entries that were saved earlier may be acknowledged now
            return 0
        self._db.check_lengths()
        began_ns = time.monotonic_ns()
        if len(self._added) == 1 and not self._db.connection.in_transaction:
            self._db.execute(_INSERT, astuple(self._added.pop()))
        else:
            self._begin()
            self._db.execute("COMMIT")
        self._synced_ns = time.monotonic_ns()
        self._last_sync_us = (self._synced_ns - began_ns) // 1_000
        self.syncs.add(self._last_sync_us)
        self._dirty_pages += 2
        self._db.check_paths()
        return self._last_sync_us

    def maybe_checkpoint(self, *, idle: bool) -> None:
        if self._dirty_pages > (CHECKPOINT_PAGES // 4 if idle else CHECKPOINT_PAGES):
            self._db.checkpoint()
            self._dirty_pages = 0

    def shrink(self) -> bool:
        """See `LogStore`. Moved pages go through the WAL, so it is emptied first: then the step
        needs no further space. The WAL also returns to its prepared size."""
        if self._db.free_pages() <= 2 * VACUUM_PAGES:
            return False
        self._db.check_lengths()
        self._db.checkpoint()
        self._db.vacuum(VACUUM_PAGES, wal_bytes_max=self._prepared_pages * PAGE_BYTES)
        self._db.checkpoint()  # only now does the file become shorter
        self._dirty_pages = 0
        return True

    @property
    def pending_bytes(self) -> int:
        """By how many bytes the file may grow when its WAL is copied into it."""
        return self._dirty_pages * PAGE_BYTES

    @property
    def preallocated_bytes(self) -> int:
        """How much of the prepared WAL is left for entries."""
        return max(self._prepared_pages - self._dirty_pages, 0) * PAGE_BYTES

    def fault(self, error: Exception) -> FatalError:
        assert isinstance(error, sqlite3.Error)
        return storage_error(self._db.path, error)

    def sizes(self) -> dict[str, int]:
        ago_ns = time.monotonic_ns() - self._synced_ns if self._synced_ns else 0
        return {
            "log_bytes": self._db.bytes_on_disk(),
            "syncs": self.syncs.total,
            "sync_us": self.syncs.sum_us,
            "last_sync_us": self._last_sync_us,
            "last_sync_ago_ms": ago_ns // 1_000_000,
        }

    def close(self) -> None:
        self.commit()
        self._db.close()


def _hard_checksum(packed: bytes) -> bytes:
    return compute_checksum(b"hard", 0, 0, 0, 0, 0, packed)
