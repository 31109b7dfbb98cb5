"""Certificates, which bind a CurveZMQ public key to a name and a role.

A certificate is the CA's Ed25519 signature, followed by the msgpack array
`[2, name, curve_key, role, not_before, not_after, serial]`. The signature covers
`SIGNATURE_PREFIX` and the array. The prefix provides domain separation: nothing else that the CA
signs can be mistaken for a certificate.
"""

from collections.abc import Sequence
from typing import NamedTuple

from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from dkv._errors import Code
from dkv._ids import check_name, check_user_name, is_valid_name, is_valid_user_name
from dkv._limits import INT_MAX
from dkv._packing import unpack
from dkv._security.armor import decode_pem, encode_pem
from dkv._security.errors import (
    CertificateError,
    CorruptFileError,
    NotYetValidError,
    WrongAuthorityError,
)
from dkv._security.expiry import format_date
from dkv._security.files import MAX_FILE_BYTES

NO_ROLE = "client"  # Marks a client certificate that carries no built-in role.
CLIENT_ROLES = (NO_ROLE, "reader", "writer", "backup", "admin")
ROLES = ("node", "server", *CLIENT_ROLES)
FORMAT_VERSION = 2
SIGNATURE_PREFIX = b"dkv certificate 2\0"
CERTIFICATE_PEM_LABEL = "DKV CERTIFICATE"
SIGNATURE_BYTES = 64
PUBLIC_KEY_BYTES = 32  # The same for Ed25519 and Curve25519.


class Certificate(NamedTuple):
    """A certificate whose signature has been verified.

    Attributes:
        name: The name of the node or client.
        curve_key: The subject's public Curve25519 key.
        role: One of `ROLES`. "server" is the certificate that all nodes share on the client port.
        not_before: The start of the validity period, in Unix seconds.
        not_after: The end of the validity period, in Unix seconds, inclusive.
        serial: The time of issue, in Unix milliseconds. It increases with each certificate that
            is issued for the same name.
        blob: The signature and the signed bytes.
        issuer: The public key of the CA that signed it.
    """

    name: str
    curve_key: bytes
    role: str
    not_before: int
    not_after: int
    serial: int
    blob: bytes
    issuer: bytes

    @property
    def text(self) -> bytes:
        """The PEM encoding, which is stored in files and presented to nodes."""
        comments = (
            "dkv certificate (public)",
            f"name {self.name}, role {self.role}, serial {self.serial}",
            f"valid {format_date(self.not_before)} to {format_date(self.not_after)}",
        )
        return encode_pem(CERTIFICATE_PEM_LABEL, self.blob, comments)

    def adjust_clock(self, now_s: int) -> int:
        """Return `now_s`, or the time of issue if that is later.

        The real time cannot be earlier than the time of issue. This keeps a certificate valid on
        a machine whose clock is behind, for example after booting without a clock battery.
        """
        return max(now_s, self.serial // 1_000)

    def is_valid(self, now_s: int) -> bool:
        """Return whether the Unix time `now_s` is within the validity period."""
        return self.not_before <= self.adjust_clock(now_s) <= self.not_after

    def check_time(self, now_s: int, source: str = "") -> None:
        """Raise `CertificateError`, mentioning `source`, unless `is_valid(now_s)`."""
        if self.is_valid(now_s):
            return
        subject = f"{source or 'the certificate'} (issued to {self.name})"
        if self.adjust_clock(now_s) < self.not_before:
            raise NotYetValidError(f"{subject} is not valid before {format_date(self.not_before)}")
        message = f"{subject} expired on {format_date(self.not_after)}"
        raise CertificateError(message, Code.CERTIFICATE_EXPIRED)


def fingerprint(key: bytes) -> str:
    """Return the short form in which a CA's public key or a trust domain is displayed."""
    return key.hex()[:16]


def check_subject(name: str, role: str) -> None:
    """Raise `Misconfigured` unless a certificate can have this name and role."""
    if role not in ROLES:
        raise CertificateError(f"invalid role {role!r}; valid roles are {', '.join(ROLES)}")
    if role in CLIENT_ROLES:
        check_user_name(name)
    else:
        check_name(name)


def read_certificate(
    text: bytes, authorities: Sequence[bytes], source: str = "certificate"
) -> Certificate:
    """Parse a PEM-encoded certificate and verify its signature, but not its validity period.

    Args:
        text: The content of a certificate file or message.
        authorities: The public keys of the trusted CAs.
        source: How error messages refer to the text.

    Raises:
        CertificateError: The certificate is malformed or not signed by one of these CAs.
    """
    if len(text) > MAX_FILE_BYTES:
        raise CertificateError(f"{source} exceeds the size limit of {MAX_FILE_BYTES} bytes")
    blobs = decode_pem(CERTIFICATE_PEM_LABEL, text, source)
    if len(blobs) != 1:
        raise CorruptFileError(f"{source} contains {len(blobs)} dkv certificates, expected 1")
    return decode_certificate(blobs[0], authorities, source)


def read_serial(text: bytes) -> int:
    """Return the serial of a PEM certificate without verifying it, or 0 if it is malformed."""
    try:
        (blob,) = decode_pem(CERTIFICATE_PEM_LABEL, text, "certificate")
        serial = unpack(blob[SIGNATURE_BYTES:])[-1]
    except Exception:  # A peer may have forwarded the text without validating it.
        return 0
    return serial if type(serial) is int else 0


def format_issue_command(blob: bytes) -> str:
    """Return the command that issues a replacement for an unverified certificate."""
    claimed = _parse(blob, issuer=b"")
    if claimed is None:
        return "dkvctl certs"
    if claimed.role == "server":
        return "dkvctl certs server"
    if claimed.role == "node":
        return f"dkvctl certs node {claimed.name}"
    option = "" if claimed.role == NO_ROLE else f" --role {claimed.role}"
    return f"dkvctl certs client {claimed.name}{option}"


def decode_certificate(blob: bytes, authorities: Sequence[bytes], source: str) -> Certificate:
    """Like `read_certificate`, but for the binary content of a PEM block."""
    issuer = next((key for key in authorities if is_signed(blob, SIGNATURE_PREFIX, key)), None)
    if issuer is None:
        raise WrongAuthorityError(
            f"{source} is not signed by this cluster's CA; it belongs to another cluster or a "
            "retired CA, or has been modified",
            blob,
        )
    certificate = _parse(blob, issuer)
    if certificate is None:
        raise CertificateError(f"{source} is correctly signed but contains invalid fields")
    return certificate


def is_signed(blob: bytes, prefix: bytes, key: bytes) -> bool:
    """Return whether `blob` starts with `key`'s signature of `prefix` and the rest of `blob`."""
    try:
        VerifyKey(key).verify(prefix + blob[SIGNATURE_BYTES:], blob[:SIGNATURE_BYTES])
    except BadSignatureError, ValueError:
        return False
    return True


def _parse(blob: bytes, issuer: bytes) -> Certificate | None:
    """Return the certificate, or None if it has another format version or invalid fields."""
    try:
        version, *fields = unpack(blob[SIGNATURE_BYTES:])
    except Exception:  # The signature may not have been verified, so the content may be anything.
        return None
    if version != FORMAT_VERSION or not _are_fields_valid(fields):
        return None
    return Certificate._make((*fields, blob, issuer))


def _are_fields_valid(fields: list[object]) -> bool:
    if len(fields) != 6:
        return False
    name, key, role, *numbers = fields
    return (
        type(name) is str
        and (is_valid_user_name(name) if role in CLIENT_ROLES else is_valid_name(name))
        and type(key) is bytes
        and len(key) == PUBLIC_KEY_BYTES
        and role in ROLES
        and all(type(n) is int and 0 <= n <= INT_MAX for n in numbers)
    )
