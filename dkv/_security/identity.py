"""Load the certificate, key and trust file of a node or client, and check that they match."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from dkv._errors import Code
from dkv._security.certificate import (
    CLIENT_ROLES,
    ROLES,
    Certificate,
    format_issue_command,
)
from dkv._security.errors import (
    CertificateError,
    NotYetValidError,
    WrongAuthorityError,
)
from dkv._security.files import read_file
from dkv._security.secrets import CurvePair, derive_curve_pair, read_secret
from dkv._security.trust_file import Trust, load_trust
from dkv._text.advice import quote_argument

CURVE_KEY_KIND = "curve"  # Marks a key file as holding a CurveZMQ key.
AUTHORITY_KEY_FILE = "authority.key"  # The CA's secret key.


class Identity(NamedTuple):
    """The credentials of a node or client.

    Attributes:
        certificate: The holder's certificate.
        pair: The key pair that the certificate was issued for.
        trust: The cluster's CAs and server keys.
    """

    certificate: Certificate
    pair: CurvePair
    trust: Trust

    @property
    def text(self) -> bytes:
        """The PEM-encoded certificate."""
        return self.certificate.text


def load_identity(
    cert: Path,
    key: Path,
    trust: Path,
    now_s: int | None,
    *,
    roles: tuple[str, ...] = CLIENT_ROLES,
    passphrase: str | None = None,
) -> Identity:
    """Load and verify an identity.

    Args:
        cert: The certificate file.
        key: The secret key file.
        trust: The trust file, which identifies the CA.
        now_s: The current Unix time, or None to skip the expiry check.
        roles: The acceptable roles.
        passphrase: The passphrase, if the key is encrypted.

    Raises:
        CertificateError: A file is missing or corrupt, the certificate fails verification, or the
            key does not match the certificate.
    """
    trust_file = load_trust(trust)
    with explain_wrong_authority(cert, trust):
        certificate = load_certificate(cert, trust_file, now_s, roles)
    pair = derive_curve_pair(read_secret(key, CURVE_KEY_KIND, passphrase))
    if pair.public != certificate.curve_key:
        raise CertificateError(f"private key {key} does not match certificate {cert}")
    return Identity(certificate, pair, trust_file)


@contextmanager
def explain_wrong_authority(cert: Path, trust: Path) -> Iterator[None]:
    """Add both file names and a remedy to a `WrongAuthorityError`. Either file may be at fault."""
    try:
        yield
    except WrongAuthorityError as error:
        raise CertificateError(
            f"certificate {cert} is not signed by the CA in {trust}; one of the two files probably "
            "belongs to another cluster, or predates a CA rotation. "
            "Use the certificate, key and trust file from your "
            f"cluster's CA directory (the one with {AUTHORITY_KEY_FILE}). To issue a new "
            f"certificate, run `{format_issue_command(error.blob)} --dir CA_DIR`"
        ) from error


def load_certificate(
    path: Path, trust: Trust, now_s: int | None, roles: tuple[str, ...]
) -> Certificate:
    """Load a certificate file and check it with `Trust.verify_certificate`.

    Raises:
        CertificateError: The certificate is invalid. If it has expired, the message explains how
            to renew it.
    """
    text = read_file(path)
    try:
        return trust.verify_certificate(text, str(path), now_s, roles)
    except CertificateError as error:
        if error.code is Code.CERTIFICATE_EXPIRED and not isinstance(error, NotYetValidError):
            message = f"certificate {error}; {renewal_hint(path.parent)}"
            raise CertificateError(message, error.code) from error
        raise


def load_node_certificates(
    directory: Path, trust: Trust
) -> tuple[dict[str, Certificate], list[str]]:
    """Load the node certificates in a directory, including expired ones.

    The directory need not be write-protected, because only certificates signed by the CA count.

    Returns:
        The newest certificate by node name, and an error message for each invalid file.

    Raises:
        CertificateError: The directory cannot be read.
    """
    certificates: dict[str, Certificate] = {}
    errors = []
    try:
        paths = sorted(directory.glob("*.cert"))
    except OSError as error:
        raise CertificateError(
            f"cannot read certificate directory {directory}: {error.strerror}"
        ) from error
    for path in paths:
        try:
            certificate = trust.verify_certificate(read_file(path), str(path), None, ROLES)
        except CertificateError as error:
            errors.append(str(error))
            continue
        previous = certificates.get(certificate.name)
        is_newer = previous is None or certificate.serial > previous.serial
        if certificate.role == "node" and is_newer:
            certificates[certificate.name] = certificate
    return certificates, errors


def renewal_hint(directory: Path) -> str:
    """Return instructions for renewing a certificate that is stored in `directory`."""
    # The command names no certificate, so it also renews the others that expire at the same time.
    directory = directory.absolute()
    if (directory / AUTHORITY_KEY_FILE).exists():
        return f"run `dkvctl certs renew --dir {quote_argument(Path(directory), 'DIR')}`"
    return (
        "run `dkvctl certs renew --dir CA_DIR` (the directory that contains "
        f"{AUTHORITY_KEY_FILE}), then copy the renewed certificates and the trust file to "
        f"{directory}"
    )
