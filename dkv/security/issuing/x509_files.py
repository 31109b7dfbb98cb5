"""Make and renew the X.509 files of the etcd port, in an authority's folder.

    etcd-ca.crt     public: the ports and their clients need it
    NAME.etcd.key   secret, NAME.etcd.crt public: the pair of a node's port, or of a user

The X.509 authority's key is derived from authority.key, so a cluster has one such secret, under one
passphrase. Every new certificate has a new key, so no renewal can let a stolen key in again. The
key is written first; after an interruption it does not fit, and the next run makes the pair anew.
"""

import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dkv.ids import check_name
from dkv.security.dates import format_date
from dkv.security.errors import CertificateError
from dkv.security.files import read_file
from dkv.security.identity import AUTHORITY_KEY_FILE
from dkv.security.issuing.authority import AUTHORITY_DAYS, BACKDATE_S, CERTIFICATE_DAYS, DAY_S
from dkv.security.issuing.directory import CertificateDirectory, expires_soon
from dkv.security.issuing.revocation_file import read_revocations
from dkv.security.issuing.writing import replace_file

_PAIR = ".etcd.crt"
_LOCAL = ("localhost", "127.0.0.1", "::1")
_HOST = re.compile(r"(\*\.)?[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")
_PORT_NAME = "etcd port of dkv"  # with spaces, so that no user can have this name
_PEM = serialization.Encoding.PEM


class X509Issuer:
    """The files in an open `directory`. The methods return a line that says what they have done, and
    raise `CertificateError`. `is_changed` tells whether a file was written."""

    def __init__(self, directory: CertificateDirectory) -> None:
        self._directory = directory
        self._now_s = directory.now_s
        self._authority_path = directory.path / "etcd-ca.crt"
        self.is_changed = False

    def authority(self) -> str:
        """Make or renew etcd-ca.crt. It keeps its key, so the pairs stay valid."""
        path = self._authority_path
        old = _load(path)
        news = "unchanged"
        if old is None or self._is_due(old):
            if old is not None:
                self._key_of(old)
            key = self._authority_key()
            name = _name(f"dkv authority {_key_id(key).digest.hex()[:16]}")
            start = self._now_s - BACKDATE_S
            builder = self._builder(name, key, start, AUTHORITY_DAYS, is_authority=True)
            self._write(path, builder.issuer_name(name).sign(key, hashes.SHA256()))
            news = "renewed" if old else "made"
        return f"{path}  {news}: public; the etcd ports and their clients need it"

    def user(self, name: str, days: int | None = None) -> str:
        """Make a user's pair, unless it is good."""
        own = self._directory.newest(check_name(name))
        if own is not None and own.role == "node":
            raise CertificateError(f"this name belongs to a node: give it as --node {name}")
        return self._pair(name, [], days, renew=False)

    def node(self, name: str, hosts: Iterable[str] = (), days: int | None = None) -> str:
        """Make the pair of a node's port, unless it is good. It is valid for the node's name, for
        localhost, and for `hosts`; without any, for those that it had."""
        old = _load(self._path(name))
        given = list(hosts) or (_hosts(old) if old else [])
        names = dict.fromkeys(_host(each) for each in (name.strip("."), *_LOCAL, *given))
        return self._pair(name, list(names), days, renew=False)

    def renew(self, names: Iterable[str], days: int | None) -> Iterator[str]:
        """Make the pairs of these names anew; without names, all that end soon or are revoked."""
        yield self.authority()
        wanted = set(names)
        for path in sorted(self._directory.path.glob(f"*{_PAIR}")):
            name = path.name.removesuffix(_PAIR)
            old = _load(path)
            if old is None or not self._is_own(old):
                continue
            if name in wanted if wanted else self._is_due(old) or self._is_revoked(name, old):
                yield self._pair(name, _hosts(old), days, renew=True)

    def _pair(self, name: str, hosts: list[str], days: int | None, *, renew: bool) -> str:
        path = self._path(check_name(name))
        old = _load(path)
        key_path = path.with_suffix(".key")
        if key_path.exists() and b"BEGIN DKV" in read_file(key_path):
            raise CertificateError(f"{key_path} is the key of {name}.etcd: choose another name")
        if old is None:
            news = "made"
        elif not self._is_own(old):
            raise CertificateError(f"{path} is of another authority: move it and its key away")
        elif bool(_hosts(old)) != bool(hosts):
            owner = "a node" if _hosts(old) else "a user"
            raise CertificateError(
                f"{path} belongs to {owner}: take another name or, if it was made by mistake, "
                "delete it and its key"
            )
        elif self._is_revoked(name, old):
            news = "was revoked; made, with a new key"
        elif (
            renew or self._is_due(old) or set(hosts) != set(_hosts(old)) or _misfits(key_path, old)
        ):
            news = "renewed, with a new key"
        else:
            return f"{path}  unchanged: {_sentence(name, old)}"
        days = days or (_days(old) if old else CERTIFICATE_DAYS)
        key = ec.generate_private_key(ec.SECP256R1())
        new = self._sign(name, key, hosts, days)
        plain = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        replace_file(key_path, key.private_bytes(_PEM, *plain), 0o600)
        self._write(path, new)
        return f"{path}  {news}: {_sentence(name, new)}"

    def _sign(
        self, name: str, key: ec.EllipticCurvePrivateKey, hosts: list[str], days: int
    ) -> x509.Certificate:
        authority = _load(self._authority_path)
        assert authority is not None
        signer = self._key_of(authority)
        # A revocation reaches the certificates that begin before it, and X.509 has whole seconds.
        start = max(self._now_s - BACKDATE_S, 0 if hosts else self._revoked_ms(name) // 1_000 + 1)
        time.sleep(min(max(start - time.time(), 0), 1))
        # TLS refuses a certificate whose purpose does not fit, so a node's cannot pass as a user's.
        purpose = ExtendedKeyUsageOID.SERVER_AUTH if hosts else ExtendedKeyUsageOID.CLIENT_AUTH
        signer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
        builder = (
            self._builder(
                _name(_PORT_NAME if hosts else name), key, start, days, is_authority=False
            )
            .issuer_name(authority.subject)
            .add_extension(signer_id, critical=False)
            .add_extension(x509.ExtendedKeyUsage([purpose]), critical=False)
        )
        if hosts:
            names = x509.SubjectAlternativeName(map(_general_name, hosts))
            builder = builder.add_extension(names, critical=False)
        return builder.sign(signer, hashes.SHA256())

    def _builder(
        self,
        name: x509.Name,
        key: ec.EllipticCurvePrivateKey,
        start: int,
        days: int,
        *,
        is_authority: bool,
    ) -> x509.CertificateBuilder:
        usage = x509.KeyUsage(
            digital_signature=True,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            key_cert_sign=is_authority,
            crl_sign=is_authority,
            encipher_only=False,
            decipher_only=False,
        )
        constraints = x509.BasicConstraints(is_authority, 0 if is_authority else None)
        return (
            x509.CertificateBuilder()
            .subject_name(name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(datetime.fromtimestamp(start, UTC))
            .not_valid_after(datetime.fromtimestamp(max(start, self._now_s) + days * DAY_S, UTC))
            .add_extension(constraints, critical=True)
            .add_extension(usage, critical=True)
            .add_extension(_key_id(key), critical=False)
        )

    def _write(self, path: Path, certificate: x509.Certificate) -> None:
        replace_file(path, certificate.public_bytes(_PEM), 0o644)
        self.is_changed = True

    def _authority_key(self) -> ec.EllipticCurvePrivateKey:
        secret = int.from_bytes(self._directory.authority().derive(b"etcd x509"))
        return ec.derive_private_key((secret >> 1) + 1, ec.SECP256R1())  # below the curve's order

    def _key_of(self, authority: x509.Certificate) -> ec.EllipticCurvePrivateKey:
        key = self._authority_key()
        if authority.public_key() != key.public_key():
            raise CertificateError(
                f"{self._authority_path} is of another authority than {AUTHORITY_KEY_FILE}: get the "
                "certificates from there, or move it away"
            )
        return key

    def _is_own(self, certificate: x509.Certificate) -> bool:
        if authority := _load(self._authority_path):
            with suppress(ValueError, TypeError, InvalidSignature):
                certificate.verify_directly_issued_by(authority)
                return True
        return False

    def _is_due(self, certificate: x509.Certificate) -> bool:
        """Whether to renew it. Without the authority's key, it is kept until it has ended."""
        start, end = _times(certificate)
        if (self._directory.path / AUTHORITY_KEY_FILE).exists():
            return expires_soon(start, end, self._now_s)
        return end < self._now_s

    def _is_revoked(self, name: str, certificate: x509.Certificate) -> bool:
        return not _hosts(certificate) and _times(certificate)[0] * 1_000 <= self._revoked_ms(name)

    def _revoked_ms(self, name: str) -> int:
        serials = [
            each.serial for each in read_revocations(self._directory.path) if each.name == name
        ]
        return max(serials, default=0)

    def _path(self, name: str) -> Path:
        return self._directory.path / f"{name}{_PAIR}"


def _load(path: Path) -> x509.Certificate | None:
    """Return the certificate in a file, or None if that is missing or damaged."""
    try:
        return x509.load_pem_x509_certificate(read_file(path)) if path.exists() else None
    except ValueError:
        return None


def _misfits(path: Path, certificate: x509.Certificate) -> bool:
    """Whether the file has something else than the certificate's key. A missing key is kept
    elsewhere."""
    if not path.exists():
        return False
    try:
        key = serialization.load_pem_private_key(read_file(path), None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return True
    return key.public_key() != certificate.public_key()


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _key_id(key: ec.EllipticCurvePrivateKey) -> x509.SubjectKeyIdentifier:
    return x509.SubjectKeyIdentifier.from_public_key(key.public_key())


def _host(text: str) -> str:
    """Return a host name or IP address as a certificate has it."""
    with suppress(ValueError):
        return str(ip_address(text.strip("[]")))
    if not _HOST.fullmatch(text.lower()):
        raise CertificateError(f"{text!r} is not a host: give a name or an address, without a port")
    return text.lower()


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _hosts(certificate: x509.Certificate) -> list[str]:
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            return [str(each.value) for each in extension.value]
    return []


def _times(certificate: x509.Certificate) -> tuple[int, int]:
    start = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    return int(start.timestamp()), int(end.timestamp())


def _days(certificate: x509.Certificate) -> int:
    start, end = _times(certificate)
    return max((end - start) // DAY_S, 1)


def _sentence(name: str, certificate: x509.Certificate) -> str:
    hosts, (start, end) = _hosts(certificate), _times(certificate)
    what = f"etcd port at {', '.join(hosts)}" if hosts else f"user {name}"
    return f"{what}, {format_date(start)} to {format_date(end)}"
