"""The certificate authority (CA), which signs all certificates of a cluster.

Nodes do not need the CA's secret key, so it should not be stored on them.

The CA's self-signed public key is distributed in the trust file. Signed data starts with a prefix
for domain separation, followed by a msgpack array whose first element is the format version.
"""

from hashlib import blake2b
from pathlib import Path

from nacl.signing import SigningKey

from dkv._packing import pack
from dkv._security.certificate import (
    FORMAT_VERSION,
    SIGNATURE_PREFIX,
    Certificate,
    check_subject,
    decode_certificate,
)
from dkv._security.secrets import read_secret
from dkv._security.trust_file import AUTHORITY_SIGNATURE_PREFIX, AuthorityCertificate, Trust
from dkv_services.certs.writing import write_secret

_KEY_KIND = "authority"
BACKDATE_S = 3_600  # Validity starts this long before the time of issue, to tolerate clock skew.
AUTHORITY_DAYS = 3_650  # The default lifetime of a CA, and the maximum lifetime of a certificate.
CERTIFICATE_DAYS = 365  # The default lifetime of a certificate.
DAY_S = 86_400


class Authority:
    """A CA's signing key.

    Args:
        seed: The secret Ed25519 key, 32 bytes.
    """

    def __init__(self, seed: bytes) -> None:
        self._key = SigningKey(seed)

    @property
    def public(self) -> bytes:
        """The public Ed25519 key."""
        return bytes(self._key.verify_key)

    def derive(self, purpose: bytes) -> bytes:
        """Derive an independent 32-byte secret for `purpose`, a label of at most 16 bytes."""
        return blake2b(key=bytes(self._key), person=purpose, digest_size=32).digest()

    def create_trust(self, now_s: int, days: int) -> Trust:
        """Return the first trust file of a new trust domain, without a server key yet."""
        return Trust(self.derive(b"trust domain"), 1, (self.self_sign(now_s, days),))

    def self_sign(self, now_s: int, days: int) -> AuthorityCertificate:
        """Return a certificate for this CA that is valid for `days`."""
        not_before = now_s - BACKDATE_S
        not_after = now_s + days * DAY_S
        body = pack([1, self.public, not_before, not_after])
        blob = self._key.sign(AUTHORITY_SIGNATURE_PREFIX + body).signature + body
        return AuthorityCertificate(self.public, not_before, not_after, blob)

    def certify(
        self, name: str, curve_key: bytes, role: str, now_ms: int, days: int
    ) -> Certificate:
        """Issue a certificate.

        Args:
            name: The name of the node or client.
            curve_key: The subject's public CurveZMQ key, 32 bytes.
            role: One of `ROLES`.
            now_ms: The current Unix time, which becomes the serial.
            days: The lifetime.

        Raises:
            Misconfigured: The name or role is invalid.
        """
        check_subject(name, role)
        now_s = now_ms // 1000
        not_before = now_s - BACKDATE_S
        not_after = now_s + days * DAY_S
        body = pack([FORMAT_VERSION, name, curve_key, role, not_before, not_after, now_ms])
        blob = self._key.sign(SIGNATURE_PREFIX + body).signature + body
        return decode_certificate(blob, [self.public], name)


def create_authority(path: Path, passphrase: str | None) -> Authority:
    """Generate a CA and write its key to `path`, encrypted if there is a passphrase.

    Raises:
        CertificateError: The file exists or cannot be written.
    """
    seed = bytes(SigningKey.generate())
    write_secret(path, _KEY_KIND, seed, passphrase)
    return Authority(seed)


def load_authority(path: Path, passphrase: str | None) -> Authority:
    """Load a CA from its key file.

    Raises:
        CertificateError: The file is invalid, or the passphrase is wrong.
    """
    return Authority(read_secret(path, _KEY_KIND, passphrase))
