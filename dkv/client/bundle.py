"""The bundle: one secret file with all that a client needs to connect. Nodes do not use it.

    # comment lines
    endpoints: HOST:PORT,HOST:PORT      may be absent
    the text of NAME.cert, then of NAME.key, then of the trust file

So the first certificate is the client's, and the others are those of the servers.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from dkv.errors import Code
from dkv.ids import parse_address, split_addresses
from dkv.security.armor import unarmored
from dkv.security.certificate import CLIENT_ROLES, LABEL, Certificate, open_certificate
from dkv.security.errors import CertificateError, Damaged
from dkv.security.files import read_file
from dkv.security.identity import AUTHORITY_KEY, KIND, Identity
from dkv.security.secrets import LABEL as KEY_LABEL
from dkv.security.secrets import curve_pair, open_secret
from dkv.security.trust_file import AUTHORITY_LABEL, Trust, read_trust

MAX_BUNDLE_BYTES = 64 * 1024
_ENDPOINTS = "endpoints:"
_LABELS = (LABEL, KEY_LABEL, AUTHORITY_LABEL)


class BundleText:
    """A bundle that was given as text. Unlike a string, it never shows its key when printed."""

    # Not a dataclass: importing that module would slow down the start of every dkvctl command.
    def __init__(self, content: bytes) -> None:
        self.content = content

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BundleText) and self.content == other.content

    def __hash__(self) -> int:
        return hash(self.content)

    def __str__(self) -> str:
        return "the bundle text"


def text_or_path(bundle: str | bytes | Path | BundleText) -> BundleText | str:
    """Return a bundle's text as `BundleText`, and its path as a string."""
    if isinstance(bundle, str) and "-----BEGIN " in bundle:
        return BundleText(bundle.encode(errors="replace"))
    if isinstance(bundle, bytes):
        return BundleText(bundle)
    return bundle if isinstance(bundle, BundleText) else os.fspath(bundle)


class Bundle(NamedTuple):
    """A bundle whose signatures are verified. `text` is the whole file, with the secret key."""

    path: Path | BundleText
    endpoints: tuple[str, ...]
    certificate: Certificate
    trust: Trust
    text: bytes

    def __repr__(self) -> str:
        return f"<bundle {self.path}>"  # without the key

    def identity(
        self, now_s: int, passphrase: str | None = None, roles: tuple[str, ...] = CLIENT_ROLES
    ) -> Identity:
        """Open the key. Raises `CertificateError` as `load_identity` does."""
        self.check(now_s, roles)
        pair = curve_pair(open_secret(self.text, str(self.path), KIND, passphrase))
        if pair.public != self.certificate.curve_key:
            raise CertificateError(f"{self.path}: its key is not the key of its certificate")
        return Identity(self.certificate, pair, self.trust)

    def check(self, now_s: int, roles: tuple[str, ...] = CLIENT_ROLES) -> None:
        """Raise `CertificateError` unless the certificate is valid now and has one of `roles`."""
        try:
            self.trust.read(self.certificate.text, str(self.path), now_s, roles)
        except CertificateError as error:
            if error.code is not Code.CERTIFICATE_EXPIRED:
                raise
            name = self.certificate.name
            role = self.certificate.role
            file = self.path.name if isinstance(self.path, Path) else f"{name}.dkvkey"
            command = f"dkvctl certs client {name} --role {role} --bundle {file}"
            message = f"{error}: where {AUTHORITY_KEY} is, type `{command}`, then copy that file"
            raise CertificateError(message, error.code) from error


def is_bundle(text: bytes) -> bool:
    """Whether the text of a file has all parts of a bundle, valid or not."""
    return all(f"-----BEGIN {label}-----".encode() in text for label in _LABELS)


def load_bundle(source: str | Path | BundleText) -> Bundle:
    """Read a bundle, but not its key, and check no dates. Raises `CertificateError`, also if other
    users may read the file, and `Misconfigured` for an invalid endpoint."""
    path = Path(source) if isinstance(source, str) else source
    where = str(path)
    if isinstance(path, BundleText):
        text = path.content
    else:
        text = read_file(path, private=True, bytes_max=MAX_BUNDLE_BYTES)
    if not is_bundle(text):
        raise Damaged(
            f"{path} is not a bundle, which has a certificate, its key and the trust file: "
            "`dkvctl certs client NAME --bundle FILE` makes one"
        )
    lines = [n for n in text.decode(errors="replace").splitlines() if n.startswith(_ENDPOINTS)]
    if len(lines) > 1:
        raise Damaged(f"{path} has {len(lines)} lines of endpoints: join them with commas")
    named = split_addresses("".join(lines).removeprefix(_ENDPOINTS), f"{path}: endpoint")
    endpoints = [str(parse_address(e.strip(), f"{path}: endpoint")) for e in named if e.strip()]
    trust = read_trust(text, where)
    certificate = open_certificate(unarmored(LABEL, text, where)[0], trust.authority, where)
    return Bundle(path, tuple(endpoints), certificate, trust, text)


def format_bundle(
    certificate: Certificate, key_text: bytes, trust: Trust, endpoints: Sequence[str]
) -> bytes:
    """Return the text of a bundle. `key_text` is that of the key's file, locked or not."""
    head = f"# dkv bundle of the {certificate.role} {certificate.name}: keep it secret\n"
    if endpoints:
        head += f"{_ENDPOINTS} {','.join(endpoints)}\n"
    return b"\n".join((head.encode(), certificate.text, key_text, trust.text))
