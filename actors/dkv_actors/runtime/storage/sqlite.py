"""Opens SQLite databases for durable use.

This module sets and verifies the pragmas, runs checkpoints, and detects when another process
truncates or removes a database or its WAL. It avoids these pitfalls:

* Before SQLite 3.51.3, two connections that write or checkpoint can corrupt a WAL database. So only
  one connection does. A second connection may read.
* With synchronous=NORMAL, a power failure loses acknowledged commits. So FULL is used.
* On macOS, a sync is only durable with fullfsync=ON (see `dkv._host.disk`). Linux ignores it.
* locking_mode=EXCLUSIVE keeps other processes out and avoids the -shm file. With two connections,
  the `unix-excl` VFS does the same. Both use POSIX locks, which a process loses by closing *any*
  descriptor of the file. So this module's own descriptor is opened before SQLite's and closed after
  it, and nothing else in the node may open the file.
* If another process truncates the WAL, the next commit extends it again, leaving a hole that hides
  all later commits. So the file lengths are checked before each commit.
* A checkpoint inside a transaction or with an open cursor raises or silently does nothing. So
  checkpoints run between transactions.
* `incremental_vacuum(n)` frees only one page when run with `execute`. It frees n pages with
  `executescript`, which however commits any open transaction.
"""

import os
import sqlite3
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

from dkv._errors import REPLACE_MEMBER_ADVICE, ExitCode, FatalError
from dkv._host.disk import sync_file
from dkv._host.files import exists, sync_directory
from dkv_actors.runtime.storage.errors import storage_error
from dkv_actors.runtime.storage.file_guard import FileGuard

# A row of just over half a page takes twice its size, whatever the page size. Larger pages move
# that waste to larger values, and make a purge write more. Smaller ones save space for values of
# 1 to 4 KiB, but double the CPU time for large values.
PAGE_BYTES = 4096
VACUUM_PAGES = 256  # Free pages that one vacuum step returns to the file system.
_WAL_HEADER_BYTES = 32
_SPARE_BYTES = 32 * PAGE_BYTES  # Left free for small writes, such as metadata and votes.
_SPILL_CACHE_PAGES = 10  # The tiny page cache with which `grow_wal` forces pages into the WAL.
_BUSY_TIMEOUT_S = 1.0  # How long to wait for another process's lock.

# The write and read versions at offset 18 of the header (https://sqlite.org/fileformat.html).
_WAL_FORMAT = b"\2\2"
_UNFINISHED_FORMATS = (b"", b"\0\0", b"\1\1")  # The file is new, or its creation was interrupted.


class _Pragma(NamedTuple):
    name: str
    value: str
    expected: int | str  # What SQLite returns when the setting is read back.


# The locking mode must be set first, so that no -shm file is created.
_EXCLUSIVE = _Pragma("locking_mode", "EXCLUSIVE", "exclusive")
_SHARED = _Pragma("locking_mode", "NORMAL", "normal")
_PRAGMAS = (
    _Pragma("fullfsync", "ON", 1),
    _Pragma("checkpoint_fullfsync", "ON", 1),
    _Pragma("page_size", "4096", 4096),
    _Pragma("auto_vacuum", "INCREMENTAL", 2),
    _Pragma("journal_mode", "WAL", "wal"),
    _Pragma("synchronous", "FULL", 2),
    _Pragma("cell_size_check", "ON", 1),
    _Pragma("mmap_size", "0", 0),
    _Pragma("wal_autocheckpoint", "0", 0),
    _Pragma("journal_size_limit", "-1", -1),  # By default, some builds truncate the WAL.
    _Pragma("secure_delete", "FAST", 2),  # By default, some builds write freed pages to the WAL.
    _Pragma("temp_store", "MEMORY", 2),
)
_HEADER_PRAGMAS = ("page_size", "auto_vacuum")  # An existing file's header fixes these values.
_READER_PRAGMAS = ("query_only=ON", "cell_size_check=ON", "fullfsync=ON")


class Database:
    """An SQLite database in WAL mode. Only one thread may use each connection at a time.

    Args:
        path: The file, which is created if necessary.
        cache_kib: The size of each connection's page cache.
        guard: Detects deleted or replaced files. Databases in one directory should share a guard.
        shared: Whether to open `reader` for a second thread.

    Attributes:
        connection: The read-write connection, in autocommit mode.
        execute: Shorthand for `connection.execute`.
        reader: A read-only connection. Only present if `shared` is true.
        was_empty: Whether the database had no tables when it was opened.

    Raises:
        FatalError: The file is locked, corrupt or not writable.
    """

    def __init__(
        self, path: Path, cache_kib: int, guard: FileGuard | None = None, *, shared: bool = False
    ) -> None:
        self.path = path
        self._wal_path = path.with_name(path.name + "-wal")
        self._shared = shared
        self._guard = guard or FileGuard(path.parent)
        with ExitStack() as exit_stack:
            try:
                self._open(cache_kib, exit_stack)
            except (sqlite3.Error, OSError) as error:
                raise storage_error(path, error) from error
            except UnicodeDecodeError as error:  # sqlite3 cannot decode a corrupt schema.
                message = f"{path}: the database schema is corrupt. {REPLACE_MEMBER_ADVICE}"
                raise FatalError(ExitCode.STORAGE_FAULT, message) from error
            self._exit_stack = exit_stack.pop_all()

    def _open(self, cache_kib: int, exit_stack: ExitStack) -> None:
        """Open the file, its WAL and the connection. `exit_stack` closes them in reverse order."""
        self._sync_wal()
        self._file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        exit_stack.callback(os.close, self._file)
        self._check_header()
        sync_file(self._file)
        self.connection = self._connect(exit_stack)
        self.execute = self.connection.execute
        self._configure(cache_kib)
        if self._shared:
            self.reader = self._connect(exit_stack)
            for pragma in (*_READER_PRAGMAS, f"cache_size=-{cache_kib}"):
                self.reader.execute(f"PRAGMA {pragma}")
        self.was_empty = self.is_empty()  # This first read also creates the WAL.
        self._wal = os.open(self._wal_path, os.O_RDWR | os.O_CLOEXEC)
        exit_stack.callback(os.close, self._wal)
        self._record_lengths()
        for path in (self.path, self._wal_path):
            self._guard.add(path)
            exit_stack.callback(self._guard.remove, path)
        sync_directory(self.path.parent)

    def _connect(self, exit_stack: ExitStack) -> sqlite3.Connection:
        uri = self.path.absolute().as_uri() + ("?vfs=unix-excl" if self._shared else "")
        connection = sqlite3.connect(
            uri, timeout=_BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False, uri=True
        )
        exit_stack.callback(connection.close)
        return connection

    def _sync_wal(self) -> None:
        """Sync an existing WAL before SQLite reads it.

        A killed process may have written a commit without syncing it. This process would see the
        commit and acknowledge it, although a power failure could still lose it.

        Raises:
            FatalError: The WAL exists without its database, in which case SQLite would delete it.
        """
        self._has_wal = False
        if not exists(self._wal_path):
            return
        wal = os.open(self._wal_path, os.O_RDWR | os.O_CLOEXEC)
        try:
            sync_file(wal)
            self._has_wal = os.fstat(wal).st_size > _WAL_HEADER_BYTES
        finally:
            os.close(wal)
        if self._has_wal and not exists(self.path):
            raise FatalError(
                ExitCode.STORAGE_FAULT,
                f"{self.path} is missing, but {self._wal_path.name} exists. If the file was "
                "moved, put it back. Otherwise the node has lost data; keep the directory for "
                "inspection and replace the member with `dkvctl member replace NAME`",
            )

    def _read_format(self) -> bytes:
        return os.pread(self._file, 2, 18)

    def _check_header(self) -> None:
        """Raise `FatalError` if the database header is corrupt.

        SQLite does not notice this if a WAL exists, and rewrites the header on close, erasing the
        evidence. `_configure` would also misreport the problem as an unwritable disk.
        """
        valid_formats = [_WAL_FORMAT] if self._has_wal else [_WAL_FORMAT, *_UNFINISHED_FORMATS]
        if self._read_format() not in valid_formats:
            raise FatalError(
                ExitCode.STORAGE_FAULT,
                f"{self.path}: the database header is corrupt. {REPLACE_MEMBER_ADVICE}",
            )

    def _configure(self, cache_kib: int) -> None:
        pragmas = (_SHARED if self._shared else _EXCLUSIVE, *_PRAGMAS)
        for pragma in pragmas:
            self.execute(f"PRAGMA {pragma.name}={pragma.value}")
        for pragma in pragmas:
            row = self.execute(f"PRAGMA {pragma.name}").fetchone()
            actual = row[0] if row else 0  # mmap_size returns no row if it is compiled out.
            if actual != pragma.expected:
                problem = (
                    f"cannot set SQLite PRAGMA {pragma.name} on {self.path}: the value is still "
                    f"{actual!r}"
                )
                if pragma.name in _HEADER_PRAGMAS:
                    raise FatalError(ExitCode.STORAGE_FAULT, f"{problem}. {REPLACE_MEMBER_ADVICE}")
                remedy = "use a local file system, and a standard build of SQLite"
                raise FatalError(ExitCode.DISK_UNWRITABLE, f"{problem}; {remedy}")
        # SQLite does not report a failed sync while it switches to WAL mode.
        if self._read_format() != _WAL_FORMAT:
            raise FatalError(
                ExitCode.DISK_UNWRITABLE,
                f"cannot enable SQLite WAL mode on {self.path}; check that the file system "
                "is writable and has free space",
            )
        self.execute(f"PRAGMA cache_size=-{cache_kib}")

    # -- commits -----------------------------------------------------------------------------------
    def check_lengths(self) -> None:
        """Check before a commit that no other process has resized the file or truncated its WAL.

        Raises:
            FatalError: A length has changed.
        """
        file_bytes = os.lseek(self._file, 0, os.SEEK_END)
        wal_bytes = os.lseek(self._wal, 0, os.SEEK_END)
        if file_bytes != self._file_bytes or wal_bytes < self._wal_bytes:
            changed_path = self.path if file_bytes != self._file_bytes else self._wal_path
            raise FatalError(
                ExitCode.FILES_CHANGED,
                f"{changed_path} was truncated or overwritten while the node was running. Restart "
                "the node; it will check for data loss at startup",
            )

    def check_paths(self) -> None:
        """Check that the guarded files are in place, between a commit and its acknowledgement.

        Raises:
            FatalError: A file was deleted, renamed or replaced. A checkpoint is attempted first,
                to save the content of a deleted WAL.
        """
        self._wal_bytes = os.lseek(self._wal, 0, os.SEEK_END)
        try:
            self._guard.check()
        except FatalError:
            with suppress(sqlite3.Error):
                self.checkpoint()
            raise

    def _record_lengths(self) -> None:
        self._file_bytes = os.lseek(self._file, 0, os.SEEK_END)
        self._wal_bytes = os.lseek(self._wal, 0, os.SEEK_END)

    # -- between transactions ----------------------------------------------------------------------
    def growth_bytes(self, pages: int, wal_pages: int = 0) -> int:
        """Return how much the file and its WAL must grow to hold this many pages. Thread-safe."""
        file_growth = max(pages * PAGE_BYTES - self._file_bytes, 0)
        return file_growth + max(wal_pages * PAGE_BYTES - self._wal_bytes, 0)

    def can_grow(self, size: int) -> bool:
        """Return whether the disk has room for `size` more bytes. Thread-safe."""
        stats = os.fstatvfs(self._file)
        return not size or size + _SPARE_BYTES <= stats.f_bavail * stats.f_frsize

    def can_checkpoint(self) -> bool:
        """Return whether a checkpoint would fit. Until it does, the data is safe in the WAL."""
        return self.can_grow(self.growth_bytes(self.pages()))

    def checkpoint(self) -> int:
        """Copy the WAL into the database. Call this only between transactions.

        Returns:
            The number of pages that could not be copied because a reader needs their old content.
        """
        assert not self.connection.in_transaction, "cannot checkpoint inside a transaction"
        busy, pages, copied_pages = self.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        assert not busy, "another SQLite connection has the database file open"
        self._record_lengths()
        return int(pages - copied_pages)

    def grow_wal(self, size: int) -> None:
        """Extend the WAL to at least `size` bytes. Call this only between transactions.

        A transaction that is larger than the page cache spills into the WAL. This method runs such
        a transaction and rolls it back. Later commits overwrite the spilled pages.
        """
        assert not self.connection.in_transaction, (
            "this operation is not allowed during a database transaction, because it would roll "
            "the transaction back"
        )
        if os.lseek(self._wal, 0, os.SEEK_END) >= size:
            return
        (cache,) = self.execute("PRAGMA cache_size").fetchone()
        self.execute(f"PRAGMA cache_size={_SPILL_CACHE_PAGES}")
        self.execute("BEGIN IMMEDIATE")
        self.execute("CREATE TABLE filler (x)")
        filler_bytes = size + _SPILL_CACHE_PAGES * PAGE_BYTES  # The last pages stay in the cache.
        self.execute("INSERT INTO filler VALUES (zeroblob(?))", (filler_bytes,))
        self.execute("ROLLBACK")
        self.execute(f"PRAGMA cache_size={cache}")
        sync_file(self._wal)
        self._record_lengths()

    def vacuum(self, pages: int, *, max_wal_bytes: int = -1) -> None:
        """Return free pages to the file system. Call this only between transactions.

        Args:
            pages: The maximum number of pages.
            max_wal_bytes: Right after a checkpoint, also truncate the WAL to this size, unless -1.
        """
        assert not self.connection.in_transaction, (
            "this operation is not allowed during a database transaction, because it would "
            "commit the transaction"
        )
        self.connection.executescript(
            f"PRAGMA journal_size_limit={max_wal_bytes}; PRAGMA incremental_vacuum({pages});"
            "PRAGMA journal_size_limit=-1"
        )

    # -- sizes -------------------------------------------------------------------------------------
    def is_empty(self) -> bool:
        """Return whether the database has no tables."""
        return not self.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]

    def wal_pages(self) -> int:
        """Return the WAL's size in pages, including checkpointed and preallocated pages."""
        return os.lseek(self._wal, 0, os.SEEK_END) // PAGE_BYTES

    def pages(self) -> int:
        """Return the database's size in pages."""
        return int(self.execute("PRAGMA page_count").fetchone()[0])

    def free_pages(self) -> int:
        """Return the number of unused pages in the database."""
        return int(self.execute("PRAGMA freelist_count").fetchone()[0])

    def bytes_on_disk(self) -> int:
        """Return the size of the database and its WAL as of the last commit. Thread-safe."""
        return self._file_bytes + self._wal_bytes

    # -- closing -----------------------------------------------------------------------------------
    def close(self, *, orderly: bool = True) -> None:
        """Close the file. If `orderly`, first vacuum it and empty the WAL, as space permits."""
        if orderly and self.can_checkpoint():
            free_pages = self.free_pages()
            # Each page that moves into a free one is written to the WAL, and so is its parent.
            wal_bytes = 2 * min(free_pages, self.pages() - free_pages) * PAGE_BYTES
            if free_pages and self.can_grow(self.growth_bytes(self.pages()) + wal_bytes):
                self.vacuum(free_pages)
            self.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        elif orderly:
            # SQLite checkpoints when it closes, and would take the space that the next start needs.
            self.connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
        self._exit_stack.close()


def find_corruption(path: Path) -> str:
    """Check a closed file's integrity, and read all its rows. Return the first problem, or ""."""
    if not exists(path):
        return ""
    try:
        with closing(sqlite3.connect(path)) as file:
            file.execute("PRAGMA fullfsync=ON")  # The first read may roll back a transaction.
            (result,) = file.execute("PRAGMA integrity_check(1)").fetchone()
            # The integrity check accepts text that is not valid UTF-8, which Python cannot read.
            for (table,) in file.execute("SELECT name FROM sqlite_master WHERE type = 'table'"):
                file.execute(f'SELECT * FROM "{table}"').fetchall()
    except (sqlite3.Error, UnicodeDecodeError) as error:
        return str(error) if storage_error(path, error).exit_code is ExitCode.STORAGE_FAULT else ""
    return "" if result == "ok" else str(result)
