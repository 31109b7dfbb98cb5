"""Find out which certificate a client presents, for tasks that depend on the caller's role."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from dkv._security.armor import decode_pem
from dkv._security.certificate import CERTIFICATE_PEM_LABEL, Certificate, decode_certificate
from dkv._security.errors import CertificateError
from dkv._security.files import read_file
from dkv._security.identity import explain_wrong_authority
from dkv._security.trust_file import Trust, load_trust
from dkv.client._config.bundle import load_bundle

_MAX_FILE_BYTES = 64 * 1024


class CallerIdentity(NamedTuple):
    """The identity with which a client authenticates.

    Attributes:
        certificate: The client's certificate.
        trust: Its trust file.
    """

    certificate: Certificate
    trust: Trust


def load_caller_identity(client_options: dict[str, Any]) -> CallerIdentity | None:
    """Load the identity that a client would use.

    Args:
        client_options: Keyword arguments for `Client`.

    Returns:
        The identity, or None in insecure mode.
    """
    if client_options.get("insecure"):
        return None
    if client_options.get("bundle"):
        bundle = load_bundle(client_options["bundle"])
        return CallerIdentity(bundle.certificate, bundle.trust)
    cert = Path(client_options["cert"])
    trust = Path(client_options["cacert"])
    trust_file = load_trust(trust)
    with explain_wrong_authority(cert, trust):
        return CallerIdentity(read_signed_certificate(cert, trust_file.authority_keys), trust_file)


def read_signed_certificate(path: Path, authorities: Sequence[bytes]) -> Certificate:
    """Read a certificate and verify its signature, but not its validity period.

    Args:
        path: A certificate file, or a credentials bundle, whose client certificate is used.
        authorities: The public keys of the trusted CAs.

    Raises:
        CertificateError: The file has no certificate that one of these CAs signed.
    """
    blobs = decode_pem(CERTIFICATE_PEM_LABEL, read_file(path, max_bytes=_MAX_FILE_BYTES), str(path))
    if not blobs:
        raise CertificateError(f"{path} is neither a certificate nor a bundle")
    return decode_certificate(blobs[0], authorities, str(path))
