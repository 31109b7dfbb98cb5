"""Keep a CA from taking the user's own files, such as a TLS key, for corrupt ones of its own."""

from pathlib import Path

from dkv._host.files import FileError, is_file, open_input
from dkv._security.errors import CertificateError
from dkv._security.trust_file import MAX_TRUST_FILE_BYTES
from dkv_services.certs.planted_files import has_own_file

# Every key, certificate and trust file of dkv has a PEM block that begins like this.
_PEM_PREFIX = b"-----BEGIN DKV "


def refuse_if_foreign(path: Path) -> None:
    """Check that dkv may create a file, which would replace or rename an existing one.

    Args:
        path: The key, certificate or trust file. It may be missing, blank or a corrupt one of dkv.

    Raises:
        CertificateError: It is anything else, or cannot be read.
    """
    try:
        if _has_foreign_content(path):
            raise CertificateError(
                f"{path} is not a dkv file, or is damaged; choose another --dir, or move the file "
                "away"
            )
    except FileError as error:
        raise CertificateError(f"{error}; choose another --dir, or move the file away") from error


def is_foreign(path: Path, *, if_unreadable: bool = False) -> bool:
    """Return whether a file exists and is not dkv's, or `if_unreadable` if that is unknown."""
    try:
        return _has_foreign_content(path)
    except FileError:
        return if_unreadable


def _has_foreign_content(path: Path) -> bool:
    if not has_own_file(path):
        return False
    if not is_file(path):
        return True
    with open_input(path) as stream:
        content = stream.read(MAX_TRUST_FILE_BYTES)
    # A power failure can leave a file empty, or filled with zeros.
    return bool(content.strip(b"\0 \t\r\n")) and _PEM_PREFIX not in content
