"""Generate keys, and write key and certificate files atomically and durably."""

import os
from pathlib import Path

from nacl import pwhash, secret
from nacl.public import PrivateKey

from dkv._git.exclusion import exclude_secret, ignore_directory
from dkv._host.files import FileError, is_dir
from dkv._host.output_files import open_output
from dkv._packing import pack
from dkv._security.armor import encode_pem
from dkv._security.errors import CertificateError
from dkv._security.secrets import KEY_PEM_LABEL, CurvePair, KeyRecord, derive_encryption_key

_ARGON2_OPS = pwhash.argon2id.OPSLIMIT_INTERACTIVE
_ARGON2_MEMORY = pwhash.argon2id.MEMLIMIT_INTERACTIVE


def generate_curve_pair() -> CurvePair:
    """Generate a random CurveZMQ key pair."""
    private = PrivateKey.generate()
    return CurvePair(bytes(private.public_key), bytes(private))


def write_secret(path: Path, kind: str, key: bytes, passphrase: str | None) -> None:
    """Write a secret key to a new file that only its owner can read.

    Args:
        path: The file to create.
        kind: "curve" for a CurveZMQ key, or "authority" for the CA's signing key.
        key: The secret key, 32 bytes.
        passphrase: If given, the key is encrypted with it.

    Raises:
        CertificateError: The file exists or cannot be written.
    """
    # `ops` and `memory` are Argon2id's cost parameters. They are 0 for an unencrypted key.
    record = KeyRecord(version=1, kind=kind, ops=0, memory=0, salt=b"", payload=key)
    if passphrase:
        salt = os.urandom(pwhash.argon2id.SALTBYTES)
        box = secret.SecretBox(derive_encryption_key(passphrase, salt, _ARGON2_OPS, _ARGON2_MEMORY))
        ciphertext = bytes(box.encrypt(key))
        record = record._replace(
            ops=_ARGON2_OPS, memory=_ARGON2_MEMORY, salt=salt, payload=ciphertext
        )
    # "(locked)" is the file format's marker for an encrypted key.
    comment = f"{kind} key of dkv: keep it secret" + (" (locked)" if passphrase else "")
    create_file(path, encode_pem(KEY_PEM_LABEL, pack(record), [comment]), 0o600)


def create_file(path: Path, data: bytes, mode: int) -> None:
    """Create a file with the given content and permission bits.

    Raises:
        CertificateError: The file exists or cannot be written.
    """
    _write(path, data, mode, replace=False)


def replace_file(path: Path, data: bytes, mode: int) -> None:
    """Create or replace a file. After a crash it has either the old or the new content.

    Raises:
        CertificateError: The file cannot be written.
    """
    _write(path, data, mode, replace=True)


def create_ignored_directory(path: Path, mode: int = 0o777) -> None:
    """Create a directory for private keys, which git ignores.

    An existing directory is left alone, because it may hold files that the user commits.

    Args:
        path: The directory. Missing parents are created too.
        mode: Its permission bits.

    Raises:
        OSError: It cannot be created.
    """
    try:
        path.mkdir(mode=mode, parents=True)
    except OSError:  # For an existing directory, some systems report EACCES or EROFS instead.
        if not is_dir(path):
            raise
    else:
        ignore_directory(path)


def rename_key(path: Path, target: Path) -> None:
    """Rename a private key, which git must not see under its new name. This raises `OSError`."""
    exclude_secret(target)
    path.replace(target)


def _write(path: Path, data: bytes, mode: int, *, replace: bool) -> None:
    try:
        with open_output(path, mode=mode, replace=replace, secret=mode == 0o600) as stream:
            stream.write(data)
    except FileError as error:
        raise CertificateError(str(error)) from error
