"""Make keys, and write the files of keys and certificates, each completely or not at all."""

import os
from pathlib import Path

from nacl import pwhash, secret
from nacl.public import PrivateKey

from dkv.host.files import FileError
from dkv.host.output_files import open_output
from dkv.packing import pack
from dkv.security.armor import encode_pem
from dkv.security.errors import CertificateError
from dkv.security.secrets import LABEL, CurvePair, derive_encryption_key

_OPS = pwhash.argon2id.OPSLIMIT_INTERACTIVE
_MEMORY = pwhash.argon2id.MEMLIMIT_INTERACTIVE


def generate_curve_pair() -> CurvePair:
    """Make a new key pair."""
    private = PrivateKey.generate()
    return CurvePair(bytes(private.public_key), bytes(private))


def write_secret(path: Path, kind: str, key: bytes, passphrase: str | None) -> None:
    """Write a key to a new file. Raises `CertificateError` if the file exists or cannot be
    written."""
    record = [1, kind, 0, 0, b"", key]
    if passphrase:
        salt = os.urandom(pwhash.argon2id.SALTBYTES)
        locked = secret.SecretBox(derive_encryption_key(passphrase, salt, _OPS, _MEMORY)).encrypt(
            key
        )
        record = [1, kind, _OPS, _MEMORY, salt, bytes(locked)]
    comment = f"{kind} key of dkv: keep it secret" + (" (locked)" if passphrase else "")
    create_file(path, encode_pem(LABEL, pack(record), [comment]), 0o600)


def create_file(path: Path, data: bytes, mode: int) -> None:
    """Create a file. It is durable on return. Raises `CertificateError`, also if it exists."""
    _write(path, data, mode, replace=False)


def replace_file(path: Path, data: bytes, mode: int) -> None:
    """Write a file anew. After a crash it has either the old or the new content. Raises
    `CertificateError`."""
    _write(path, data, mode, replace=True)


def _write(path: Path, data: bytes, mode: int, *, replace: bool) -> None:
    try:
        with open_output(path, mode=mode, replace=replace) as stream:
            stream.write(data)
    except FileError as error:
        raise CertificateError(str(error)) from error
