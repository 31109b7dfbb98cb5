"""The trust file, dkv's equivalent of a CA certificate. The file is public.

It contains the CA's self-signed public key and validity period. It also contains the server
certificates, because a CurveZMQ client must know the server's public key before it connects.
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
    CERTIFICATE_PEM_LABEL,
    PUBLIC_KEY_BYTES,
    SIGNATURE_BYTES,
    Certificate,
    decode_certificate,
    read_certificate,
)
from dkv.security.dates import format_date
from dkv.security.errors import CertificateError, CorruptFileError, NotYetValidError
from dkv.security.files import read_file

AUTHORITY_SIGNATURE_PREFIX = b"dkv authority 1\0"
AUTHORITY_PEM_LABEL = "DKV AUTHORITY"
_MAX_TRUST_FILE_BYTES = 64 * 1024


class Trust(NamedTuple):
    """The verified content of a trust file.

    Attributes:
        authority: The CA's public Ed25519 key.
        not_before: The start of the CA's validity period, in Unix seconds.
        not_after: The end of that period, inclusive.
        blob: The self-signed encoding of the fields above.
        server_certificates: Normally one certificate, and two after a server key rotation.
    """

    authority: bytes
    not_before: int
    not_after: int
    blob: bytes
    server_certificates: tuple[Certificate, ...]

    @property
    def text(self) -> bytes:
        """The PEM-encoded file content."""
        comments = (
            "dkv trust file (public): the CA's public key and the server certificates",
            f"CA valid {format_date(self.not_before)} to {format_date(self.not_after)}",
        )
        authority = encode_pem(AUTHORITY_PEM_LABEL, self.blob, comments)
        return authority + b"".join(b"\n" + cert.text for cert in self.server_certificates)

    def servers(self, now_s: int) -> tuple[Certificate, ...]:
        """Return the server certificates that are valid now, the newest first."""
        valid = [cert for cert in self.server_certificates if cert.is_valid(now_s)]
        return tuple(sorted(valid, key=lambda cert: -cert.serial))

    def check_time(self, now_s: int, source: str) -> None:
        """Raise `CertificateError`, mentioning `source`, unless the CA is valid at `now_s`."""
        subject = f"{source} was issued by a CA that"
        if now_s < self.not_before:
            raise NotYetValidError(f"{subject} is not valid before {format_date(self.not_before)}")
        if now_s > self.not_after:
            message = f"{subject} expired on {format_date(self.not_after)}"
            raise CertificateError(message, Code.CERTIFICATE_EXPIRED)

    def verify_certificate(
        self, text: bytes, source: str, now_s: int | None, roles: tuple[str, ...]
    ) -> Certificate:
        """Parse a certificate and verify its signature, validity period and role.

        Args:
            text: The PEM-encoded certificate.
            source: How error messages refer to the text.
            now_s: The current Unix time, or None to ignore the validity period.
            roles: The acceptable roles.

        Raises:
            CertificateError: One of the checks failed.
        """
        certificate = read_certificate(text, self.authority, source)
        if now_s is not None:
            # The real time cannot be earlier than the certificate's time of issue. If the local
            # clock says so, it is wrong, and the CA is checked at the time of issue instead.
            self.check_time(certificate.adjust_clock(now_s), source)
            certificate.check_time(now_s, source)
        if certificate.role not in roles:
            raise CertificateError(
                f"{source} has role {certificate.role}, expected {' or '.join(roles)}"
            )
        return certificate


def load_trust(path: Path) -> Trust:
    """Read and verify a trust file.

    Raises:
        CertificateError: The file is missing or malformed, or a signature is invalid.
    """
    return read_trust(read_file(path, max_bytes=_MAX_TRUST_FILE_BYTES), str(path))


def read_trust(text: bytes, source: str) -> Trust:
    """Like `load_trust`, but for content in memory. `source` appears in error messages."""
    blobs = decode_pem(AUTHORITY_PEM_LABEL, text, source)
    if len(blobs) != 1:
        raise CorruptFileError(
            f"{source} is not a dkv trust file; use the file named `trust` in the CA directory"
        )
    signature = blobs[0][:SIGNATURE_BYTES]
    body = blobs[0][SIGNATURE_BYTES:]
    try:
        version, key, not_before, not_after = unpack(body)
        is_valid = type(key) is bytes and all(
            type(n) is int and 0 <= n <= INT_MAX for n in (not_before, not_after)
        )
    except Exception as error:
        raise CorruptFileError(f"{source} is corrupt: cannot decode the CA certificate") from error
    if version != 1 or not is_valid or len(key) != PUBLIC_KEY_BYTES:
        raise CertificateError(f"{source} is corrupt or was created by a newer version of dkv")
    try:
        VerifyKey(key).verify(AUTHORITY_SIGNATURE_PREFIX + body, signature)
    except (BadSignatureError, ValueError) as error:
        raise CorruptFileError(
            f"{source} is corrupt: the CA certificate has an invalid signature"
        ) from error
    certificates = (
        decode_certificate(blob, key, source)
        for blob in decode_pem(CERTIFICATE_PEM_LABEL, text, source)
    )
    servers = tuple(cert for cert in certificates if cert.role == "server")
    return Trust(key, not_before, not_after, blobs[0], servers)
