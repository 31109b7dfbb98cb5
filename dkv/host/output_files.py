"""Writes the files of commands. `-` is standard output.

A new file is either complete or absent. It is written beside its final place, under a temporary
name:

1. `NAME.XXXXXXXX.partial` is created, and locked while it is written.
2. When it is completely on disk, it gets its final name. An older file with that name stays until
   then.
3. After an error it is deleted. A run that was killed leaves it behind, unlocked; the next run for
   the same name deletes it.

Standard output, pipes and devices are written directly.
"""

import errno
import fcntl
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from dkv.host.files import FileError, inherited_descriptor, is_same_file, sync_directory

_PARTIAL = ".partial"
# Errors when the folder allows no new file, or the target is a mounted file.
_NO_DRAFT = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EBUSY)
_NAME_LETTERS = 50  # of the final name in the temporary one, so that this is never too long


def is_stream(path: Path) -> bool:
    """Whether the path stands for an open file of this process, such as `-` or /dev/fd/3."""
    return inherited_descriptor(path, 0) is not None


def is_stdout(path: Path) -> bool:
    """Whether this is standard output. Then messages for people go to standard error."""
    return inherited_descriptor(path, 1) == 1


@contextmanager
def open_output(
    path: Path, *, replace: bool = False, mode: int = 0o600, exists_hint: str = "move it away"
) -> Iterator[IO[bytes]]:
    """A stream that becomes the file `path`, complete and durable, when the block ends.

    If the block ends with an exception, an older file stays as it was. `replace`: an older file may
    be replaced; the new one gets its mode. `exists_hint`: what a person can do if it may not. Raises
    `FileError`.
    """
    try:
        with _target(path, replace, mode) as stream:
            yield stream
    except BrokenPipeError:  # the reader has closed the pipe; the caller handles that
        raise
    except FileExistsError:
        message = f"{path} exists already: give another name, or {exists_hint}"
        raise FileError(message) from None
    except OSError as error:
        message = f"{path} cannot be written: {error.strerror}"
        if error.errno in _NO_DRAFT and path.is_file() and os.access(path, os.W_OK):
            message += " (no new file can be made beside it); use - and redirect the output there"
        raise FileError(message) from error


@contextmanager
def _target(path: Path, replace: bool, mode: int) -> Iterator[IO[bytes]]:
    number = inherited_descriptor(path, 1)
    if number is not None or _is_special(path):
        sys.stdout.flush()
        with open(path if number is None else os.dup(number), "wb") as stream:
            yield stream
    else:
        with _growing(os.path.realpath(path), replace, mode) as stream:
            yield stream


@contextmanager
def _growing(target: str, replace: bool, mode: int) -> Iterator[IO[bytes]]:
    if os.path.lexists(target) and not replace:
        raise FileExistsError
    directory, name = os.path.split(target)
    remove_abandoned_temp_files(directory, lambda found: found == name[:_NAME_LETTERS])
    draft = f"{directory}/{name[:_NAME_LETTERS]}.{os.urandom(4).hex()}{_PARTIAL}"
    try:
        handle = _make_draft(draft, mode)
        with open(handle, "wb") as stream:
            yield stream
            stream.flush()
            _take_over(handle, target)
            os.fsync(handle)
            _move_into_place(draft, target, replace)  # still locked, so no other run deletes it
    except BaseException:
        with suppress(OSError):
            os.unlink(draft)
        raise
    try:
        sync_directory(directory)
    except OSError as error:
        if error.errno != errno.EINVAL:  # a folder shared with a host may not support it
            raise


def _make_draft(draft: str, mode: int) -> int:
    """Create the temporary file. Returns it open and locked."""
    while True:
        handle = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
        with suppress(OSError):  # on a file system without locks, nothing deletes old drafts
            fcntl.flock(handle, fcntl.LOCK_EX)
        if is_same_file(handle, draft):
            return handle
        os.close(handle)  # another run deleted it as abandoned before it was locked


def remove_abandoned_temp_files(directory: str, is_meant: Callable[[str], object]) -> None:
    """Delete temporary files that no run is writing: their runs were killed. `is_meant` chooses
    them by the first 50 letters of their final names. Raises `OSError`."""
    for found in os.listdir(directory):
        name, _dot, middle = found.removesuffix(_PARTIAL).rpartition(".")
        if not found.endswith(_PARTIAL) or len(middle) != 8 or not is_meant(name):
            continue
        with suppress(OSError):  # it is locked, or has just got its final name
            handle = os.open(f"{directory}/{found}", os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                os.unlink(f"{directory}/{found}")
            finally:
                os.close(handle)


def _take_over(handle: int, target: str) -> None:
    """Copy owner, group and mode from the file that will be replaced, if there is one."""
    with suppress(FileNotFoundError):
        old = os.stat(target)
        for owner, group in ((old.st_uid, -1), (-1, old.st_gid)):
            with suppress(PermissionError):
                os.fchown(handle, owner, group)
        same_group = os.fstat(handle).st_gid == old.st_gid
        os.fchmod(handle, stat.S_IMODE(old.st_mode) & (0o777 if same_group else 0o707))


def _move_into_place(draft: str, target: str, replace: bool) -> None:
    """Move the draft to its final name. Raises `FileExistsError` if another file has appeared there
    and may not be replaced."""
    if replace:
        os.replace(draft, target)
        return
    try:
        os.link(draft, target)
    except FileExistsError:
        raise
    except OSError:  # a file system without hard links
        if os.path.lexists(target):
            raise FileExistsError from None
        os.rename(draft, target)
    else:
        os.unlink(draft)


def _is_special(path: Path) -> bool:
    """Whether this is a pipe, device or folder, which a file cannot replace."""
    try:
        return not stat.S_ISREG(os.stat(path).st_mode)
    except FileNotFoundError:
        return False
