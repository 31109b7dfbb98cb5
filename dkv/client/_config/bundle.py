"""Credential bundles: one secret file with everything that a client needs to connect.

A bundle contains, in this order:

- comment lines that start with `#`;
- optionally, a line `endpoints: HOST:PORT,HOST:PORT`;
- the client's certificate;
- the client's secret key;
- the trust file.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from dkv._errors import Code, Misconfigured
from dkv._ids import parse_address, split_addresses
from dkv._security.armor import decode_pem
from dkv._security.certificate import (
    CERTIFICATE_PEM_LABEL,
    CLIENT_ROLES,
    Certificate,
    decode_certificate,
)
from dkv._security.errors import CertificateError, CorruptFileError, NotYetValidError
from dkv._security.files import check_text, read_file
from dkv._security.identity import AUTHORITY_KEY_FILE, CURVE_KEY_KIND, Identity
from dkv._security.secrets import KEY_PEM_LABEL, decode_secret, derive_curve_pair
from dkv._security.trust_file import AUTHORITY_PEM_LABEL, Trust, read_trust
from dkv._text.advice import quote_argument
from dkv._text.redaction import contains_secret_key

MAX_BUNDLE_BYTES = 64 * 1024
_HEADER = "# dkv bundle of the "
_ENDPOINTS = "endpoints:"
_REQUIRED_PEM_LABELS = (CERTIFICATE_PEM_LABEL, KEY_PEM_LABEL, AUTHORITY_PEM_LABEL)


class BundleText:
    """A bundle's contents, passed instead of a path. Printing it never reveals the key."""

    # Not a dataclass, because importing `dataclasses` would slow down every start of dkvctl.
    def __init__(self, content: bytes) -> None:
        self.content = content

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BundleText) and self.content == other.content

    def __hash__(self) -> int:
        return hash(self.content)

    def __str__(self) -> str:
        return "the bundle text"


def text_or_path(bundle: str | bytes | Path | BundleText) -> BundleText | str:
    """Classify a bundle argument: return contents as `BundleText`, and a path as a string."""
    if isinstance(bundle, str) and (
        "-----BEGIN" in bundle or bundle.removeprefix("\ufeff").startswith(_HEADER)
    ):
        return BundleText(bundle.encode(errors="replace"))
    if isinstance(bundle, bytes):
        return BundleText(bundle)
    return bundle if isinstance(bundle, BundleText) else os.fspath(bundle)


class Bundle(NamedTuple):
    """A parsed bundle with verified signatures.

    Attributes:
        path: The bundle's source, for error messages.
        endpoints: The node addresses, if the bundle lists any.
        certificate: The client's certificate.
        trust: The parsed trust file.
        text: The entire contents, including the secret key. It is omitted from `repr`.
    """

    path: Path | BundleText
    endpoints: tuple[str, ...]
    certificate: Certificate
    trust: Trust
    text: bytes

    def __repr__(self) -> str:
        return f"<bundle {self.path}>"

    def check_layout(self) -> None:
        """Raise `CorruptFileError` if reformatting has hidden the endpoints, which are needed."""
        if not self.endpoints and _ENDPOINTS.encode() in self.text and _is_reformatted(self.text):
            raise _reformatted_error(self.path)

    def identity(
        self, now_s: int, passphrase: str | None = None, roles: tuple[str, ...] = CLIENT_ROLES
    ) -> Identity:
        """Validate the certificate and load its secret key.

        Args:
            now_s: The current time, in Unix seconds.
            passphrase: The passphrase, if the key is encrypted.
            roles: The roles that the certificate may have.

        Returns:
            The certificate with its key pair and trust file.

        Raises:
            CertificateError: The certificate is invalid, or the key is unreadable or mismatched.
        """
        self.check(now_s, roles)
        pair = derive_curve_pair(
            decode_secret(self.text, str(self.path), CURVE_KEY_KIND, passphrase)
        )
        if pair.public != self.certificate.curve_key:
            raise CertificateError(f"{self.path}: the private key does not match the certificate")
        return Identity(self.certificate, pair, self.trust)

    def check(self, now_s: int, roles: tuple[str, ...] = CLIENT_ROLES) -> None:
        """Raise `CertificateError` unless the certificate is valid now and has one of `roles`."""
        try:
            self.trust.verify_certificate(self.certificate.text, str(self.path), now_s, roles)
        except CertificateError as error:
            if error.code is not Code.CERTIFICATE_EXPIRED or isinstance(error, NotYetValidError):
                raise
            name = self.certificate.name
            role = self.certificate.role
            file = self.path.name if isinstance(self.path, Path) else f"{name}.dkvkey"
            path = quote_argument(file, "FILE")
            command = f"dkvctl certs client {name} --role {role} --bundle {path}"
            message = (
                f"{error}; to renew it, run `{command}` on the machine that has the CA key "
                f"({AUTHORITY_KEY_FILE}), and replace this bundle with the new file"
            )
            raise CertificateError(message, error.code) from error


def is_bundle(text: bytes) -> bool:
    """Return whether a file's contents have all sections of a bundle, without validating them."""
    return all(f"-----BEGIN {label}-----".encode() in text for label in _REQUIRED_PEM_LABELS)


def load_bundle(source: str | Path | BundleText) -> Bundle:
    """Read a bundle, without decrypting its key or checking expiry dates.

    Args:
        source: The bundle's path or contents.

    Returns:
        The parsed bundle.

    Raises:
        CertificateError: The bundle is unreadable or invalid, or other users may read its file.
        Misconfigured: An endpoint is invalid.
    """
    path = Path(source) if isinstance(source, str) else source
    if isinstance(path, BundleText):
        text = check_text(path.content, str(path), MAX_BUNDLE_BYTES)
    else:
        text = read_file(path, private=True, max_bytes=MAX_BUNDLE_BYTES)
    try:
        return _parse_bundle(path, text)
    except Misconfigured as error:
        if _is_reformatted(text):
            raise _reformatted_error(path) from error
        raise


def _is_reformatted(text: bytes) -> bool:
    """Return whether the text has a key that is not laid out as in a file, or only a first line."""
    lines = text.decode().strip().splitlines()
    if len(lines) == 1 and lines[0].startswith(_HEADER):
        return True
    is_intact = any(re.fullmatch(r"\s*-----BEGIN [A-Z ]+ KEY-----\s*", line) for line in lines[:-1])
    return not is_intact and contains_secret_key("".join(lines))


def _reformatted_error(path: Path | BundleText) -> CorruptFileError:
    return CorruptFileError(
        f"{path} has lost its line breaks, or has been encoded; pass on the original "
        "bundle unchanged, which in a shell needs double quotes around a variable"
    )


def _parse_bundle(path: Path | BundleText, text: bytes) -> Bundle:
    label = str(path)
    if not is_bundle(text):
        raise CorruptFileError(
            f"{path} is not a bundle (a file containing a certificate, its private key and the "
            "trust file); create one with `dkvctl certs client NAME --bundle FILE`"
        )
    stripped = map(str.strip, text.decode().splitlines())
    lines = [line for line in stripped if line.startswith(_ENDPOINTS)]
    if len(lines) > 1:
        raise CorruptFileError(
            f"{path} has {len(lines)} endpoint lines, expected one; list all endpoints on one "
            "line, separated by commas"
        )
    addresses = split_addresses("".join(lines).removeprefix(_ENDPOINTS), f"{path}: endpoint")
    endpoints = [
        str(parse_address(address.strip(), f"{path}: endpoint"))
        for address in addresses
        if address.strip()
    ]
    trust = read_trust(text, label)
    certificate = decode_certificate(
        decode_pem(CERTIFICATE_PEM_LABEL, text, label)[0], trust.authority_keys, label
    )
    return Bundle(path, tuple(endpoints), certificate, trust, text)


def format_bundle(
    certificate: Certificate, key_text: bytes, trust: Trust, endpoints: Sequence[str]
) -> bytes:
    """Return the contents of a new bundle.

    Args:
        certificate: The client's certificate.
        key_text: The contents of its key file, which may be encrypted.
        trust: The cluster's trust file.
        endpoints: The node addresses to include, if any.
    """
    header = f"{_HEADER}{certificate.role} {certificate.name}: keep it secret\n"
    if endpoints:
        header += f"{_ENDPOINTS} {','.join(endpoints)}\n"
    return b"\n".join((header.encode(), certificate.text, key_text, trust.text))
