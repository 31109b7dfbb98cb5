"""Read key and certificate files, checking their size and permissions."""

import os
import stat
from io import BytesIO
from pathlib import Path
from typing import NamedTuple

from dkv._host.files import (
    HAS_FILE_MODES,
    FileError,
    can_chmod,
    inherited_descriptor,
    input_name,
    open_input,
)
from dkv._input.text_files import read_text
from dkv._security.errors import CertificateError, CorruptFileError
from dkv._text.advice import quote_argument

MAX_FILE_BYTES = 4_096
_MAX_COPY_BYTES = 1024 * 1024  # More than any key, bundle or trust file may have.
_MOUNT_HINT = (
    "mount it with mode 0440 and owner root, or with mode 0400 and the current user as owner "
    '(see "Key file permissions" in docs/certificates.md)'
)


class _Content(NamedTuple):
    data: bytes
    status: os.stat_result | None  # None if the file's permissions are irrelevant.


_copies: dict[Path, _Content] = {}  # By the path that `make_rereadable` has returned.


def file_stem(name: str) -> str:
    """Return the name of a certificate's files, without a suffix. Windows forbids ':' in it."""
    return name.replace(":", "%3A")


def make_rereadable(path: str) -> str:
    """Return a path with the same content that `read_file` can read more than once.

    The content of a pipe, as in `--key <(pass show key)`, is copied to memory and never to disk.

    Raises:
        FileError: The file cannot be read.
    """
    is_regular = os.path.isfile(path)
    if is_regular and inherited_descriptor(Path(path), 0) is None:
        return path
    alias = Path(f"{input_name(Path(path))} (in memory)").absolute()
    with open_input(Path(path)) as stream:
        status = os.fstat(stream.fileno()) if is_regular else None
        _copies[alias] = _Content(stream.read(_MAX_COPY_BYTES), status)
    return str(alias)


def export_copies() -> dict[Path, _Content]:
    """Return what `make_rereadable` has copied, for `import_copies` in a child process."""
    return dict(_copies)


def import_copies(copies: dict[Path, _Content]) -> None:
    """Make the paths readable that `make_rereadable` has returned in another process."""
    _copies.update(copies)


def read_unchecked(path: Path) -> bytes:
    """Return enough of any file to recognise a key or a certificate in it, or raise `OSError`."""
    if path in _copies:
        return _copies[path].data
    with path.open("rb") as stream:
        return stream.read(_MAX_COPY_BYTES)


def _read(path: Path, max_bytes: int) -> _Content:
    try:
        with open_input(path) as stream:
            status = os.fstat(stream.fileno())
            # macOS reports mode 0660 for an anonymous pipe, although nobody else can open it.
            is_anonymous_pipe = stat.S_ISFIFO(status.st_mode) and not status.st_nlink
            return _Content(stream.read(max_bytes), None if is_anonymous_pipe else status)
    except FileError as error:
        raise CertificateError(str(error)) from error


def read_file(path: Path, *, private: bool = False, max_bytes: int = MAX_FILE_BYTES) -> bytes:
    """Return the content of a text file, as UTF-8 without a byte order mark.

    Args:
        path: The file.
        private: Whether to reject a file that other users can access. Not checked on Windows.
        max_bytes: The size limit.

    Raises:
        CertificateError: The file is missing, unreadable, too large, not text, or not private.
    """
    data, status = _copies.get(path) or _read(path, max_bytes + 1)
    if private and HAS_FILE_MODES and status and is_exposed(status.st_mode, status.st_uid):
        command = f"chmod 600 {quote_argument(path, 'FILE')}"
        hint = f"run `{command}`" if can_chmod(path, status.st_uid) else _MOUNT_HINT
        raise CertificateError(
            f"{path} contains a private key but is accessible to other users "
            f"(mode {stat.S_IMODE(status.st_mode):04o}); {hint}"
        )
    return check_text(data, str(path), max_bytes)


def check_text(data: bytes, name: str, max_bytes: int) -> bytes:
    """Like `read_file`, for content in memory. `name` appears only in error messages.

    Raises:
        CertificateError: The content is too large, or is not text.
    """
    try:
        return read_text(BytesIO(data), name, max_bytes).encode()
    except FileError as error:
        # A corrupt file may be replaced, which must not happen to one that still holds a key.
        may_be_intact = len(data) > max_bytes or b"-----END" in data
        raise (CertificateError if may_be_intact else CorruptFileError)(str(error)) from None


def is_exposed(mode: int, owner: int) -> bool:
    """Return whether a key file with this mode and owner UID is accessible to other users.

    A file owned by root may be group-readable, because that is how container orchestrators
    mount a secret for one service.
    """
    allowed = stat.S_IRGRP if owner == 0 else 0
    return bool(stat.S_IMODE(mode) & 0o077 & ~allowed)
