"""The file `revoked` in the CA's directory, which keeps revoked keys from being certified again.

Each line is `NAME SERIAL KEY`. SERIAL is the Unix time in milliseconds up to which NAME's
certificates are revoked. KEY is the public key in hex, or `-` if it is unknown.

The cluster keeps its own copy of a revocation for ten years, the longest life of a certificate.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from dkv._limits import MIB
from dkv._security.certificate import Certificate
from dkv._security.errors import CertificateError
from dkv._security.files import read_file
from dkv_services.certs.advice import dir_flag
from dkv_services.certs.planted_files import has_own_file
from dkv_services.certs.writing import replace_file

REVOCATION_FILE = "revoked"
_HEADER = "# Written by `dkvctl certs revoke`. Columns: name, highest revoked serial, public key.\n"
_LINE = re.compile(r"(\S+) ([0-9]{1,18}) ([0-9a-f]{64}|-)")
_MAX_FILE_BYTES = 64 * MIB


class RevocationRecord(NamedTuple):
    """One line of the file.

    Attributes:
        name: The name of the node or client.
        serial: All certificates for `name` up to and including this serial are revoked.
        key: All certificates for this public key are revoked too. None if the key is unknown.
    """

    name: str
    serial: int
    key: bytes | None

    def covers(self, certificate: Certificate) -> bool:
        """Return whether this record revokes the certificate."""
        is_earlier = certificate.name == self.name and certificate.serial <= self.serial
        return is_earlier or certificate.curve_key == self.key


def read_revocations(directory: Path) -> list[RevocationRecord]:
    """Like `read_revocation_file`, for a CA's directory, which may not have the file yet."""
    path = directory / REVOCATION_FILE
    return read_revocation_file(path) if has_own_file(path) else []


def read_revocation_file(path: Path) -> list[RevocationRecord]:
    """Return the revocations that are recorded in the file, or in a copy of it.

    Raises:
        CertificateError: The file is unreadable, or a line is malformed. Skipping the line could
            reinstate a stolen key.
    """
    text = read_file(path, max_bytes=_MAX_FILE_BYTES).decode()
    records = []
    for line_number, line in enumerate(text.splitlines(), 1):
        if match := _LINE.fullmatch(line):
            name, serial, key_hex = match.groups()
            key = None if key_hex == "-" else bytes.fromhex(key_hex)
            records.append(RevocationRecord(name, int(serial), key))
        elif line and not line.startswith("#"):
            raise CertificateError(
                f"{path} is corrupt at line {line_number}: expected NAME SERIAL KEY. Fix the line "
                "using the revocations shown by `dkvctl access list -o json`"
            )
    return records


def append_revocations(directory: Path, records: Iterable[RevocationRecord]) -> None:
    """Append records atomically. The caller must hold the directory's lock."""
    lines = [
        f"{name} {serial} {key.hex() if key else '-'}\n"
        for name, serial, key in (*read_revocations(directory), *records)
    ]
    replace_file(directory / REVOCATION_FILE, "".join((_HEADER, *lines)).encode(), 0o644)


def describe_skipped(path: Path, subcommand: str) -> str:
    """Return the status line of a revoked certificate, with the subcommand that replaces it."""
    command = f"dkvctl certs {subcommand} {dir_flag(path.parent)}"
    return f"{path}  not reissued: revoked; to restore access with a new key, run `{command}`"
