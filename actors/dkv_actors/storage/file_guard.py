"""Notices when another process deletes, renames or replaces a file that the node uses.

A process can go on writing to a deleted file, and everything in it is gone when the process ends.
So the stores call `check` before they report anything as durable.

This costs one system call as long as no file in the folder was created, deleted or renamed, because
each such change updates the folder's own ctime. Threads may share a guard.
"""

import os
import time
from pathlib import Path

from dkv.errors import ExitCode, FatalError

# After a change, each check compares all names for this long, because a second change may have the
# same ctime: its resolution is milliseconds at best, and two seconds at worst.
_COMPARE_S = 3.0


class FileGuard:
    """The files of one folder that must stay where they are."""

    def __init__(self, directory: Path) -> None:
        self._directory = str(directory)  # a Path would cost two calls in each check
        self._files: dict[str, tuple[int, int]] = {}
        self._changed_ns = 0  # the folder's ctime when its names were last compared
        self._compare_until = 0.0

    def add(self, path: Path) -> None:
        """From now on, `path` must lead to the file that is there now."""
        self._files[str(path)] = _identity(str(path))

    def remove(self, path: Path) -> None:
        """Forget this file. Call this before the node deletes it itself."""
        self._files.pop(str(path), None)

    def check(self) -> None:
        """Raise `Fault` if a name is gone or leads to another file."""
        try:
            changed_ns = os.stat(self._directory).st_ctime_ns
        except OSError as error:
            raise _moved(self._directory) from error
        if changed_ns != self._changed_ns:
            self._compare_until = time.monotonic() + _COMPARE_S
            self._changed_ns = changed_ns
        if self._compare_until:
            if time.monotonic() > self._compare_until:
                self._compare_until = 0.0
            self._compare()

    def _compare(self) -> None:
        for path, identity in list(self._files.items()):
            try:
                is_there = _identity(path) == identity
            except OSError:
                is_there = False
            if not is_there and self._files.get(path) == identity:  # another thread may delete it
                raise _moved(path)


def _identity(path: str) -> tuple[int, int]:
    found = os.stat(path)
    return found.st_dev, found.st_ino


def _moved(path: str) -> FatalError:
    return FatalError(
        ExitCode.FILES_CHANGED,
        f"{path} was deleted, renamed or replaced while the node ran, so the node stopped before "
        "it acknowledged more. Put back what was moved, then start it again: it then says whether "
        "anything is lost",
    )
