"""Certificates, which bind a CurveZMQ public key to a name and a role.

A certificate is the CA's Ed25519 signature, followed by the msgpack array
`[1, name, curve_key, role, not_before, not_after, serial]`. The signature covers
`SIGNATURE_PREFIX` and the array. The prefix provides domain separation: nothing else that the CA
signs can be mistaken for a certificate.
"""

from typing import NamedTuple

from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from dkv.errors import Code
from dkv.ids import is_valid_name
from dkv.limits import INT_MAX
from dkv.packing import unpack
from dkv.security.armor import decode_pem, encode_pem
from dkv.security.dates import format_date
from dkv.security.errors import (
    CertificateError,
    CorruptFileError,
    NotYetValidError,
    WrongAuthorityError,
)
from dkv.security.files import MAX_FILE_BYTES

USER_ROLES = ("admin", "writer", "reader")  # The roles that a user of the etcd API can have.
CLIENT_ROLES = (*USER_ROLES, "backup")
ROLES = ("node", "server", *CLIENT_ROLES)
SIGNATURE_PREFIX = b"dkv certificate 1\0"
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
    """

    name: str
    curve_key: bytes
    role: str
    not_before: int
    not_after: int
    serial: int
    blob: bytes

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


def read_certificate(text: bytes, authority: bytes, source: str = "certificate") -> Certificate:
    """Parse a PEM-encoded certificate and verify its signature, but not its validity period.

    Args:
        text: The content of a certificate file or message.
        authority: The CA's public key.
        source: How error messages refer to the text.

    Raises:
        CertificateError: The certificate is malformed or not signed by this CA.
    """
    if len(text) > MAX_FILE_BYTES:
        raise CertificateError(f"{source} exceeds the size limit of {MAX_FILE_BYTES} bytes")
    blobs = decode_pem(CERTIFICATE_PEM_LABEL, text, source)
    if len(blobs) != 1:
        raise CorruptFileError(f"{source} contains {len(blobs)} dkv certificates, expected 1")
    return decode_certificate(blobs[0], authority, source)


def read_serial(text: bytes) -> int:
    """Return the serial of a PEM certificate without verifying it, or 0 if it is malformed."""
    try:
        (blob,) = decode_pem(CERTIFICATE_PEM_LABEL, text, "certificate")
        serial = unpack(blob[SIGNATURE_BYTES:])[-1]
    except Exception:  # A peer may have forwarded the text without validating it.
        return 0
    return serial if type(serial) is int else 0


def format_issue_command(blob: bytes) -> str:
    """Return the command that issues a certificate with the name and role that `blob` claims."""
    try:
        _version, *fields = unpack(blob[SIGNATURE_BYTES:])
    except Exception:  # The signature was not verified, so the content may be anything.
        fields = []
    if not _are_fields_valid(fields):
        return "dkvctl certs"
    claimed = Certificate._make((*fields, blob))
    if claimed.role == "server":
        return "dkvctl certs server"
    if claimed.role == "node":
        return f"dkvctl certs node {claimed.name}"
    return f"dkvctl certs client {claimed.name} --role {claimed.role}"


def decode_certificate(blob: bytes, authority: bytes, source: str) -> Certificate:
    """Like `read_certificate`, but for the binary content of a PEM block."""
    signature = blob[:SIGNATURE_BYTES]
    body = blob[SIGNATURE_BYTES:]
    try:
        VerifyKey(authority).verify(SIGNATURE_PREFIX + body, signature)
    except (BadSignatureError, ValueError) as error:
        raise WrongAuthorityError(
            f"{source} is not signed by this cluster's CA; it belongs to another cluster or has "
            "been modified",
            blob,
        ) from error
    try:
        version, *fields = unpack(body)
    except Exception as error:
        raise CertificateError(f"{source} has a valid signature but cannot be decoded") from error
    if version != 1:
        raise CertificateError(f"{source} has unsupported format version {version}; upgrade dkv")
    if not _are_fields_valid(fields):
        raise CertificateError(f"{source} is correctly signed but contains invalid fields")
    return Certificate._make((*fields, blob))


def _are_fields_valid(fields: list[object]) -> bool:
    if len(fields) != 6:
        return False
    name, key, role, *numbers = fields
    return (
        is_valid_name(name)
        and type(key) is bytes
        and len(key) == PUBLIC_KEY_BYTES
        and role in ROLES
        and all(type(n) is int and 0 <= n <= INT_MAX for n in numbers)
    )
