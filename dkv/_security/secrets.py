"""Read secret key files, which may be encrypted with a passphrase.

A key file is a PEM block that contains a `KeyRecord` as a msgpack array. Encryption uses
NaCl's SecretBox, under a key that Argon2id derives from the passphrase.
"""

from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from nacl import exceptions, pwhash, secret
from nacl.public import PrivateKey

from dkv._host.files import exists
from dkv._packing import unpack
from dkv._security.armor import decode_pem
from dkv._security.errors import CertificateError, CorruptFileError
from dkv._security.files import read_file, read_unchecked

KEY_BYTES = 32
KEY_PEM_LABEL = "DKV SECRET KEY"
ENCRYPTED_MARKER = b"(locked)"  # Appears in the comment line of an encrypted key file.
# These limits keep a crafted key file from exhausting CPU or memory.
_MAX_OPS = pwhash.argon2id.OPSLIMIT_SENSITIVE
_MAX_MEMORY = pwhash.argon2id.MEMLIMIT_SENSITIVE


class KeyRecord(NamedTuple):
    """The content of a key file.

    Attributes:
        version: The format version, always 1.
        kind: "curve" for a CurveZMQ key, or "authority" for the CA's signing key.
        ops: Argon2id's time cost, or 0 if the key is not encrypted.
        memory: Argon2id's memory cost, in bytes.
        salt: Argon2id's salt.
        payload: The key or its ciphertext.
    """

    version: int
    kind: str
    ops: int
    memory: int
    salt: bytes
    payload: bytes


class CurvePair(NamedTuple):
    """An X25519 key pair for CurveZMQ, 32 bytes each (not Z85)."""

    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        return f"CurvePair(public={self.public!r})"  # Omits the secret key.


def derive_curve_pair(secret_key: bytes) -> CurvePair:
    """Compute the key pair from its secret key."""
    return CurvePair(bytes(PrivateKey(secret_key).public_key), secret_key)


def read_secret(path: Path, kind: str, passphrase: str | None = None) -> bytes:
    """Return the 32-byte key in a key file.

    Args:
        path: The key file.
        kind: The expected `KeyRecord.kind`.
        passphrase: The passphrase, if the key is encrypted.

    Raises:
        CertificateError: The file is invalid or accessible to others, or the passphrase is wrong.
    """
    return decode_secret(read_file(path, private=True), path, kind, passphrase)


def decode_secret(data: bytes, path: Path | str, kind: str, passphrase: str | None) -> bytes:
    """Like `read_secret`, but for content in memory. `path` appears only in error messages."""
    blobs = decode_pem(KEY_PEM_LABEL, data, str(path))
    if len(blobs) != 1:
        raise CorruptFileError(f"{path} is not a dkv private key file")
    try:
        record = KeyRecord(*unpack(blobs[0]))
    except Exception as error:
        raise CorruptFileError(_describe_corrupt_key(path)) from error
    if record.version != 1 or record.kind != kind or type(record.payload) is not bytes:
        raise CertificateError(
            f"{path} does not contain a supported {kind} key (found type {record.kind!r}, "
            f"format version {record.version!r}); check that it is the right file"
        )
    key = _decrypt(record, path, passphrase) if record.ops else record.payload
    if len(key) != KEY_BYTES:
        raise CorruptFileError(_describe_corrupt_key(path))
    return key


def is_encrypted(path: Path) -> bool:
    """Return whether a key file needs a passphrase. An unreadable file counts as unencrypted."""
    try:
        return ENCRYPTED_MARKER in read_unchecked(path)
    except OSError:
        return False


def replacement_needs_passphrase(path: Path) -> bool:
    """Return whether the key that replaces this one must be encrypted. The file may be missing.

    Raises:
        OSError: The file cannot be read.
    """
    return exists(path) and ENCRYPTED_MARKER in read_unchecked(path)


def _describe_corrupt_key(path: Path | str) -> str:
    return f"private key {path} is corrupt; restore it from a backup or generate a new key"


def _decrypt(record: KeyRecord, path: Path | str, passphrase: str | None) -> bytes:
    if not passphrase:
        raise CertificateError(f"{path} is encrypted, but no passphrase was provided")
    if not (type(record.ops) is int and type(record.memory) is int and 0 < record.ops <= _MAX_OPS):
        raise CertificateError(_describe_corrupt_key(path))
    if not 0 < record.memory <= _MAX_MEMORY:
        raise CertificateError(
            f"{path} is not a valid dkv key: decrypting it would need {record.memory} bytes of "
            f"memory (the limit is {_MAX_MEMORY})"
        )
    try:
        encryption_key = derive_encryption_key(passphrase, record.salt, record.ops, record.memory)
        return bytes(secret.SecretBox(encryption_key).decrypt(record.payload))
    except exceptions.RuntimeError as error:  # With valid parameters, only an allocation can fail.
        raise CertificateError(
            f"cannot decrypt {path}: cannot allocate {record.memory} bytes; "
            "raise this process's memory limit"
        ) from error
    except (exceptions.CryptoError, ValueError, TypeError) as error:
        raise CertificateError(f"cannot decrypt {path}: wrong passphrase") from error


# Cached because Argon2id is slow, and a client may reload the same key file each time that a node
# rejects its certificate.
@lru_cache(maxsize=1)
def derive_encryption_key(passphrase: str, salt: bytes, ops: int, memory: int) -> bytes:
    """Derive a SecretBox key from a passphrase. See `KeyRecord` for the parameters."""
    size = secret.SecretBox.KEY_SIZE
    return pwhash.argon2id.kdf(size, passphrase.encode(), salt, opslimit=ops, memlimit=memory)
