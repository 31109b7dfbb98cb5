"""Streaming encryption in the format of age (https://age-encryption.org), through pyrage.

Data is encrypted to recipients, which are public keys. The private key of any of them, its
identity, decrypts it. pyrage is optional, so it is imported only when a key is used.
"""

import io
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from os.path import isfile
from pathlib import Path
from types import ModuleType
from typing import IO, Any, Self

lazy import pyrage

from dkv._errors import Misconfigured
from dkv._extras import require_backup_extra
from dkv._host.files import input_name, open_input
from dkv._host.output_files import open_output
from dkv._input.text_files import read_text
from dkv._text.redaction import contains_secret_key
from dkv_services.backup.file_format import BackupError
from dkv_services.backup.streams import CHUNK_BYTES, Feeder, reader_from, writer_to

AGE_MAGIC = b"age-encryption.org/"
_MAX_KEY_FILE_BYTES = 2**20
# pyrage parses a header in quadratic time, and cannot be interrupted meanwhile.
_MAX_HEADER_BYTES = 16 * 1024
_HEADER_END = b"\n--- "
_MAX_RECIPIENTS = 100  # Each takes 98 bytes of the header.
_UNSUPPORTED_KEYS = {
    "AGE-SECRET-KEY-PQ-|age1pq1": "post-quantum keys",
    "AGE-PLUGIN-": "plugins",
    "ssh-(rsa|ed25519) |-----BEGIN OPENSSH": "SSH keys",
    "-----BEGIN AGE ENCRYPTED": "key files with a passphrase",
}


class DecryptionError(BackupError):
    """Encrypted data is corrupt or truncated, or cannot be read with the given identities."""


class WrongIdentityError(DecryptionError):
    """No identity was given, or none that the data is encrypted to."""


def _pyrage() -> ModuleType:
    require_backup_extra("backup encryption", "pyrage")
    module: ModuleType = pyrage
    return module


@dataclass(frozen=True)
class AgeIdentity:
    """A key pair.

    Attributes:
        recipient: The public key, "age1...".
        secret: The private key, as in an identity file.
    """

    recipient: str
    secret: str = field(repr=False)

    @classmethod
    def generate(cls) -> Self:
        """Return a new, random identity."""
        return cls.parse(str(_pyrage().x25519.Identity.generate()))

    @classmethod
    def parse(cls, secret: str) -> Self:
        """Return the identity for a private key, or raise `Misconfigured`."""
        pyrage = _pyrage()
        _refuse_unsupported_key(secret)
        try:
            return cls(str(pyrage.x25519.Identity.from_str(secret).to_public()), secret)
        except pyrage.IdentityError:
            is_public = secret.startswith("age1")
            problem = "a public key cannot decrypt" if is_public else "not an age identity"
            raise Misconfigured(
                f"{problem}; use the private key file of a recipient that the backup was "
                "encrypted to, with the key on a line of its own"
            ) from None

    def save(self, path: Path) -> None:
        """Write a new, private identity file, or raise `FileError`."""
        with open_output(path) as file:
            file.write(f"# public key: {self.recipient}\n{self.secret}\n".encode())


def parse_recipient(text: str) -> str:
    """Return a public key in its canonical form, or raise `Misconfigured`."""
    pyrage = _pyrage()
    try:
        return str(pyrage.x25519.Recipient.from_str(text))
    except pyrage.RecipientError, UnicodeError:
        _refuse_unsupported_key(text)
        if isfile(text):
            raise Misconfigured("the recipient is a file; pass it with --recipients-file") from None
        problem = (
            "a private key is not a recipient" if contains_secret_key(text) else "invalid recipient"
        )
        raise Misconfigured(
            f"{problem}; use the public key (age1...) that `dkvctl backup keygen` printed"
        ) from None


def _refuse_unsupported_key(text: str) -> None:
    for pattern, kind in _UNSUPPORTED_KEYS.items():
        if re.match(pattern, text):
            raise Misconfigured(
                f"age's {kind} are not supported, only X25519 keys; to use one for a snapshot, "
                "pipe it through the `age` tool"
            ) from None


def read_recipients(path: Path) -> tuple[str, ...]:
    """Return the public keys in a file, or raise `Misconfigured` if it is invalid or has none."""
    advice = "add the public key that `dkvctl backup keygen` prints"
    return _read_key_file(path, parse_recipient, "age1", advice)


def read_identities(path: Path) -> tuple[AgeIdentity, ...]:
    """Return the identities in a file, or raise `Misconfigured` if it is invalid or has none."""
    advice = "use another copy of the private key, because a new one cannot decrypt the backup"
    return _read_key_file(path, AgeIdentity.parse, "AGE-SECRET-KEY-", advice)


def _read_key_file[T](
    path: Path, parse: Callable[[str], T], key_start: str, advice: str
) -> tuple[T, ...]:
    _pyrage()  # A missing package is not the fault of a line in the file.
    with open_input(path) as file:
        text = read_text(file, input_name(path), _MAX_KEY_FILE_BYTES)
    keys = []
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if line and not line.startswith("#"):
            try:
                keys.append(parse(line))
            except Misconfigured as error:
                raise Misconfigured(f"{input_name(path)}, line {number}: {error}") from None
    if keys:
        return tuple(keys)
    if key_start in text:
        raise Misconfigured(
            f"{input_name(path)} has its key in a comment, as if it had lost its line breaks; put "
            f"the word that starts with {key_start} on a line of its own"
        )
    raise Misconfigured(f"{input_name(path)} contains no keys; {advice}")


class _Cipher:
    """Runs pyrage's `encrypt_io` or `decrypt_io` one chunk at a time.

    pyrage only ever sees buffers in memory. Given the real streams, it would ignore a failure of
    its last write, and so report success for a truncated file.
    """

    def __init__(self, function: Callable[..., None], keys: list[Any]) -> None:
        output = io.BytesIO()
        self._output = output
        self._feeder = Feeder(lambda chunks: function(reader_from(chunks), output, keys))

    def update(self, data: bytes, is_last: bool) -> bytes:
        self._feeder.feed(data, is_last)
        result = self._output.getvalue()
        self._output.seek(0)
        self._output.truncate()
        return result

    def close(self) -> None:
        self._feeder.close()


@contextmanager
def encrypting(stream: IO[bytes], recipients: Sequence[str]) -> Iterator[IO[bytes]]:
    """Open a stream that encrypts its data into another.

    If the `with` block raises, the output remains incomplete, and fails to decrypt.

    Args:
        stream: The output. It stays open.
        recipients: Valid public keys. If there are none, the data is written unencrypted.

    Raises:
        Misconfigured: There are more than 100 recipients.
    """
    if len(recipients) > _MAX_RECIPIENTS:
        raise Misconfigured(f"too many recipients; use at most {_MAX_RECIPIENTS}")
    if not recipients:
        yield stream
        return
    pyrage = _pyrage()
    keys = [pyrage.x25519.Recipient.from_str(recipient) for recipient in recipients]
    with (
        closing(_Cipher(pyrage.encrypt_io, keys)) as cipher,
        writer_to(lambda data, is_last: stream.write(cipher.update(data, is_last))) as plaintext,
    ):
        yield plaintext


@contextmanager
def decrypting(
    stream: IO[bytes], identities: Sequence[AgeIdentity], name: str = "the backup"
) -> Iterator[IO[bytes]]:
    """Open a stream that decrypts another. Only reading it to the end rules out truncation.

    Args:
        stream: The encrypted input. It stays open.
        identities: The keys to try.
        name: How messages refer to the input.

    Raises:
        WrongIdentityError: No identity matches. Reading may raise this, too.
        DecryptionError: While reading, if the input is corrupt or truncated.
    """
    if not identities:
        raise WrongIdentityError(f"{name} is encrypted; pass its private key with --identity FILE")
    pyrage = _pyrage()
    keys = [pyrage.x25519.Identity.from_str(identity.secret) for identity in identities]
    with closing(_Cipher(pyrage.decrypt_io, keys)) as cipher:
        yield reader_from(_decrypt_chunks(stream, cipher, name))


def unencrypted_warning(name: str) -> str:
    """Return the warning for a backup that was expected to be encrypted, but is not."""
    return (
        f"{name} is not encrypted, although an identity was given; unless encryption was off "
        "at the time, treat it as forged"
    )


def _decrypt_chunks(stream: IO[bytes], cipher: _Cipher, name: str) -> Iterator[bytes]:
    chunk = stream.read(CHUNK_BYTES)
    if len(chunk) > _MAX_HEADER_BYTES and _HEADER_END not in chunk[:_MAX_HEADER_BYTES]:
        raise DecryptionError(f"{name} is corrupt: its encryption header is too long")
    while True:
        next_chunk = stream.read(CHUNK_BYTES)
        try:
            yield cipher.update(chunk, is_last=not next_chunk)
        except (_pyrage().DecryptError, OSError) as error:
            if "No matching keys" in str(error):
                raise WrongIdentityError(
                    f"{name} is encrypted to another key; pass that key with --identity FILE"
                ) from None
            raise DecryptionError(f"{name} is corrupt or truncated: decryption failed") from None
        if not next_chunk:
            return
        chunk = next_chunk
