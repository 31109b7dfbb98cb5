"""The file `revoked` in the authority's folder, so that no revoked key is certified again.

A line is `NAME SERIAL KEY`, with the public key in hex, or `-` if it is not known.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from dkv.limits import MIB
from dkv.security.certificate import Certificate
from dkv.security.errors import CertificateError
from dkv.security.files import read_file
from dkv.security.issuing.writing import replace_file

_FILE = "revoked"
_HEAD = "# revoked by `dkvctl certs revoke`: name, up to which serial, public key\n"
_LINE = re.compile(r"(\S+) ([0-9]{1,18}) ([0-9a-f]{64}|-)")
_BYTES_MAX = 64 * MIB


class RevocationRecord(NamedTuple):
    """The certificates of `name` up to `serial`, and all certificates of the public `key`."""

    name: str
    serial: int
    key: bytes | None

    def covers(self, certificate: Certificate) -> bool:
        is_earlier = certificate.name == self.name and certificate.serial <= self.serial
        return is_earlier or certificate.curve_key == self.key


def read_revocations(directory: Path) -> list[RevocationRecord]:
    """Return what is revoked in a folder. Raises `CertificateError` for a damaged line, because it
    may have named a stolen key."""
    path = directory / _FILE
    text = read_file(path, max_bytes=_BYTES_MAX).decode(errors="replace") if path.exists() else ""
    found = []
    for number, line in enumerate(text.splitlines(), 1):
        if match := _LINE.fullmatch(line):
            key = None if match[3] == "-" else bytes.fromhex(match[3])
            found.append(RevocationRecord(match[1], int(match[2]), key))
        elif line and not line.startswith("#"):
            raise CertificateError(
                f"{path} is damaged in line {number}: correct it to NAME SERIAL KEY. `dkvctl "
                "access list -o json` shows what the cluster has revoked"
            )
    return found


def append_revocations(directory: Path, added: Iterable[RevocationRecord]) -> None:
    """Add lines, all or none. The folder must be locked."""
    lines = [
        f"{name} {serial} {key.hex() if key else '-'}\n"
        for name, serial, key in (*read_revocations(directory), *added)
    ]
    replace_file(directory / _FILE, "".join((_HEAD, *lines)).encode(), 0o644)
