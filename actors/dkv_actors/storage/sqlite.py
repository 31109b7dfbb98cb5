"""Opens SQLite files safely, and turns SQLite's errors into `Fault`s. All files of a node that need
durability are opened here.

It sets the pragmas and reads them back, runs checkpoints, and notices when another process shortens
or removes the file or its WAL. Each of these traps was found by measuring:

* One connection writes and runs checkpoints: two that do can corrupt a WAL file (SQLite before
  3.51.3). A second one may read, if the file is `shared` by two threads.
* WAL with synchronous=FULL: with NORMAL, a power cut loses acknowledged data.
* locking_mode=EXCLUSIVE: no -shm file, and no other process can open the file. For a shared file,
  SQLite's file system layer `unix-excl` does the same for all connections of this process. These
  are POSIX locks: a process that closes *any* descriptor of a file loses all its locks on it. So
  this module opens its own descriptor before SQLite's, and closes it after. Nothing else in a node
  may open the file.
* If another process cuts the WAL short, the next commit extends it again, with a hole that hides
  all later commits. So the files' lengths are compared before each commit.
* A checkpoint inside a transaction, or with an open cursor, silently does nothing or raises. So it
  runs between COMMIT and BEGIN.
* `incremental_vacuum(n)` frees only one page with `execute`. It frees n pages with `executescript`,
  which however commits an open transaction.
"""

import os
import sqlite3
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from dkv.errors import ExitCode, FatalError
from dkv.host.files import sync_directory
from dkv_actors.storage.file_guard import FileGuard

PAGE_BYTES = 4096
VACUUM_PAGES = 256  # free pages that one step returns to the file system
_WAL_HEADER_BYTES = 32
_GROWING_CACHE_PAGES = 10  # while the WAL is made longer
_BUSY_S = 1.0  # how long to wait for a file that another process has open

# Must come first, so that no -shm file is created.
_EXCLUSIVE = ("locking_mode", "EXCLUSIVE", "exclusive")
_SHARED = ("locking_mode", "NORMAL", "normal")
_PRAGMAS: tuple[tuple[str, str, object], ...] = (
    ("page_size", "4096", 4096),
    ("auto_vacuum", "INCREMENTAL", 2),
    ("journal_mode", "WAL", "wal"),
    ("synchronous", "FULL", 2),
    ("cell_size_check", "ON", 1),
    ("mmap_size", "0", 0),
    ("wal_autocheckpoint", "0", 0),
    ("journal_size_limit", "-1", -1),  # otherwise some builds truncate the WAL by themselves
    ("secure_delete", "FAST", 2),  # otherwise some builds write each freed page into the WAL
    ("temp_store", "MEMORY", 2),
)


class Database:
    """A connection whose pragmas were verified. Only one thread may use it at a time. Files of the
    same folder should share a `guard`. If the file is `shared`, another thread can read through
    `reader`, which has a cache of its own."""

    def __init__(
        self, path: Path, cache_kib: int, guard: FileGuard | None = None, *, shared: bool = False
    ) -> None:
        self.path = path
        self._wal_path = path.with_name(path.name + "-wal")
        self._shared = shared
        self._guard = guard or FileGuard(path.parent)
        with ExitStack() as opened:
            try:
                self._open(cache_kib, opened)
            except (sqlite3.Error, OSError) as error:
                raise storage_error(path, error) from error
            except UnicodeDecodeError as error:  # sqlite3 cannot decode a damaged schema
                message = f"{path}: its schema is damaged. Keep this data directory for inspection"
                raise FatalError(ExitCode.STORAGE_FAULT, message) from error
            self._opened = opened.pop_all()

    def _open(self, cache_kib: int, opened: ExitStack) -> None:
        """Open the file, its WAL and the connection. `opened` closes them in reverse order."""
        self._sync_wal()
        self._file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        opened.callback(os.close, self._file)
        self._check_header()
        os.fsync(self._file)
        self.connection = self._connect(opened)
        self.execute = self.connection.execute
        self._configure(cache_kib)
        if self._shared:
            self.reader = self._connect(opened)
            for pragma in ("query_only=ON", "cell_size_check=ON", f"cache_size=-{cache_kib}"):
                self.reader.execute(f"PRAGMA {pragma}")
        self.was_empty = self.is_empty()  # this first read also creates the WAL
        self._wal = os.open(self._wal_path, os.O_RDWR | os.O_CLOEXEC)
        opened.callback(os.close, self._wal)
        self._note_lengths()
        for path in (self.path, self._wal_path):
            self._guard.add(path)
            opened.callback(self._guard.remove, path)
        sync_directory(self.path.parent)

    def _connect(self, opened: ExitStack) -> sqlite3.Connection:
        address = self.path.absolute().as_uri() + ("?vfs=unix-excl" if self._shared else "")
        connection = sqlite3.connect(
            address, timeout=_BUSY_S, isolation_level=None, check_same_thread=False, uri=True
        )
        opened.callback(connection.close)
        return connection

    def _sync_wal(self) -> None:
        """Sync an existing WAL before SQLite reads it. A process that was killed during a commit
        may have written the commit without a sync; this process would see it as committed and
        acknowledge it. Raises `Fault` if there is a WAL without its file, because SQLite would
        delete it."""
        self._has_wal = False
        if not self._wal_path.exists():
            return
        wal = os.open(self._wal_path, os.O_RDWR | os.O_CLOEXEC)
        try:
            os.fsync(wal)
            self._has_wal = os.fstat(wal).st_size > _WAL_HEADER_BYTES
        finally:
            os.close(wal)
        if self._has_wal and not self.path.exists():
            raise FatalError(
                ExitCode.STORAGE_FAULT,
                f"{self.path} is missing, but {self._wal_path.name} is there: put the missing file "
                "back. If it is gone for good, this disk has lost data that it acknowledged: keep "
                "the directory for inspection",
            )

    def _header(self) -> bytes:
        return os.pread(self._file, 100, 0)

    def _check_header(self) -> None:
        """Raise `Fault` if the file's header is damaged. With a WAL, SQLite would not notice it:
        it would restore the header from it at close, so nothing would be left to inspect. (And this
        module would report a file that cannot be put into WAL mode.)"""
        valid = [b"\2\2"] if self._has_wal else [b"\2\2", b"", b"\0\0", b"\1\1"]  # or unfinished
        if self._header()[18:20] not in valid:
            raise FatalError(
                ExitCode.STORAGE_FAULT,
                f"{self.path}: its header is damaged. Keep this data directory for inspection",
            )

    def _configure(self, cache_kib: int) -> None:
        pragmas = (_SHARED if self._shared else _EXCLUSIVE, *_PRAGMAS)
        for name, value, _expected in pragmas:
            self.execute(f"PRAGMA {name}={value}")
        for name, _value, expected in pragmas:
            row = self.execute(f"PRAGMA {name}").fetchone()
            found = row[0] if row else 0  # mmap_size returns no row if it is compiled out
            if found != expected:
                raise FatalError(
                    ExitCode.STORAGE_FAULT,
                    f"{self.path}: SQLite did not accept PRAGMA {name}: it is {found!r}",
                )
        if self._header()[18:20] != b"\2\2":  # SQLite does not report a sync that fails here
            raise FatalError(
                ExitCode.DISK_UNWRITABLE, f"{self.path}: it could not be put into WAL mode"
            )
        self.execute(f"PRAGMA cache_size=-{cache_kib}")

    # -- commits -----------------------------------------------------------------------------------
    def check_lengths(self) -> None:
        """Call this before a commit. Raises `Fault` if another process has changed the length of
        the file or its WAL."""
        file = os.lseek(self._file, 0, os.SEEK_END)
        wal = os.lseek(self._wal, 0, os.SEEK_END)
        if file != self._file_bytes or wal < self._wal_bytes:
            shorter = self.path if file != self._file_bytes else self._wal_path
            raise FatalError(
                ExitCode.FILES_CHANGED,
                f"{shorter} was shortened or overwritten while the node ran, so the node stopped "
                "before it acknowledged more. Start it again: it then says whether data is lost",
            )

    def check_paths(self) -> None:
        """Call this after a commit, before it is acknowledged. Raises `Fault` if a file of the
        folder was deleted, renamed or replaced. Before that it runs a checkpoint: if the WAL was
        deleted, its content would be lost otherwise."""
        self._wal_bytes = os.lseek(self._wal, 0, os.SEEK_END)
        try:
            self._guard.check()
        except FatalError:
            with suppress(sqlite3.Error):
                self.checkpoint()
            raise

    def _note_lengths(self) -> None:
        self._file_bytes = os.lseek(self._file, 0, os.SEEK_END)
        self._wal_bytes = os.lseek(self._wal, 0, os.SEEK_END)

    # -- between transactions ----------------------------------------------------------------------
    def checkpoint(self) -> int:
        """Copy the WAL into the file. Only between transactions. Returns how many of its pages are
        left because a reader still needs the file as it was."""
        assert not self.connection.in_transaction, "a checkpoint would do nothing"
        busy, pages, done = self.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        assert not busy, "another connection has this file open"
        self._note_lengths()
        return int(pages - done)

    def grow_wal(self, size: int) -> None:
        """Let the WAL have at least `size` bytes, so that commits need not make it longer. Only
        between transactions.

        A transaction that is larger than the cache writes pages into the WAL before it ends. This
        one is rolled back: its pages have no meaning, and the next commits overwrite them."""
        assert not self.connection.in_transaction, "it would be rolled back"
        if os.lseek(self._wal, 0, os.SEEK_END) >= size:
            return
        (cache,) = self.execute("PRAGMA cache_size").fetchone()
        self.execute(f"PRAGMA cache_size={_GROWING_CACHE_PAGES}")
        self.execute("BEGIN IMMEDIATE")
        self.execute("CREATE TABLE filler (x)")
        more = size + _GROWING_CACHE_PAGES * PAGE_BYTES  # the last pages stay in the cache
        self.execute("INSERT INTO filler VALUES (zeroblob(?))", (more,))
        self.execute("ROLLBACK")
        self.execute(f"PRAGMA cache_size={cache}")
        os.fsync(self._wal)
        self._note_lengths()

    def vacuum(self, pages: int, *, wal_bytes_max: int = -1) -> None:
        """Give up to `pages` free pages back to the file system. Only between transactions. Right
        after a checkpoint, this also cuts the WAL to `wal_bytes_max` (-1: it keeps its size)."""
        assert not self.connection.in_transaction, "executescript would commit what is open"
        self.connection.executescript(
            f"PRAGMA journal_size_limit={wal_bytes_max}; PRAGMA incremental_vacuum({pages});"
            "PRAGMA journal_size_limit=-1"
        )

    # -- sizes -------------------------------------------------------------------------------------
    def is_empty(self) -> bool:
        """Whether it has no tables yet."""
        return not self.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]

    def wal_pages(self) -> int:
        """The WAL's size in pages. Some may be in the file already, or have no meaning."""
        return os.lseek(self._wal, 0, os.SEEK_END) // PAGE_BYTES

    def pages(self) -> int:
        return int(self.execute("PRAGMA page_count").fetchone()[0])

    def free_pages(self) -> int:
        return int(self.execute("PRAGMA freelist_count").fetchone()[0])

    def bytes_on_disk(self) -> int:
        """The size of the file and its WAL after the last commit. Any thread may ask."""
        return self._file_bytes + self._wal_bytes

    # -- closing -----------------------------------------------------------------------------------
    def close(self, *, orderly: bool = True) -> None:
        """Close the file. If `orderly`, first free all unused pages and empty the WAL."""
        if orderly:
            if self.free_pages():
                self.vacuum(self.free_pages())
            self.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        self._opened.close()


def find_corruption(path: Path) -> str:
    """What SQLite finds wrong with a file, which must not be open; empty if it is intact."""
    if not path.exists():
        return ""
    try:
        with closing(sqlite3.connect(path)) as file:
            (found,) = file.execute("PRAGMA integrity_check(1)").fetchone()
    except (sqlite3.Error, UnicodeDecodeError) as error:
        return str(error) if storage_error(path, error).exit_code is ExitCode.STORAGE_FAULT else ""
    return "" if found == "ok" else str(found)


def storage_error(path: Path, error: BaseException) -> FatalError:
    """The `Fault` for an error of SQLite or the file system. Any such error ends the node: the
    transaction is gone, and a failed fsync must not be repeated (the kernel has dropped the
    pages)."""
    text = str(error)
    if "locked" in text:
        message = (
            f"{path} is open in another process: nothing else may open a node's files, not even "
            "through a hard link"
        )
        return FatalError(ExitCode.LOCKED, message)
    if "full" in text:
        message = f"{path}: the disk is full ({text}). Free space, then start the node again"
        return FatalError(ExitCode.DISK_UNWRITABLE, message)
    if "readonly" in text or "I/O error" in text or "unable to open" in text:
        message = f"{path}: the disk cannot be written ({text}). Check its file system and logs"
        return FatalError(ExitCode.DISK_UNWRITABLE, message)
    return FatalError(
        ExitCode.STORAGE_FAULT, f"{path}: {text}. Keep this data directory for inspection"
    )
