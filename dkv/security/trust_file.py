"""The trust file, with which nodes and clients verify certificates and servers.

It has the authority's public key and validity, signed by that key, and the certificates of the
cluster's servers (two while the server key is being replaced). The file is public.
"""

from pathlib import Path
from typing import NamedTuple

from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from dkv.errors import Code
from dkv.limits import INT_MAX
from dkv.packing import unpack
from dkv.security.armor import decode_pem, encode_pem
from dkv.security.certificate import (
    LABEL,
    PUBLIC_KEY_BYTES,
    SIGNATURE_BYTES,
    Certificate,
    decode_certificate,
    read_certificate,
)
from dkv.security.dates import format_date
from dkv.security.errors import CertificateError, CorruptFileError
from dkv.security.files import read_file

AUTHORITY_PREFIX = b"dkv authority 1\0"
AUTHORITY_LABEL = "DKV AUTHORITY"
_BYTES_MAX = 64 * 1024


class Trust(NamedTuple):
    """The content of a trust file. `authority` is the public key; times are Unix seconds; `blob` is
    the signed part about the authority."""

    authority: bytes
    not_before: int
    not_after: int
    blob: bytes
    server_certificates: tuple[Certificate, ...]

    @property
    def text(self) -> bytes:
        """The text of the file."""
        comments = (
            "dkv trust file (public): the authority, and the servers it vouches for",
            f"authority valid {format_date(self.not_before)} to {format_date(self.not_after)}",
        )
        authority = encode_pem(AUTHORITY_LABEL, self.blob, comments)
        return authority + b"".join(b"\n" + c.text for c in self.server_certificates)

    def servers(self, now_s: int) -> tuple[Certificate, ...]:
        """Return the server certificates that are valid now, the newest first."""
        valid = [c for c in self.server_certificates if c.is_valid(now_s)]
        return tuple(sorted(valid, key=lambda c: -c.serial))

    def check_time(self, now_s: int, where: str) -> None:
        """Raise `CertificateError` unless the authority is valid now."""
        if not self.not_before <= now_s <= self.not_after:
            raise CertificateError(
                f"{where}: its authority is valid from {format_date(self.not_before)} to "
                f"{format_date(self.not_after)} only",
                Code.CERTIFICATE_EXPIRED,
            )

    def verify_certificate(
        self, text: bytes, where: str, now_s: int | None, roles: tuple[str, ...]
    ) -> Certificate:
        """Read a certificate from text. Raises `CertificateError` unless this authority signed it,
        it has one of `roles`, and it is valid at `now_s` (None: dates are not checked)."""
        certificate = read_certificate(text, self.authority, where)
        if now_s is not None:
            self.check_time(certificate.adjust_clock(now_s), where)
            certificate.check_time(now_s, where)
        if certificate.role not in roles:
            raise CertificateError(
                f"{where} has the role {certificate.role}; needed here: {' or '.join(roles)}"
            )
        return certificate


def load_trust(path: Path) -> Trust:
    """Read and verify the file. Raises `CertificateError`."""
    return read_trust(read_file(path, max_bytes=_BYTES_MAX), str(path))


def read_trust(text: bytes, where: str) -> Trust:
    """Read and verify the text of a trust file. `where` names it in errors. Raises
    `CertificateError`."""
    blobs = decode_pem(AUTHORITY_LABEL, text, where)
    if len(blobs) != 1:
        raise CorruptFileError(f"{where} is not a trust file of dkv")
    signature = blobs[0][:SIGNATURE_BYTES]
    body = blobs[0][SIGNATURE_BYTES:]
    try:
        version, key, not_before, not_after = unpack(body)
        is_valid = type(key) is bytes and all(
            type(n) is int and 0 <= n <= INT_MAX for n in (not_before, not_after)
        )
    except Exception as error:
        raise CorruptFileError(f"{where} is damaged: its authority cannot be read") from error
    if version != 1 or not is_valid or len(key) != PUBLIC_KEY_BYTES:
        raise CertificateError(f"{where} is damaged, or made by a newer dkv")
    try:
        VerifyKey(key).verify(AUTHORITY_PREFIX + body, signature)
    except (BadSignatureError, ValueError) as error:
        raise CorruptFileError(f"{where} is damaged: its authority's signature is wrong") from error
    found = (decode_certificate(b, key, where) for b in decode_pem(LABEL, text, where))
    servers = tuple(c for c in found if c.role == "server")
    return Trust(key, not_before, not_after, blobs[0], servers)
