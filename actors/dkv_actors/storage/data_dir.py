"""A node's data directory: creates and locks it, and opens its files.

The lock keeps a second process out. These files may be there:

    lock  watermark  log.db  state.db  reserve  local_settings.db
    state.N.db    a snapshot that is being received; once it is installed, it is the state
    *.damaged     a damaged file that the node did not need, and renamed
    former/       the files of earlier memberships (former.py)
"""

import fcntl
import os
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.host.files import sync_directory
from dkv_actors.storage.disk_space import FileDiskSpace, has_free_space
from dkv_actors.storage.file_guard import FileGuard
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_actors.storage.state_db import SqliteStateStore
from dkv_actors.storage.watermark import FileWatermarkStore

# Without the lock file: it does not show that there is data, and exists before this is checked.
_WRITTEN = ("watermark", "log.db*", "state*.db*", "reserve", "local_settings.db*", "crash-*.py")


def list_node_files(directory: Path) -> list[Path]:
    """The files in a folder that a node may have written. Other files do not matter: a new volume
    may contain `lost+found` or `.snapshot`."""
    return sorted({path for pattern in _WRITTEN for path in directory.glob(pattern)})


def check_no_node_files(directory: Path) -> None:
    """Raise `Misconfigured` if a folder may contain a node's data."""
    found = list_node_files(directory)
    if found:
        names = ", ".join(path.name for path in found[:4])
        raise Misconfigured(
            f"{directory} is a node's data directory already (it holds {names}), and a backup is "
            "never restored over existing data. Give a new directory, or move these files away"
        )


def open_state(
    directory: Path,
    disk: int,
    guard: FileGuard | None = None,
    wake: Callable[[], None] = lambda: None,
) -> tuple[SqliteStateStore, list[SqliteStateStore], dict[Path, FatalError]]:
    """Open all state files of a folder. Returns the state; the other intact files (an older state,
    or a snapshot that is not installed); and the damaged ones.

    Raises `Fault` if no file is intact. Otherwise a damaged file is no loss, because the start
    checks compare the state with the log."""
    stores = []
    damaged = dict[Path, FatalError]()
    for path in sorted([*directory.glob("state.db"), *directory.glob("state.*.db")]):
        try:
            stores.append(SqliteStateStore(path, disk, guard, wake))
        except FatalError as fault:
            if fault.exit_code is not ExitCode.STORAGE_FAULT:
                raise
            damaged[path] = fault
    whole = [t for t in stores if t.meta().snapshot_index or t.path.name == "state.db"]
    if not whole and damaged:
        raise next(iter(damaged.values()))
    if not whole:
        whole = [SqliteStateStore(directory / "state.db", disk, guard, wake)]
    state = max(whole, key=lambda store: store.meta().applied_index)
    return state, [store for store in stores if store is not state], damaged


class DataDirectory:
    """A data directory that this process has locked, until `close` or its end."""

    def __init__(
        self,
        directory: Path,
        warn: Callable[[str], None] = lambda _words: None,
        wake: Callable[[], None] = lambda: None,
    ) -> None:
        """Raises `Fault` if the folder cannot be written or is in use. `warn` gets a sentence when
        a damaged file was renamed. `wake` is called, from any thread, when a commit of the state
        has ended."""
        self.path = directory
        self._warn = warn
        self._wake = wake
        self.guard = FileGuard(directory)
        self._stores: list[SqliteLogStore | SqliteStateStore] = []
        self._deleter = ThreadPoolExecutor(1, "deleting")  # a large file takes longer than a turn
        self._deletions: list[Future[None]] = []
        self._deleting_since_us = 0
        self.log: SqliteLogStore | None = None  # once it is open
        try:
            if not directory.exists():
                directory.mkdir(mode=0o700, parents=True)
                sync_directory(directory.parent)
            self._lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            self._lock_it()
            os.ftruncate(self._lock, 0)
            os.pwrite(self._lock, f"{os.getpid()}\n".encode(), 0)
            self.guard.add(directory / "lock")
        except OSError as error:
            raise FatalError(
                ExitCode.DISK_UNWRITABLE,
                f"{directory} cannot be written: {error.strerror}. Check --data-dir, its owner and "
                "its file system",
            ) from error

    def _lock_it(self) -> None:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = os.pread(self._lock, 32, 0).decode("ascii", "replace").strip()
            raise FatalError(
                ExitCode.LOCKED,
                f"{self.path} is in use by another process{f' ({holder})' if holder else ''}: "
                "each node needs a data directory of its own",
            ) from error

    def log_store(self) -> SqliteLogStore:
        log_store = SqliteLogStore(self.path / "log.db", self.guard)
        if log_store.is_new and any(self.path.glob("state*.db")):
            raise FatalError(
                ExitCode.STORAGE_FAULT,
                f"{self.path} has a state.db, but its log.db is empty. If log.db was moved away, "
                "put it back. If `dkv restore` was interrupted, empty the directory and restore "
                "again. Otherwise this disk has lost data that it acknowledged: replace the member",
            )
        self._stores.append(log_store)
        self.log = log_store
        return log_store

    def disk_id(self) -> int:
        """The disk id in the open log; 0 if it has none. No actor may be running."""
        hard = self.log.hard_state() if self.log else None
        return hard.disk_id if hard else 0

    def watermark_store(self) -> FileWatermarkStore:
        watermark_store = FileWatermarkStore(self.path / "watermark")
        self.guard.add(self.path / "watermark")
        return watermark_store

    def disk_space(self, warn: Callable[[str], None]) -> FileDiskSpace:
        return FileDiskSpace(self.path, self._unsettled, self._prepared, warn)

    def _unsettled(self) -> int:
        return sum(store.pending_bytes for store in self._stores)

    def _prepared(self) -> int:
        return self.log.preallocated_bytes if self.log else 0

    def has_space_for(self, size: int) -> bool:
        return has_free_space(self.path, size + self._unsettled())

    # -- the state, and a snapshot that is being received ------------------------------------------
    def state_store(self, disk: int) -> SqliteStateStore:
        """Open the newest intact state, and delete older ones. (A file is never renamed to
        state.db, because its WAL would keep the old name.)"""
        self._disk = disk
        self._state, others, damaged = open_state(self.path, disk, self.guard, self._wake)
        for path, fault in damaged.items():
            self._set_aside(path, fault)
        unfinished = [t for t in others if not t.meta().applied_index and t.path.name != "state.db"]
        self._staged = unfinished.pop() if unfinished else None
        self._stores += [t for t in (self._state, self._staged) if t is not None]
        for store in others:
            if store is not self._staged:
                self._delete(store)
        self._await_deletions()
        return self._state

    def _set_aside(self, path: Path, fault: FatalError) -> None:
        aside = path.with_name(f"{path.name}.damaged")
        os.replace(path, aside)
        path.with_name(f"{path.name}-wal").unlink(missing_ok=True)
        self._warn(f"{path} is not needed. It was damaged, and is called {aside.name} now: {fault}")

    @property
    def state(self) -> SqliteStateStore:
        """The state that is in use now. Another one after a snapshot was installed."""
        return self._state

    def staged(self) -> SqliteStateStore | None:
        return self._staged

    def stage(self, number: int) -> SqliteStateStore:
        self.discard()
        self._await_deletions()  # one may be of this name
        path = self.path / f"state.{number}.db"
        self._staged = SqliteStateStore(path, self._disk, self.guard, self._wake)
        self._stores.append(self._staged)
        return self._staged

    def adopt(self) -> None:
        assert self._staged is not None, "nothing was installed"
        old = self._state
        self._state = self._staged
        self._staged = None
        self._delete(old)

    def discard(self) -> None:
        if self._staged is not None:
            self._delete(self._staged)
            self._staged = None

    def _delete(self, store: SqliteStateStore) -> None:
        if store in self._stores:
            self._stores.remove(store)
        self._deletions.append(self._deleter.submit(self._close_and_unlink, store))

    def _close_and_unlink(self, store: SqliteStateStore) -> None:
        self._deleting_since_us = time.monotonic_ns() // 1_000
        try:
            store.close(orderly=False)
            for path in (store.path.with_name(f"{store.path.name}-wal"), store.path):
                path.unlink(missing_ok=True)
            sync_directory(self.path)
        finally:
            self._deleting_since_us = 0

    def snapshot_busy_since_us(self) -> int:
        """Return when the current step of writing a snapshot, or of deleting the file that it
        replaced, began (monotonic); 0 if there is none. Any thread may call this."""
        staged = self._staged
        return self._deleting_since_us or (staged.busy_since_us if staged else 0)

    def _await_deletions(self) -> None:
        """Raises what one of them has raised. A file that is left is deleted at the next start."""
        while self._deletions:
            self._deletions.pop().result()

    def close(self) -> None:
        self._deleter.shutdown()
        os.close(self._lock)
