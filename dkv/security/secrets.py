"""Read files with secret keys, which may be locked with a passphrase.

A passphrase is stretched with argon2id, and the key is encrypted with SecretBox. A file that other
users may read is refused (`dkv/security/files.py`).
"""

from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from nacl import pwhash, secret
from nacl.exceptions import CryptoError
from nacl.public import PrivateKey

from dkv.packing import unpack
from dkv.security.armor import decode_pem
from dkv.security.errors import CertificateError, CorruptFileError
from dkv.security.files import read_file

KEY_BYTES = 32
LABEL = "DKV SECRET KEY"
LOCKED_COMMENT = b"(locked)"
_OPS_MAX = pwhash.argon2id.OPSLIMIT_SENSITIVE  # a crafted file must not ask for terabytes
_MEMORY_MAX = pwhash.argon2id.MEMLIMIT_SENSITIVE


class CurvePair(NamedTuple):
    """An X25519 key pair for CurveZMQ, 32 bytes each (not Z85)."""

    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        return f"CurvePair(public={self.public!r})"  # without the secret key


def derive_curve_pair(secret_key: bytes) -> CurvePair:
    """Return the pair that a secret key belongs to."""
    return CurvePair(bytes(PrivateKey(secret_key).public_key), secret_key)


def read_secret(path: Path, kind: str, passphrase: str | None = None) -> bytes:
    """Return the key (32 bytes) in a file of this kind: "curve" or "authority". Raises
    `CertificateError`."""
    return decode_secret(read_file(path, private=True), path, kind, passphrase)


def decode_secret(data: bytes, path: Path | str, kind: str, passphrase: str | None) -> bytes:
    """Return the key in the text of a file, as `read_secret` does."""
    blob, *more = decode_pem(LABEL, data, str(path)) or [b""]
    if more or not blob:
        raise CorruptFileError(f"{path} is not a key file of dkv")
    try:
        version, found, ops, memory, salt, payload = unpack(blob)
        is_valid = version == 1 and type(found) is str and type(payload) is bytes
    except Exception as error:
        raise CorruptFileError(f"{path} is damaged: restore it, or make a new key") from error
    if not is_valid or found != kind:
        raise CertificateError(f"{path} holds no {kind} key, but one of kind {found!r}")
    if ops:
        payload = _unlock(path, passphrase, ops, memory, salt, payload)
    if len(payload) != KEY_BYTES:
        raise CorruptFileError(f"{path} is damaged: restore it, or make a new key")
    return bytes(payload)


def is_locked(path: Path) -> bool:
    """Whether a key file needs a passphrase. False also if it is missing or not a key file."""
    try:
        return LOCKED_COMMENT in path.read_bytes()
    except OSError:
        return False


def _unlock(
    path: Path | str, passphrase: str | None, ops: int, memory: int, salt: bytes, box: bytes
) -> bytes:
    if not passphrase:
        raise CertificateError(f"{path} is locked with a passphrase, and none was given")
    if not (type(ops) is int and type(memory) is int and 0 < ops <= _OPS_MAX):
        raise CertificateError(f"{path} is damaged: restore it, or make a new key")
    if not 0 < memory <= _MEMORY_MAX:
        raise CertificateError(
            f"{path} would need {memory} bytes of memory to unlock: dkv did not write it"
        )
    try:
        return bytes(
            secret.SecretBox(derive_encryption_key(passphrase, salt, ops, memory)).decrypt(box)
        )
    except (CryptoError, ValueError, TypeError) as error:
        raise CertificateError(f"{path}: the passphrase does not open it") from error


@lru_cache(maxsize=1)  # a client reads files that it cannot use again at each refusal
def derive_encryption_key(passphrase: str, salt: bytes, ops: int, memory: int) -> bytes:
    """Return the key that a passphrase stands for. `memory` is in bytes."""
    size = secret.SecretBox.KEY_SIZE
    return pwhash.argon2id.kdf(size, passphrase.encode(), salt, opslimit=ops, memlimit=memory)
