"""Read key and certificate files, checking their size and permissions."""

import os
import stat
from pathlib import Path

from dkv.host.files import HAS_FILE_MODES, FileError, can_chmod, open_input
from dkv.security.errors import CertificateError

MAX_FILE_BYTES = 4_096
_MOUNT_HINT = (
    "mount it with mode 0440 and owner root, or with mode 0400 and the current user as owner "
    '(see "Key file permissions" in docs/certificates.md)'
)


def read_file(path: Path, *, private: bool = False, max_bytes: int = MAX_FILE_BYTES) -> bytes:
    """Return the content of a file.

    Args:
        path: The file.
        private: Whether to reject a file that other users can access. Not checked on Windows.
        max_bytes: The size limit.

    Raises:
        CertificateError: The file is missing, unreadable, too large or not private enough.
    """
    try:
        with open_input(path) as stream:
            status = os.fstat(stream.fileno())
            data = stream.read(max_bytes + 1)
    except FileError as error:
        raise CertificateError(str(error)) from error
    if private and HAS_FILE_MODES and is_exposed(status.st_mode, status.st_uid):
        hint = f"run `chmod 600 {path}`" if can_chmod(path, status.st_uid) else _MOUNT_HINT
        raise CertificateError(
            f"{path} contains a private key but is accessible to other users "
            f"(mode {stat.S_IMODE(status.st_mode):04o}); {hint}"
        )
    if len(data) > max_bytes:
        raise CertificateError(
            f"{path} is too large (over {max_bytes} bytes); check that it is the right file"
        )
    return data


def is_exposed(mode: int, owner: int) -> bool:
    """Return whether a key file with this mode and owner UID is accessible to other users.

    A file owned by root may be group-readable, because that is how container orchestrators
    mount a secret for one service.
    """
    allowed = stat.S_IRGRP if owner == 0 else 0
    return bool(stat.S_IMODE(mode) & 0o077 & ~allowed)
