"""Certificates: the authority's signed statement of the name and role that a Curve key has.

A certificate is an Ed25519 signature (64 bytes) and a msgpack array `[1, name, curve key, role, not
before, not after, serial]`. The signature covers `PREFIX` and these bytes. The prefix is used for
nothing else, so nothing else that the authority signs can pass for a certificate.

Times are Unix seconds. The serial is the time at which the certificate was made, in Unix
milliseconds. It is higher for each new certificate of the same name.

A certificate also proves that now is not earlier than the time at which it was made. So an existing
certificate stays valid on a machine whose clock is slow, for example after a boot without a
battery.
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
from dkv.security.errors import CertificateError, CorruptFileError
from dkv.security.files import MAX_FILE_BYTES

ROLES = ("node", "server", "admin", "writer", "reader")
CLIENT_ROLES = ("admin", "writer", "reader")
SIGNATURE_PREFIX = b"dkv certificate 1\0"
LABEL = "DKV CERTIFICATE"
SIGNATURE_BYTES = 64
PUBLIC_KEY_BYTES = 32  # of Ed25519 and of Curve25519


class Certificate(NamedTuple):
    """`blob` is the signature and the signed bytes, unchanged. For the other fields see above."""

    name: str
    curve_key: bytes
    role: str
    not_before: int
    not_after: int
    serial: int
    blob: bytes

    @property
    def text(self) -> bytes:
        """The text of a certificate file, which a client also presents to a node."""
        comments = (
            "dkv certificate (public)",
            f"name {self.name}, role {self.role}, serial {self.serial}",
            f"valid {format_date(self.not_before)} to {format_date(self.not_after)}",
        )
        return encode_pem(LABEL, self.blob, comments)

    def adjust_clock(self, now_s: int) -> int:
        """Return `now_s`, or the time at which the certificate was made if that is later."""
        return max(now_s, self.serial // 1_000)

    def is_valid(self, now_s: int) -> bool:
        return self.not_before <= self.adjust_clock(now_s) <= self.not_after

    def check_time(self, now_s: int, where: str = "") -> None:
        """Raise `CertificateError` unless it is valid now."""
        if self.is_valid(now_s):
            return
        what = where or f"the certificate of {self.name}"
        if self.adjust_clock(now_s) < self.not_before:
            message = f"{what} is valid only from {format_date(self.not_before)}"
        else:
            message = f"{what} expired on {format_date(self.not_after)}"
        raise CertificateError(message, Code.CERTIFICATE_EXPIRED)


def read_certificate(text: bytes, authority: bytes, where: str = "certificate") -> Certificate:
    """Read the certificate in the text of a file or message, and verify its signature, but not its
    dates. Raises `CertificateError`."""
    if len(text) > MAX_FILE_BYTES:
        raise CertificateError(f"{where} is too long to be a certificate")
    blobs = decode_pem(LABEL, text, where)
    if len(blobs) != 1:
        raise CorruptFileError(f"{where} holds {len(blobs)} certificates, not one")
    return decode_certificate(blobs[0], authority, where)


def read_serial(text: bytes) -> int:
    """The serial of a certificate whose signature was checked before; 0 if it is none."""
    try:
        (blob,) = decode_pem(LABEL, text, "certificate")
        serial = unpack(blob[SIGNATURE_BYTES:])[-1]
    except Exception:  # another node may have passed it on unchecked
        return 0
    return serial if type(serial) is int else 0


def decode_certificate(blob: bytes, authority: bytes, where: str) -> Certificate:
    """Verify and unpack a certificate. Raises `CertificateError` unless this authority signed it
    and it is well formed. `where` names it in errors."""
    signature = blob[:SIGNATURE_BYTES]
    body = blob[SIGNATURE_BYTES:]
    try:
        VerifyKey(authority).verify(SIGNATURE_PREFIX + body, signature)
    except (BadSignatureError, ValueError) as error:
        raise CertificateError(
            f"{where} is not signed by this cluster's authority: it belongs to another cluster, "
            "or was changed"
        ) from error
    try:
        version, *fields = unpack(body)
    except Exception as error:
        raise CertificateError(f"{where} is correctly signed, but cannot be read") from error
    if version != 1:
        raise CertificateError(f"{where} is of version {version}: a newer dkv is needed")
    if not _are_valid(fields):
        raise CertificateError(f"{where} is correctly signed, but has invalid fields")
    return Certificate._make((*fields, blob))


def _are_valid(fields: list[object]) -> bool:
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
