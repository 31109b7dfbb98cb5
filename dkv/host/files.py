"""Opens files for reading, and checks and syncs their names. `-` is a standard stream."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from dkv.errors import Misconfigured
from dkv.redaction import SECRET_KEY_ERROR, contains_key

_STREAMS = {"/dev/stdin": 0, "/dev/stdout": 1, "/dev/stderr": 2}
_DESCRIPTORS = ("/dev/fd/", "/proc/self/fd/")


class FileError(Misconfigured):
    """A file cannot be read or written. The text names the file and the reason."""


@contextmanager
def open_input(path: Path) -> Iterator[IO[bytes]]:
    """Open a file, or standard input (`-`), for reading. Raises `FileError`."""
    if contains_key(str(path)):  # an OSError would quote it
        raise FileError(f"a file name cannot be used: {SECRET_KEY_ERROR}")
    number = inherited_descriptor(path, 0)
    try:
        with open(path if number is None else os.dup(number), "rb") as stream:
            yield stream
    except FileNotFoundError as error:
        if error.filename != str(path):  # another file, within the block
            raise
        raise FileError(f"{path} does not exist") from None
    except OSError as error:
        if error.filename not in (None, str(path)) or isinstance(error, BrokenPipeError):
            raise
        raise FileError(f"{input_name(path)} cannot be read: {error.strerror}") from error


def input_name(path: Path) -> str:
    """The name of an input file in a sentence."""
    return "standard input" if inherited_descriptor(path, 0) == 0 else str(path)


def is_same_file(handle: int, path: str | Path) -> bool:
    """Whether `path` still leads to this open file.

    Its count of links does not tell: on NFS and fuse-overlayfs, a deleted file keeps one while it
    is open.
    """
    try:
        return os.path.samestat(os.stat(path), os.fstat(handle))
    except FileNotFoundError:
        return False


def sync_directory(directory: str | Path) -> None:
    """Make the names in a folder durable: new, renamed and deleted files."""
    handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def inherited_descriptor(path: Path, standard: int) -> int | None:
    """The number of the open file that a path such as `-`, /dev/stdout or /dev/fd/63 stands for. It
    is duplicated, not opened again: that would begin at its start, and may be forbidden to this
    user."""
    text = str(path)
    if text == "-":
        return standard
    for directory in _DESCRIPTORS:
        if text.startswith(directory) and text.removeprefix(directory).isdecimal():
            return int(text.removeprefix(directory))
    return _STREAMS.get(text)
