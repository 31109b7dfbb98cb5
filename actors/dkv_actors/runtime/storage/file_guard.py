"""Detects when another process deletes, renames or replaces a file that the node has open.

Writes to a deleted file succeed, but are lost when the process exits. So the stores call
`FileGuard.check` before they report anything as durable.

A check normally costs one system call, because creating, deleting or renaming a file updates the
ctime of its directory.

inotify would be no cheaper, exists only on Linux, and is limited in containers.
"""

import errno
import os
import time
from pathlib import Path

from dkv._errors import ExitCode, FatalError
from dkv_actors.runtime.storage.errors import storage_error

# After the directory changes, every check compares all files for this long, because a second change
# may get the same ctime. Its resolution ranges from milliseconds to two seconds.
_FULL_CHECK_WINDOW_S = 3.0
_MISSING_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)


class FileGuard:
    """Guards a set of files in one directory. Threads may share a guard."""

    def __init__(self, directory: Path) -> None:
        self._directory = str(directory)  # os.stat is faster with a str than with a Path.
        self._files: dict[str, tuple[int, int]] = {}  # Device and inode number by path.
        self._ctime_ns = 0  # The directory's ctime at the last check.
        self._compare_until = 0.0

    def add(self, path: Path) -> None:
        """Require `path` to keep referring to the file that it refers to now."""
        self._files[str(path)] = _identity(str(path))

    def remove(self, path: Path) -> None:
        """Stop guarding a file. Call this before deleting the file on purpose."""
        self._files.pop(str(path), None)

    def check(self) -> None:
        """Raise `FatalError` if a guarded path is missing, inaccessible or a different file."""
        try:
            ctime_ns = os.stat(self._directory).st_ctime_ns
        except OSError as error:
            _raise_unless_missing(self._directory, error)
            raise _files_changed_error(self._directory) from error
        if ctime_ns != self._ctime_ns:
            self._compare_until = time.monotonic() + _FULL_CHECK_WINDOW_S
            self._ctime_ns = ctime_ns
        if self._compare_until:
            if time.monotonic() > self._compare_until:
                self._compare_until = 0.0
            self._compare()

    def _compare(self) -> None:
        for path, identity in list(self._files.items()):
            try:
                is_unchanged = _identity(path) == identity
            except OSError as error:
                _raise_unless_missing(path, error)
                is_unchanged = False
            # Another thread may have stopped guarding the file and deleted it in the meantime.
            if not is_unchanged and self._files.get(path) == identity:
                raise _files_changed_error(path)


def _identity(path: str) -> tuple[int, int]:
    stat = os.stat(path)
    return stat.st_dev, stat.st_ino


def _raise_unless_missing(path: str, error: OSError) -> None:
    if error.errno not in _MISSING_ERRNOS:
        raise storage_error(Path(path), error) from error


def _files_changed_error(path: str) -> FatalError:
    return FatalError(
        ExitCode.FILES_CHANGED,
        f"{path} was deleted, renamed or replaced while the node was running. If it was moved, "
        "put it back. Then restart the node; it will check for data loss at startup",
    )
