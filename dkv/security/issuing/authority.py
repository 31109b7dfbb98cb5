"""The authority: the key that signs all certificates of a cluster, and for how long.

Its secret key is needed to make certificates, but not to run a node. Keep it away from the nodes.
"""

from hashlib import blake2b
from pathlib import Path

from nacl.signing import SigningKey

from dkv.ids import check_name
from dkv.packing import pack
from dkv.security.certificate import ROLES, SIGNATURE_PREFIX, Certificate, decode_certificate
from dkv.security.errors import CertificateError
from dkv.security.issuing.writing import write_secret
from dkv.security.secrets import read_secret
from dkv.security.trust_file import AUTHORITY_PREFIX, Trust

_KIND = "authority"
BACKDATE_S = 3_600  # certificates are valid from an hour ago, because clocks differ
AUTHORITY_DAYS = 3_650  # for how long a new authority is valid
CERTIFICATE_DAYS = 365  # and a new certificate
DAY_S = 86_400


class Authority:
    """`seed` is the secret Ed25519 key, 32 bytes."""

    def __init__(self, seed: bytes) -> None:
        self._key = SigningKey(seed)

    @property
    def public(self) -> bytes:
        return bytes(self._key.verify_key)

    def derive(self, purpose: bytes) -> bytes:
        """Return a secret of 32 bytes for a purpose of at most 16. It tells nothing of the key."""
        return blake2b(key=bytes(self._key), person=purpose, digest_size=32).digest()

    def create_trust(self, now_s: int, days: int) -> Trust:
        """Return a trust file that names this authority and no server certificate yet."""
        not_before = now_s - BACKDATE_S
        not_after = now_s + days * DAY_S
        body = pack([1, self.public, not_before, not_after])
        blob = self._key.sign(AUTHORITY_PREFIX + body).signature + body
        return Trust(self.public, not_before, not_after, blob, ())

    def certify(
        self, name: str, curve_key: bytes, role: str, now_ms: int, days: int
    ) -> Certificate:
        """Sign a certificate for a public Curve key (32 bytes). It is valid for `days` from now.
        Raises `CertificateError` for an unknown role."""
        check_name(name)
        if role not in ROLES:
            raise CertificateError(f"{role!r} is not a role; the roles are {', '.join(ROLES)}")
        now_s = now_ms // 1000
        times = (now_s - BACKDATE_S, now_s + days * DAY_S)
        body = pack([1, name, curve_key, role, *times, now_ms])
        blob = self._key.sign(SIGNATURE_PREFIX + body).signature + body
        return decode_certificate(blob, self.public, name)


def create_authority(path: Path, passphrase: str | None) -> Authority:
    """Make a new authority, and write its key to a new file at `path`."""
    seed = bytes(SigningKey.generate())
    write_secret(path, _KIND, seed, passphrase)
    return Authority(seed)


def load_authority(path: Path, passphrase: str | None) -> Authority:
    """Read the authority's key from its file. Raises `CertificateError`."""
    return Authority(read_secret(path, _KIND, passphrase))
