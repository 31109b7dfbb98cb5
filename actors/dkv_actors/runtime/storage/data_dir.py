"""Creates and locks a node's data directory, and opens its files.

The directory may contain:

    lock               keeps other processes out
    log.db             the Raft log, term and vote (`log_db`)
    watermark          detects a truncated or outdated log.db (`watermark`)
    state.db           the key-value state (`state_db`)
    state.N.db         a snapshot that is being received; once installed, it replaces state.db
    reserve            space that is released when the disk fills up (`disk_space`)
    local_settings.db  cached member addresses (`local_settings`)
    unfinished         marks a restore that has not completed (`restore`)
    *.damaged          corrupt files that the node did not need
    former/            old files, set aside when the node rejoined as a new member (`archive`)
    .gitignore         hides the directory from git, unless it is shared with other files
"""

import errno
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dkv._errors import REPLACE_MEMBER_ADVICE, ExitCode, FatalError, Misconfigured
from dkv._git.exclusion import GITIGNORE, exclude_matching, ignore_directory
from dkv._host.clock import monotonic_us
from dkv._host.file_lock import lock_file
from dkv._host.files import exists, list_matching, sync_directory
from dkv._host.shared_directories import check_directory, find_entry
from dkv._text.advice import quote_argument
from dkv_actors.core.log_store import HardState
from dkv_actors.core.messages.messages import LogLine
from dkv_actors.runtime.storage.disk_space import FileDiskSpace, has_free_space
from dkv_actors.runtime.storage.file_guard import FileGuard
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from dkv_actors.runtime.storage.watermark import FileWatermarkStore

# The lock file is not listed: it contains no data, and exists before the directory is checked.
_NODE_FILE_PATTERNS = (
    "watermark",
    "log.db*",
    "state*.db*",
    "reserve",
    "local_settings.db*",
    "crash-*.py",
)
_OWN_PATTERNS = (*_NODE_FILE_PATTERNS, "lock", "unfinished", "former")


def list_node_files(directory: Path) -> list[Path]:
    """Return the files that a node may have written, ignoring others such as `lost+found`."""
    return list_matching(directory, *_NODE_FILE_PATTERNS)


def has_log(directory: Path) -> bool:
    """Return whether a node has already used the directory."""
    with suppress(OSError):
        return (directory / "log.db").stat().st_size > 0
    return False


def open_lock(directory: Path) -> int:
    """Open or create the directory's file `lock`, and return its descriptor.

    Raises:
        OSError: It cannot be opened, or is a link, which another user could aim at any file.
    """
    path = directory / "lock"
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        if os.path.islink(path):
            raise OSError(errno.ELOOP, f"{path} is a symbolic link, so remove it") from error
        raise


def _check_not_planted(directory: Path) -> None:
    """Raise `OSError` if another user may have planted the directory, or a node's file in it."""
    check_directory(directory)
    for path in directory.glob("*"):
        if any(map(path.match, ("lock", "unfinished", *_NODE_FILE_PATTERNS))):
            find_entry(path)


def _create_directory(directory: Path, *, parents: bool) -> None:
    if not (parents or exists(directory.parent)):
        parent = str(directory.parent)
        raise FatalError(
            ExitCode.DISK_UNWRITABLE,
            f"cannot create data directory {directory}: {parent} does not exist; mount its "
            f"volume, or check --data-dir. For a new node, run "
            f"`mkdir -p {quote_argument(parent, 'DIR')}`",
        )
    directory.mkdir(mode=0o700, parents=parents)
    sync_directory(directory.parent)


def _hide_from_git(directory: Path) -> None:
    """Keep the node's files out of git, but none of the user's."""
    patterns = (*_OWN_PATTERNS, GITIGNORE, "lost+found")
    is_shared = any(not any(map(path.match, patterns)) for path in directory.iterdir())
    # A user who names the directory "." works in it, even if it is still empty.
    if is_shared or directory == Path():
        exclude_matching(directory, *_OWN_PATTERNS)
    else:
        ignore_directory(directory)


def check_no_node_files(directory: Path) -> None:
    """Raise `Misconfigured` if the directory may contain a node's data."""
    paths = list_node_files(directory)
    if paths:
        names = ", ".join(path.name for path in paths[:4])
        raise Misconfigured(
            f"cannot restore into {directory}: it already contains node data ({names}); choose a "
            "new directory, or move these files elsewhere"
        )


class StateFiles(NamedTuple):
    """The state databases that were found in a data directory.

    Attributes:
        current: The newest complete state.
        others: Older states and partially received snapshots.
        corrupt: The error for each file that could not be opened.
    """

    current: SqliteStateStore
    others: list[SqliteStateStore]
    corrupt: dict[Path, FatalError]


def open_state(
    directory: Path,
    disk_id: int,
    guard: FileGuard | None = None,
    wake: Callable[[], None] = lambda: None,
) -> StateFiles:
    """Open all state databases in a directory, creating state.db if there is no state yet.

    A corrupt file is skipped, so the chosen state may be older than the one that the node last
    used. That is safe, because `start_checks` later verifies that the state fits the log.

    Args:
        directory: The data directory.
        disk_id: This node's disk id, which is stored in a new state.db.
        guard: Passed to `SqliteStateStore`.
        wake: Passed to `SqliteStateStore`.

    Returns:
        The databases. The caller must close them.

    Raises:
        FatalError: A file is corrupt and no complete state remains, or the disk has failed.
    """
    stores = []
    corrupt: dict[Path, FatalError] = {}
    for path in list_matching(directory, "state.db", "state.*.db"):
        try:
            stores.append(SqliteStateStore(path, disk_id, guard, wake))
        except FatalError as error:
            if error.exit_code is not ExitCode.STORAGE_FAULT:
                raise
            corrupt[path] = error
    # `snapshot_index` is set only once a snapshot has been received completely.
    complete_states = [
        store for store in stores if store.meta().snapshot_index or store.path.name == "state.db"
    ]
    if not complete_states and corrupt:
        raise next(iter(corrupt.values()))
    if not complete_states:
        complete_states = [SqliteStateStore(directory / "state.db", disk_id, guard, wake)]
    state = max(complete_states, key=lambda store: store.meta().applied_index)
    return StateFiles(state, [store for store in stores if store is not state], corrupt)


def read_hard_state(directory: Path, log_store: SqliteLogStore) -> HardState:
    """Return the hard state of a stopped node's directory, or raise `FatalError` if it has none."""
    hard_state = log_store.hard_state()
    if hard_state is None:
        _refuse_state_without_log(directory)
        message = "the data directory was never fully initialised; it is safe to empty it"
        raise FatalError(ExitCode.STORAGE_FAULT, message)
    return hard_state


def _refuse_state_without_log(directory: Path) -> None:
    if list_matching(directory, "state*.db"):
        raise FatalError(
            ExitCode.STORAGE_FAULT,
            f"{directory} contains state.db, but log.db is missing or empty. If log.db was "
            "moved, put it back. Otherwise the node has lost data; replace it with `dkvctl "
            "member replace NAME`",
        )


class DataDirectory:
    """A data directory that this process has locked. Implements `Stores`.

    Args:
        directory: The path, which is created if necessary.
        warn: Called with a message when a corrupt file has been renamed.
        wake: Called from a background thread when a commit of the state has completed.
        create_parents: Whether to create missing parents too. A node must not: they may be on a
            volume that is not mounted, and it would then start without its data.

    Attributes:
        path: The directory's path.
        guard: Detects when another process deletes or replaces the open files.
        log: The log store, once `log_store` has opened it.
        watermark: The watermark store, once `watermark_store` has opened it.

    Raises:
        FatalError: The directory cannot be created or written, or is in use.
    """

    def __init__(
        self,
        directory: Path,
        warn: Callable[[str], None] = lambda _message: None,
        wake: Callable[[], None] = lambda: None,
        *,
        create_parents: bool = False,
    ) -> None:
        self.path = directory
        self._warn = warn
        self._wake = wake
        self.guard = FileGuard(directory)
        self._disk_space: FileDiskSpace | None = None
        self._stores: list[SqliteLogStore | SqliteStateStore] = []
        # Deleting a large file would block the event loop for too long.
        self._deleter = ThreadPoolExecutor(1, "deleting")
        self._deletions: list[Future[None]] = []
        self._deleting_since_us = 0
        self.log: SqliteLogStore | None = None
        self.watermark: FileWatermarkStore | None = None
        try:
            # Owners change for harmless reasons in containers, which must not cost a node its data.
            if not has_log(directory):
                _check_not_planted(directory)
            if not exists(directory):
                _create_directory(directory, parents=create_parents)
            self._lock = open_lock(directory)
            self._acquire_lock()
            # The pid only improves an error message. On a full disk, the node must get far enough
            # to release its reserve.
            with suppress(OSError):
                os.ftruncate(self._lock, 0)
                os.pwrite(self._lock, f"{os.getpid()}\n".encode(), 0)
            self.guard.add(directory / "lock")
            _hide_from_git(directory)
        except OSError as error:
            raise FatalError(
                ExitCode.DISK_UNWRITABLE,
                f"cannot write to data directory {directory}: {error.strerror}; check --data-dir, "
                "its permissions and its file system",
            ) from error

    def _acquire_lock(self) -> None:
        try:
            lock_file(self._lock)
        except BlockingIOError as error:
            holder = os.pread(self._lock, 32, 0).decode("ascii", "replace").strip()
            owner = f" (pid {holder})" if holder else ""
            raise FatalError(
                ExitCode.LOCKED,
                f"data directory {self.path} is in use by another process{owner}; stop that "
                "process or choose a different --data-dir",
            ) from error

    def log_store(self) -> SqliteLogStore:
        """Open or create log.db.

        Raises:
            FatalError: The file cannot be opened, or is empty although a state exists.
        """
        log_store = SqliteLogStore(self.path / "log.db", self.guard)
        if log_store.is_new:
            _refuse_state_without_log(self.path)
        self._stores.append(log_store)
        self.log = log_store
        return log_store

    def disk_id(self) -> int:
        """Return the directory's id from the open log, or 0. The actors must not be running."""
        hard_state = self.log.hard_state() if self.log else None
        return hard_state.disk_id if hard_state else 0

    def watermark_store(self) -> FileWatermarkStore:
        """Open or create the watermark file."""
        self.watermark = FileWatermarkStore(self.path / "watermark")
        self.guard.add(self.path / "watermark")
        return self.watermark

    def disk_space(self, log: Callable[[LogLine], None]) -> FileDiskSpace:
        """Return a free-space monitor that reports problems to `log`."""
        self._disk_space = FileDiskSpace(
            self.path, self._pending_bytes, self._preallocated_bytes, log
        )
        return self._disk_space

    @property
    def free_bytes(self) -> int | None:
        """The last measured free space. Thread-safe, and does not block if the disk hangs."""
        return self._disk_space.free_bytes if self._disk_space else None

    def _pending_bytes(self) -> int:
        return sum(store.pending_bytes for store in self._stores)

    def _preallocated_bytes(self) -> int:
        return self.log.preallocated_bytes if self.log else 0

    def has_space_for(self, size: int) -> bool:
        """Return whether `size` more bytes would leave enough free disk space."""
        return has_free_space(self.path, size + self._pending_bytes())

    # -- the state, and a snapshot that is being received ------------------------------------------
    def state_store(self, disk_id: int) -> SqliteStateStore:
        """Open the newest intact state and delete older ones.

        That state may be an installed snapshot, which keeps the name state.N.db. Renaming it to
        state.db would separate it from its WAL, which SQLite finds by the database's file name.
        """
        self._disk_id = disk_id
        self._state, others, corrupt = open_state(self.path, disk_id, self.guard, self._wake)
        for path, error in corrupt.items():
            self._quarantine(path, error)
        partial_snapshots = [
            store
            for store in others
            if not store.meta().applied_index and store.path.name != "state.db"
        ]
        self._staged = partial_snapshots.pop() if partial_snapshots else None
        self._stores += [store for store in (self._state, self._staged) if store is not None]
        for store in others:
            if store is not self._staged:
                self._delete(store)
        self._await_deletions()
        return self._state

    def _quarantine(self, path: Path, error: FatalError) -> None:
        new_path = path.with_name(f"{path.name}.damaged")
        os.replace(path, new_path)
        path.with_name(f"{path.name}-wal").unlink(missing_ok=True)
        cause = str(error).removesuffix(f". {REPLACE_MEMBER_ADVICE}")
        self._warn(
            f"renamed the corrupt file {path} to {new_path.name}; the node can run without it "
            f"(original error: {cause})"
        )

    @property
    def state(self) -> SqliteStateStore:
        """The current state store, which changes when a snapshot is installed."""
        return self._state

    def staged(self) -> SqliteStateStore | None:
        """Return the store of a partially received snapshot, if there is one."""
        return self._staged

    def stage(self, number: int) -> SqliteStateStore:
        """Create state.NUMBER.db for an incoming snapshot, discarding any unfinished snapshot."""
        self.discard()
        self._await_deletions()  # A pending deletion may be for a file with the same name.
        path = self.path / f"state.{number}.db"
        self._staged = SqliteStateStore(path, self._disk_id, self.guard, self._wake)
        self._stores.append(self._staged)
        return self._staged

    def adopt(self) -> None:
        """Make the staged snapshot the current state, and delete the old state."""
        assert self._staged is not None, "cannot install a snapshot because none has been received"
        old = self._state
        self._state = self._staged
        self._staged = None
        self._delete(old)

    def discard(self) -> None:
        """Delete the staged snapshot, if there is one."""
        if self._staged is not None:
            self._delete(self._staged)
            self._staged = None

    def _delete(self, store: SqliteStateStore) -> None:
        if store in self._stores:
            self._stores.remove(store)
        self._deletions.append(self._deleter.submit(self._close_and_unlink, store))

    def _close_and_unlink(self, store: SqliteStateStore) -> None:
        self._deleting_since_us = monotonic_us()
        try:
            store.close(orderly=False)
            for path in (store.path.with_name(f"{store.path.name}-wal"), store.path):
                path.unlink(missing_ok=True)
            sync_directory(self.path)
        finally:
            self._deleting_since_us = 0

    def snapshot_busy_since_us(self) -> int:
        """Return the monotonic start time of the current snapshot I/O step, or 0. Thread-safe.

        This covers both writing a snapshot and deleting the file that it replaced.
        """
        staged = self._staged
        return self._deleting_since_us or (staged.busy_since_us if staged else 0)

    def _await_deletions(self) -> None:
        """Wait for pending deletions and raise their errors. The next start removes leftovers."""
        while self._deletions:
            self._deletions.pop().result()

    def close(self) -> None:
        """Release the lock. The stores are closed by their users."""
        self._deleter.shutdown()
        os.close(self._lock)
