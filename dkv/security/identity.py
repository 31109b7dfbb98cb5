"""Load the certificate, key and trust file of a node or a client, and check that they fit."""

from pathlib import Path
from typing import NamedTuple

from dkv.errors import Code
from dkv.security.certificate import CLIENT_ROLES, ROLES, Certificate
from dkv.security.errors import CertificateError
from dkv.security.files import read_file
from dkv.security.secrets import CurvePair, derive_curve_pair, read_secret
from dkv.security.trust_file import Trust, load_trust

CURVE_KEY_KIND = "curve"
AUTHORITY_KEY_FILE = "authority.key"


class Identity(NamedTuple):
    certificate: Certificate
    pair: CurvePair
    trust: Trust

    @property
    def text(self) -> bytes:
        """The certificate's text, as it is presented to a node."""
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
    """Load an identity from its three files.

    Raises `CertificateError` if a file is missing or damaged, if the certificate has expired at
    `now_s` (None: dates are not checked), is of another authority or has none of `roles`, or if the
    key does not belong to it."""
    known = load_trust(trust)
    certificate = load_certificate(cert, known, now_s, roles)
    pair = derive_curve_pair(read_secret(key, CURVE_KEY_KIND, passphrase))
    if pair.public != certificate.curve_key:
        raise CertificateError(f"{key} is not the key of {cert}: they belong to different pairs")
    return Identity(certificate, pair, known)


def load_certificate(
    path: Path, trust: Trust, now_s: int | None, roles: tuple[str, ...]
) -> Certificate:
    """Read a certificate file with `Trust.verify_certificate`. If it has expired, the error says how to renew
    it."""
    text = read_file(path)
    try:
        return trust.verify_certificate(text, str(path), now_s, roles)
    except CertificateError as error:
        if error.code is Code.CERTIFICATE_EXPIRED:
            raise CertificateError(f"{error}: {renewal_hint(path.parent)}", error.code) from error
        raise


def load_node_certificates(
    directory: Path, trust: Trust
) -> tuple[dict[str, Certificate], list[str]]:
    """Return the newest node certificate of each name in a folder, whatever its dates, and the
    reasons why other files were ignored.

    The folder needs no protection, because certificates that this authority did not sign are
    ignored."""
    found: dict[str, Certificate] = {}
    passed_over = []
    try:
        paths = sorted(directory.glob("*.cert"))
    except OSError as error:
        raise CertificateError(f"{directory} cannot be read: {error.strerror}") from error
    for path in paths:
        try:
            certificate = trust.verify_certificate(read_file(path), str(path), None, ROLES)
        except CertificateError as error:
            passed_over.append(str(error))
            continue
        known = found.get(certificate.name)
        if certificate.role == "node" and (known is None or certificate.serial > known.serial):
            found[certificate.name] = certificate
    return found, passed_over


def renewal_hint(directory: Path) -> str:
    """Return the advice, in words, on how to renew a certificate in this folder."""
    directory = directory.absolute()
    if (directory / AUTHORITY_KEY_FILE).exists():
        return f"type `dkvctl certs renew --dir {directory}`"
    return (
        f"where {AUTHORITY_KEY_FILE} is, type `dkvctl certs renew --dir` and its folder, then copy the "
        f"files that it names to {directory}"
    )
