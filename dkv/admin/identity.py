"""Whose certificate this run of `dkvctl` presents, for commands whose answer depends on it."""

from pathlib import Path
from typing import Any, NamedTuple

from dkv.client.bundle import load_bundle
from dkv.security.armor import unarmored
from dkv.security.certificate import LABEL, Certificate, open_certificate
from dkv.security.errors import CertificateError
from dkv.security.files import read_file
from dkv.security.trust_file import load_trust

_BYTES_MAX = 64 * 1024


class CallerIdentity(NamedTuple):
    """The caller's certificate, and the public key of the cluster's authority."""

    certificate: Certificate
    authority: bytes


def load_caller_identity(options: dict[str, Any]) -> CallerIdentity | None:
    """Return the identity in the options of a `Client`; None if it has no certificate."""
    if options.get("insecure"):
        return None
    if options.get("bundle"):
        bundle = load_bundle(options["bundle"])
        return CallerIdentity(bundle.certificate, bundle.trust.authority)
    authority = load_trust(Path(options["cacert"])).authority
    return CallerIdentity(read_signed_certificate(Path(options["cert"]), authority), authority)


def read_signed_certificate(path: Path, authority: bytes) -> Certificate:
    """Return the certificate in a file, or the client's in a bundle, whatever its dates. Raises
    `CertificateError` unless this authority has signed it."""
    blobs = unarmored(LABEL, read_file(path, bytes_max=_BYTES_MAX), str(path))
    if not blobs:
        raise CertificateError(f"{path} is neither a certificate nor a bundle")
    return open_certificate(blobs[0], authority, str(path))
