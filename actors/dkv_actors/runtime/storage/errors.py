"""Tells faults of the environment from corrupt data, and converts both into `FatalError`.

The difference matters to the operator: after a repair of the environment the node restarts with all
its data, whereas a member with corrupt data must be replaced. The decision uses only the type and
the code of an error, because its text may contain any path.

Every SQLite error is fatal. A failed statement can roll back its whole transaction, including
changes that the node has already applied in memory.
"""

import errno
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dkv._errors import REPLACE_MEMBER_ADVICE, ExitCode, FatalError

_PRIMARY_CODE_MASK = 0xFF  # The higher bits of SQLite's extended result codes only add detail.

_FREE_SPACE = "free up disk space"
_FIX_PERMISSIONS = "make sure that this user owns the data directory and can write to all its files"
_FIX_FILE_SYSTEM = "check the file's owner and permissions, the file system and the kernel log"
_RAISE_FILE_LIMIT = "raise the limit on open files"
_REMEDY_BY_ERRNO: dict[int | None, str] = {
    errno.ENOSPC: _FREE_SPACE,
    errno.EDQUOT: _FREE_SPACE,
    errno.EACCES: _FIX_PERMISSIONS,
    errno.EPERM: _FIX_PERMISSIONS,
    errno.EMFILE: _RAISE_FILE_LIMIT,
    errno.ENFILE: _RAISE_FILE_LIMIT,
}
# dkv's statements are fixed, so any other code means that the file's content is not what dkv wrote.
_REMEDY_BY_SQLITE_CODE = {
    sqlite3.SQLITE_FULL: _FREE_SPACE,
    sqlite3.SQLITE_PERM: _FIX_PERMISSIONS,
    sqlite3.SQLITE_READONLY: _FIX_FILE_SYSTEM,
    sqlite3.SQLITE_CANTOPEN: _FIX_FILE_SYSTEM,
    sqlite3.SQLITE_IOERR: _FIX_FILE_SYSTEM,
    sqlite3.SQLITE_NOLFS: _FIX_FILE_SYSTEM,
    sqlite3.SQLITE_PROTOCOL: _FIX_FILE_SYSTEM,
}


def storage_error(path: Path, error: BaseException) -> FatalError:
    """Convert an SQLite or file system error on `path` into a `FatalError`.

    No such error is retried: the transaction is lost, and after a failed fsync the kernel has
    dropped the dirty pages.

    Returns:
        An error with the exit code `STORAGE_FAULT` if the data is corrupt, `LOCKED` if another
        process uses it, and `DISK_UNWRITABLE` for all other faults of the environment.
    """
    if isinstance(error, OSError):
        remedy = _REMEDY_BY_ERRNO.get(error.errno, _FIX_FILE_SYSTEM)
        return _environment_error(error.filename or path, error.strerror or error, remedy)
    # An error has no code if Python raised it, for example for text that is not valid UTF-8.
    code = getattr(error, "sqlite_errorcode", 0) & _PRIMARY_CODE_MASK
    if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        message = (
            f"{path} is locked by another process; stop any program that is using this file or a "
            "hard link to it"
        )
        return FatalError(ExitCode.LOCKED, message)
    if code in _REMEDY_BY_SQLITE_CODE:
        return _environment_error(path, error, _REMEDY_BY_SQLITE_CODE[code])
    return FatalError(
        ExitCode.STORAGE_FAULT, f"database error in {path}: {error}. {REPLACE_MEMBER_ADVICE}"
    )


@contextmanager
def storage_errors(path: Path) -> Iterator[None]:
    """Convert the SQLite and file system errors of a block with `storage_error`."""
    try:
        yield
    except BrokenPipeError:  # This comes from the command's output, and never from a data file.
        raise
    except (sqlite3.Error, OSError) as error:
        raise storage_error(path, error) from error


def _environment_error(path: Path | str, reason: object, remedy: str) -> FatalError:
    message = f"cannot read or write {path}: {reason}; {remedy}, then start dkv again"
    return FatalError(ExitCode.DISK_UNWRITABLE, message)
