"""Verify certificate files and bundles without contacting a cluster.

A certificate must be signed by the CA in the trust file, and match its secret key.
"""

from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from dkv._host.files import exists, is_file
from dkv._security.certificate import CLIENT_ROLES, ROLES, Certificate
from dkv._security.errors import CertificateError
from dkv._security.files import read_file
from dkv._security.identity import (
    CURVE_KEY_KIND,
    explain_wrong_authority,
    load_certificate,
)
from dkv._security.secrets import derive_curve_pair, is_encrypted, read_secret
from dkv._security.trust_file import load_trust
from dkv._text.advice import quote_argument
from dkv.client._config.bundle import MAX_BUNDLE_BYTES, is_bundle, load_bundle
from dkv_services.certs.advice import dir_flag
from dkv_services.certs.revocation_file import read_revocation_file


class KeyStatus(Enum):
    """Whether the secret key matches its certificate, or why that could not be checked."""

    MATCHES = auto()
    ENCRYPTED = auto()
    MISSING = auto()


class VerifiedFile(NamedTuple):
    """A valid certificate and the status of its secret key."""

    certificate: Certificate
    key_status: KeyStatus


def verify_file(path: Path, cacert: Path | None, now_s: int) -> VerifiedFile:
    """Verify a certificate's signature, validity period and key.

    Revocations are detected only if they are recorded in the directory of `path` or `cacert`.

    Args:
        path: A certificate file or a bundle.
        cacert: The trust file. Defaults to the one in the bundle or next to the certificate.
        now_s: The current Unix time.

    Raises:
        CertificateError: A check failed.
    """
    # Testing for a bundle reads the file, and a pipe cannot be read a second time. A pipe is
    # therefore assumed to contain a plain certificate.
    if is_file(path) and is_bundle(read_file(path, max_bytes=MAX_BUNDLE_BYTES)):
        result = _verify_bundle(path, cacert, now_s)
    else:
        trust_path = cacert or find_trust_file(path)
        trust = load_trust(trust_path)
        with explain_wrong_authority(path, trust_path):
            certificate = load_certificate(path, trust, now_s, ROLES)
        result = VerifiedFile(certificate, _check_key(path, certificate))
    for directory in {path.parent, (cacert or path).parent}:
        file = directory / "revoked"
        records = read_revocation_file(file) if is_file(file) else []
        if any(record.covers(result.certificate) for record in records):
            raise CertificateError(
                f"certificate {path} has been revoked, according to the revocation list in {file}; "
                "issue a new key and certificate with "
                f"`dkvctl certs renew {result.certificate.name} {dir_flag(directory)}`"
            )
    return result


def find_trust_file(path: Path) -> Path:
    """Return the trust file in the same directory as `path`.

    Raises:
        CertificateError: There is no such file.
    """
    trust_path = path.parent / "trust"
    if not exists(trust_path):
        raise CertificateError(
            f"cannot verify {path}: no trust file in the same directory; specify one with "
            f"`dkvctl certs verify {quote_argument(path, 'FILE')} --cacert FILE`"
        )
    return trust_path


def _verify_bundle(path: Path, cacert: Path | None, now_s: int) -> VerifiedFile:
    bundle = load_bundle(path)
    if cacert:
        trust = load_trust(cacert)
        trust.verify_certificate(bundle.certificate.text, str(path), None, CLIENT_ROLES)
    if is_encrypted(path):
        bundle.check(now_s)
        return VerifiedFile(bundle.certificate, KeyStatus.ENCRYPTED)
    # `identity` also loads the secret key, and raises unless it matches the certificate.
    return VerifiedFile(bundle.identity(now_s).certificate, KeyStatus.MATCHES)


def _check_key(path: Path, certificate: Certificate) -> KeyStatus:
    key = path.with_suffix(".key")
    if not exists(key):
        return KeyStatus.MISSING
    if is_encrypted(key):
        return KeyStatus.ENCRYPTED
    if derive_curve_pair(read_secret(key, CURVE_KEY_KIND)).public != certificate.curve_key:
        raise CertificateError(f"private key {key} does not match certificate {path}")
    return KeyStatus.MATCHES
