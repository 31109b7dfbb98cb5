"""Find and open files, detect changes to them, and sync directories.

Use `exists`, `is_file`, `is_dir` and `list_matching` wherever the answer decides about data, keys
or backups. The standard library takes a file that it cannot examine for a missing one.
"""

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, NamedTuple

from dkv._errors import Misconfigured
from dkv._host.disk import sync_file
from dkv._text.redaction import SECRET_KEY_ERROR, contains_secret_key

# Windows has access control lists instead, and reports the same mode for all users.
HAS_FILE_MODES = sys.platform != "win32"
_HAS_DIRECTORY_FDS = sys.platform != "win32"
_STREAMS = {"/dev/stdin": 0, "/dev/stdout": 1, "/dev/stderr": 2}
_FD_DIRECTORIES = ("/dev/fd/", "/proc/self/fd/")


class FileError(Misconfigured):
    """A file cannot be read or written. The message contains the path and the reason."""


class FileVersion(NamedTuple):
    """Changes when a file is written or replaced, or a symlink in its path is redirected.

    It uses ctime, which unlike mtime cannot be set.
    """

    inode: int
    size: int
    ctime_ns: int

    @classmethod
    def from_stat(cls, status: os.stat_result) -> FileVersion:
        """Return the version of the file that `os.stat` has described."""
        return cls(status.st_ino, status.st_size, status.st_ctime_ns)


def exists(path: str | Path, *, follow_symlinks: bool = True) -> bool:
    """Return whether a path exists, or raise `OSError` if that cannot be determined."""
    return _file_type(path, follow_symlinks=follow_symlinks) is not None


def is_file(path: Path) -> bool:
    """Like `exists`, but only a regular file counts."""
    return _file_type(path) == stat.S_IFREG


def is_dir(path: Path) -> bool:
    """Like `exists`, but only a directory counts."""
    return _file_type(path) == stat.S_IFDIR


def is_link(path: str) -> bool:
    """Like `os.path.islink`, but Windows' junctions count too."""
    try:
        status = os.lstat(path)
    except OSError:
        return False
    return stat.S_ISLNK(status.st_mode) or bool(getattr(status, "st_reparse_tag", 0))


def _file_type(path: str | Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return stat.S_IFMT(os.stat(path, follow_symlinks=follow_symlinks).st_mode)
    except FileNotFoundError, NotADirectoryError:
        return None


def list_matching(directory: Path, *patterns: str) -> list[Path]:
    """Return the sorted entries whose names match any glob pattern. A missing directory has none.

    Raises:
        OSError: The directory cannot be listed.
    """
    try:
        return sorted(path for path in directory.iterdir() if any(map(path.match, patterns)))
    except FileNotFoundError, NotADirectoryError:
        return []


@contextmanager
def open_input(path: Path) -> Iterator[IO[bytes]]:
    """Open a file for binary reading. The path `-` means standard input.

    Raises:
        FileError: The file cannot be opened or read.
    """
    # A user may paste a secret key in place of a path. An OSError would leak it in its message.
    if contains_secret_key(str(path)):
        raise FileError(f"invalid file name: {SECRET_KEY_ERROR}")
    fd = inherited_descriptor(path, 0)
    try:
        with open(path if fd is None else os.dup(fd), "rb") as stream:
            yield stream
    except FileNotFoundError as error:
        if error.filename != str(path):  # The caller's block failed on another file.
            raise
        raise FileError(f"{path} does not exist") from None
    except OSError as error:
        if error.filename not in (None, str(path)) or isinstance(error, BrokenPipeError):
            raise
        raise FileError(f"cannot read {input_name(path)}: {error.strerror}") from error


def input_name(path: Path) -> str:
    """Return how messages should refer to an input file."""
    return "standard input" if inherited_descriptor(path, 0) == 0 else str(path)


def is_same_file(fd: int, path: str | Path) -> bool:
    """Return whether `path` still refers to the open file `fd`.

    The link count cannot be used for this: on NFS and fuse-overlayfs, a deleted file keeps a link
    while it is open.
    """
    try:
        return os.path.samestat(os.stat(path), os.fstat(fd))
    except FileNotFoundError:
        return False


def sync_directory(directory: str | Path) -> None:
    """Fsync a directory, which makes the creation, renaming and deletion of its files durable."""
    if sys.platform != "win32":  # Windows cannot open a directory as a file.
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_file(fd)
        finally:
            os.close(fd)


def inherited_descriptor(path: Path, dash_fd: int) -> int | None:
    """Return the file descriptor that a path such as `-`, /dev/stdout or /dev/fd/63 refers to.

    Callers should duplicate the descriptor instead of opening the path. Reopening would reset the
    file offset, and this user may not have permission to do so.

    Args:
        path: The path.
        dash_fd: The descriptor that `-` stands for.

    Returns:
        The descriptor, or None for an ordinary path.
    """
    text = str(path)
    if text == "-":
        return dash_fd
    for directory in _FD_DIRECTORIES:
        if text.startswith(directory) and text.removeprefix(directory).isdecimal():
            return int(text.removeprefix(directory))
    return _STREAMS.get(text)


def open_untrusted(path: str, directory_fd: int | None = None) -> int:
    """Open a file for reading, without following a symbolic link or waiting for a named pipe.

    Windows has no named pipes in directories, and only privileged users can create links there.

    Args:
        path: The file. Only its last name is kept from being a link.
        directory_fd: The open directory at which a relative path starts.
    """
    if sys.platform == "win32":
        flags = os.O_BINARY
    else:
        flags = os.O_NONBLOCK | os.O_NOFOLLOW
    return os.open(path, os.O_RDONLY | flags, dir_fd=directory_fd)


def open_below(root: str, path: str) -> int:
    """Like `open_untrusted`, for a path below `root`, none of whose further names may be a link.

    Windows can only open the whole path, and not that of a directory.
    """
    if not _HAS_DIRECTORY_FDS:
        return open_untrusted(path)
    *directories, last_name = root, *Path(path).relative_to(root).parts
    # With Linux's O_PATH, passing through a directory needs no permission to list it.
    flags = sum(getattr(os, name, 0) for name in ("O_PATH", "O_DIRECTORY", "O_NOFOLLOW"))
    fd: int | None = None
    try:
        for name in directories:
            parent_fd = fd
            fd = os.open(name, flags, dir_fd=parent_fd)
            if parent_fd is not None:
                os.close(parent_fd)
        return open_untrusted(last_name, fd)
    finally:
        if fd is not None:
            os.close(fd)


def can_chmod(path: Path, owner: int) -> bool:
    """Return whether this user may change the mode of a file that belongs to the UID `owner`."""
    if sys.platform != "win32":
        with suppress(OSError):
            read_only = os.statvfs(path).f_flag & os.ST_RDONLY
            return not read_only and os.geteuid() in (0, owner)
    return True
