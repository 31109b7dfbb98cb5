"""Read the files of keys and certificates.

A secret key file that other users may read is refused.
"""

import os
import stat
from pathlib import Path

from dkv.host.files import FileError, open_input
from dkv.security.errors import CertificateError

MAX_FILE_BYTES = 4_096
_GROUP_READS = 0o040
_MOUNTED = (
    "mount it with mode 0440 and root as its owner, or 0400 and this user (docs/security.md, "
    "Mounted keys)"
)


def read_file(path: Path, *, private: bool = False, max_bytes: int = MAX_FILE_BYTES) -> bytes:
    """Return the content of a file. Raises `CertificateError` if it is missing, unreadable or too
    long, or if it is `private` and other users may read it."""
    try:
        with open_input(path) as stream:
            status = os.fstat(stream.fileno())
            data = stream.read(max_bytes + 1)
    except FileError as error:
        raise CertificateError(str(error)) from error
    if private and is_exposed(status.st_mode, status.st_uid):
        cure = f"chmod 600 {path}" if _may_change(path, status.st_uid) else _MOUNTED
        raise CertificateError(
            f"{path} can be read by others (mode {stat.S_IMODE(status.st_mode):04o}): {cure}"
        )
    if len(data) > max_bytes:
        raise CertificateError(f"{path} is too long to be what it should be")
    return data


def is_exposed(mode: int, owner: int) -> bool:
    """Whether other users than the owner may read a key file. If root owns the file, its group may
    read it: that is how orchestrators give a secret to one service."""
    allowed = _GROUP_READS if owner == 0 else 0
    return bool(stat.S_IMODE(mode) & 0o077 & ~allowed)


def _may_change(path: Path, owner: int) -> bool:
    """Whether this process could change the file's mode."""
    try:
        read_only = os.statvfs(path).f_flag & os.ST_RDONLY
    except OSError:
        return True
    return not read_only and os.geteuid() in (0, owner)
