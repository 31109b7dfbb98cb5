"""Issue and renew X.509 certificates for the etcd-compatible port.

    etcd-ca.crt                    The X.509 CA certificate, and during a rotation the old one.
    NAME.etcd.crt, NAME.etcd.key   A node's server certificate or a user's client certificate.

The X.509 CA's key is derived from authority.key, the key of dkv's native CA, so a cluster has a
single root secret and passphrase. Every certificate gets a new key, so a renewal can never
reinstate a stolen key. The key is written before the certificate. After an interruption the two do
not match, and the next run replaces both.
"""

import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import unquote

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dkv._ids import check_name, check_user_name
from dkv._limits import MIB
from dkv._security.certificate import fingerprint
from dkv._security.errors import CertificateError
from dkv._security.expiry import expires_soon, format_date
from dkv._security.files import file_stem, read_file
from dkv._security.identity import AUTHORITY_KEY_FILE
from dkv_services.certs.authority import AUTHORITY_DAYS, BACKDATE_S, CERTIFICATE_DAYS, DAY_S
from dkv_services.certs.directory import ADMIN, CertificateDirectory
from dkv_services.certs.planted_files import has_own_file, list_own_files
from dkv_services.certs.revocation_file import describe_skipped, read_revocations
from dkv_services.certs.writing import replace_file

_CERT_SUFFIX = ".etcd.crt"
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
_HOST_PATTERN = re.compile(r"(\*\.)?[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")
_SERVER_COMMON_NAME = "etcd port of dkv"  # The spaces make this an invalid user name.
_PEM = serialization.Encoding.PEM


class X509Issuer:
    """Manages the X.509 files in the directory that holds the CA's key and certificates.

    The public methods return status lines for display, and raise `CertificateError` on failure.
    Their `days` argument is the lifetime. None keeps the lifetime of the previous certificate, or
    uses the default if there is none.
    """

    def __init__(self, directory: CertificateDirectory) -> None:
        self._directory = directory
        self._now_s = directory.now_s
        self._authority_path = directory.path / "etcd-ca.crt"

    def ensure_all(
        self, users: Iterable[str], nodes: Iterable[str], hosts: Sequence[str], days: int | None
    ) -> str:
        """Ensure that the CA and the given users and nodes have valid certificates."""
        lines = [self.ensure_authority()]
        lines += [self.ensure_node(name, hosts, days) for name in nodes]
        lines += [self.ensure_user(name, days) for name in users]
        return "\n".join(lines)

    def ensure_cluster(self, nodes: Iterable[str], hosts: Sequence[str], days: int | None) -> str:
        """Like `ensure_all` for the admin and the nodes, but skip those that are revoked."""
        nodes = [name for name in nodes if not self._directory.is_name_revoked(name)]
        old = _load_certificate(self._cert_path(ADMIN))
        is_revoked = self._is_revoked(ADMIN, old) if old else self._last_revocation_ms(ADMIN) > 0
        if not is_revoked:
            return self.ensure_all([ADMIN], nodes, hosts, days)
        note = describe_skipped(self._cert_path(ADMIN), f"etcd {ADMIN}")
        return f"{self.ensure_all([], nodes, hosts, days)}\n{note}"

    def ensure_authority(self) -> str:
        """Create or renew etcd-ca.crt. The key never changes, so issued certificates stay valid."""
        self._directory.require_step("start")
        authorities = _load_certificates(self._authority_path)
        old = self._current_authority()
        is_external = bool(authorities) and not self.has_own_authority()
        action = "unchanged"
        if not is_external and (old is None or self._needs_renewal(old)):
            key = self._authority_key()
            name = self._authority_names()[0]
            start = self._now_s - BACKDATE_S
            builder = self._create_builder(name, key, start, AUTHORITY_DAYS, is_authority=True)
            new = builder.issuer_name(name).sign(key, hashes.SHA256())
            self._write(self._authority_path, new, *(ca for ca in authorities if ca != old))
            action = "renewed" if old else "updated" if authorities else "created"
        return (
            f"{self._authority_path}  {action}: X.509 CA certificate; copy it to every node and "
            "etcd client"
        )

    def has_own_authority(self) -> bool:
        """Return whether etcd-ca.crt contains a CA of this directory."""
        names = self._authority_names()
        return any(ca.subject in names for ca in _load_certificates(self._authority_path))

    def rotate_users(self, revoked: Mapping[str, int]) -> Iterator[str]:
        """Replace the old CA's valid client certificates, given the cluster's revoked serials."""
        for name, old in self._issued_certificates():
            if _subject_alt_names(old) or not self._has_old_issuer(old):
                continue
            start, end = _validity_period(old)
            if self._is_revoked(name, old) or start * 1_000 <= revoked.get(name, 0):
                yield f"{self._cert_path(name)}  not reissued: revoked"
            elif end < self._now_s:
                yield f"{self._cert_path(name)}  not reissued: expired"
            else:
                yield self._ensure_certificate(name, [], None, renew=True)

    def rotate_nodes(self) -> Iterator[str]:
        """Replace the old CA's server certificates, except those of revoked nodes."""
        for name, old in self._issued_certificates():
            if self._directory.is_name_revoked(name):
                continue
            if (hosts := _subject_alt_names(old)) and self._has_old_issuer(old):
                yield self._ensure_certificate(name, hosts, None, renew=True)

    def retire_old_authority(self) -> str:
        """Move the old CA's remaining files away, and remove it from etcd-ca.crt."""
        for name, old in self._issued_certificates():
            if self._has_old_issuer(old):
                self._directory.retire(self._cert_path(name).with_suffix(".key"))
                self._directory.retire(self._cert_path(name))
        path = self._authority_path
        self._write(path, *(ca for ca in _load_certificates(path) if not self._has_old_issuer(ca)))
        return f"{path}  updated: the old CA is no longer trusted"

    def ensure_user(self, name: str, days: int | None = None) -> str:
        """Issue a user's client certificate, unless a valid one exists."""
        dkv_certificate = self._directory.newest(check_user_name(name))
        if dkv_certificate is not None and dkv_certificate.role == "node":
            raise CertificateError(f"{name} is a node, not a user; use --node {name}")
        return self._ensure_certificate(name, [], days, renew=False)

    def ensure_node(self, name: str, hosts: Iterable[str] = (), days: int | None = None) -> str:
        """Issue a node's server certificate, unless a valid one exists.

        The certificate covers the node's name, localhost and `hosts`. If `hosts` is empty, the
        hosts of the previous certificate are kept.
        """
        old = _load_certificate(self._cert_path(check_name(name)))
        extra_hosts = list(hosts) or (_subject_alt_names(old) if old else [])
        names = dict.fromkeys(
            map(_normalize_host, (name.strip("."), *_LOOPBACK_HOSTS, *extra_hosts))
        )
        return self._ensure_certificate(name, list(names), days, renew=False)

    def renew(self, names: Iterable[str], days: int | None) -> Iterator[str]:
        """Reissue the named certificates or, without names, the expiring ones not revoked."""
        yield self.ensure_authority()
        selected_names = set(names)
        for name, old in self._issued_certificates():
            if selected_names:
                should_renew = name in selected_names
            else:
                is_excluded = self._is_revoked(name, old) or self._has_old_issuer(old)
                should_renew = self._needs_renewal(old) and not is_excluded
            if should_renew:
                yield self._ensure_certificate(name, _subject_alt_names(old), days, renew=True)

    def _issued_certificates(self) -> Iterator[tuple[str, x509.Certificate]]:
        for path in list_own_files(self._directory.path, f"*{_CERT_SUFFIX}"):
            certificate = _load_certificate(path)
            if certificate is not None and self._is_issued_by_ca(certificate):
                yield unquote(path.name.removesuffix(_CERT_SUFFIX)), certificate

    def _ensure_certificate(
        self, name: str, hosts: list[str], days: int | None, *, renew: bool
    ) -> str:
        """Ensure a server certificate for `hosts`, or a client certificate if there are none."""
        path = self._cert_path(name)
        old = _load_certificate(path)
        key_path = path.with_suffix(".key")
        # A native dkv key for the name "NAME.etcd" has the same file name, and must not be
        # replaced.
        if has_own_file(key_path) and b"BEGIN DKV" in read_file(key_path):
            raise CertificateError(
                f"cannot create an etcd certificate for {name}: {key_path} is already in use as "
                f"the private key of a client or node named {name}.etcd; choose another name"
            )
        if old is None:
            action = "created"
        elif not self._is_issued_by_ca(old):
            raise CertificateError(
                f"{path} was issued by another CA; move it and its key out of the directory"
            )
        elif bool(_subject_alt_names(old)) != bool(hosts):
            owner = "a node" if _subject_alt_names(old) else "a user"
            raise CertificateError(
                f"{path} already exists and belongs to {owner}; choose another name, or delete the "
                "certificate and its key if they were created by mistake"
            )
        elif self._is_revoked(name, old):
            action = "previously revoked; created with a new key"
        elif (
            renew
            or self._needs_renewal(old)
            or set(hosts) != set(_subject_alt_names(old))
            or _is_key_mismatched(key_path, old)
        ):
            action = "renewed with a new key"
        else:
            return f"{path}  unchanged: {_describe(name, old)}"
        self._directory.require_step(
            _rotation_step(old) if old and self._has_old_issuer(old) else "clients"
        )
        days = days or (_lifetime_days(old) if old else CERTIFICATE_DAYS)
        key = ec.generate_private_key(ec.SECP256R1())
        new = self._sign(name, key, hosts, days)
        key_pem = key.private_bytes(
            _PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        replace_file(key_path, key_pem, 0o600)
        self._write(path, new)
        return f"{path}  {action}: {_describe(name, new)}"

    def _sign(
        self, name: str, key: ec.EllipticCurvePrivateKey, hosts: list[str], days: int
    ) -> x509.Certificate:
        authority = self._current_authority()
        if authority is None:
            raise CertificateError(
                f"cannot issue etcd certificates: {self._authority_path} belongs to another CA and "
                f"does not match {AUTHORITY_KEY_FILE}. Request certificates from the other CA, or "
                f"move {self._authority_path.name} out of the directory to use dkv's own CA"
            )
        signer = self._authority_key()
        # A revocation covers a user's certificates whose validity starts before it. The new
        # certificate must therefore start after the last revocation. X.509 times are whole seconds,
        # so it starts in the following second at the earliest. If that is still in the future, wait
        # for it.
        earliest_start = 0 if hosts else self._last_revocation_ms(name) // 1_000 + 1
        start = max(self._now_s - BACKDATE_S, earliest_start)
        time.sleep(min(max(start - time.time(), 0), 1))
        # TLS enforces the extended key usage, so a node's certificate cannot authenticate a user.
        purpose = ExtendedKeyUsageOID.SERVER_AUTH if hosts else ExtendedKeyUsageOID.CLIENT_AUTH
        signer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
        builder = (
            self._create_builder(
                _subject_name(_SERVER_COMMON_NAME if hosts else name),
                key,
                start,
                days,
                is_authority=False,
            )
            .issuer_name(authority.subject)
            .add_extension(signer_id, critical=False)
            .add_extension(x509.ExtendedKeyUsage([purpose]), critical=False)
        )
        if hosts:
            names = x509.SubjectAlternativeName(map(_general_name, hosts))
            builder = builder.add_extension(names, critical=False)
        return builder.sign(signer, hashes.SHA256())

    def _create_builder(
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

    def _write(self, path: Path, *certificates: x509.Certificate) -> None:
        replace_file(path, b"".join(cert.public_bytes(_PEM) for cert in certificates), 0o644)

    def _authority_key(self) -> ec.EllipticCurvePrivateKey:
        secret = int.from_bytes(self._directory.authority().derive(b"etcd x509"))
        # The scalar must be positive and below the order of the curve.
        return ec.derive_private_key((secret >> 1) + 1, ec.SECP256R1())

    def _authority_names(self) -> list[x509.Name]:
        """Return the subjects of the directory's CAs, the newest first."""
        keys = self._directory.trust().authority_keys
        return [_subject_name(f"dkv authority {fingerprint(key)}") for key in keys]

    def _current_authority(self) -> x509.Certificate | None:
        by_subject = {ca.subject: ca for ca in _load_certificates(self._authority_path)}
        return by_subject.get(self._authority_names()[0])

    def _has_old_issuer(self, certificate: x509.Certificate) -> bool:
        return certificate.issuer in self._authority_names()[1:]

    def _is_issued_by_ca(self, certificate: x509.Certificate) -> bool:
        authorities = _load_certificates(self._authority_path)
        # If the file also has an external CA, that CA's certificates must not be replaced.
        names = self._authority_names()
        for authority in [ca for ca in authorities if ca.subject in names] or authorities:
            with suppress(ValueError, TypeError, InvalidSignature):
                certificate.verify_directly_issued_by(authority)
                return True
        return False

    def _needs_renewal(self, certificate: x509.Certificate) -> bool:
        """Return whether to renew. Without the CA's key, a certificate is kept until it expires."""
        if self._has_old_issuer(certificate):
            return self._directory.has_reached(_rotation_step(certificate))
        start, end = _validity_period(certificate)
        if has_own_file(self._directory.path / AUTHORITY_KEY_FILE):
            return expires_soon(start, end, self._now_s)
        return end < self._now_s

    def _is_revoked(self, name: str, certificate: x509.Certificate) -> bool:
        start, _end = _validity_period(certificate)
        is_user = not _subject_alt_names(certificate)
        return is_user and start * 1_000 <= self._last_revocation_ms(name)

    def _last_revocation_ms(self, name: str) -> int:
        # The serial of a native dkv certificate is its time of issue in Unix milliseconds. A
        # revocation covers all serials up to its own, so its serial can be used as a time.
        serials = [
            record.serial
            for record in read_revocations(self._directory.path)
            if record.name == name
        ]
        return max(serials, default=0)

    def _cert_path(self, name: str) -> Path:
        return self._directory.path / f"{file_stem(name)}{_CERT_SUFFIX}"


def _load_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a file, or none if the file is missing or corrupt."""
    if has_own_file(path):
        with suppress(ValueError):
            return x509.load_pem_x509_certificates(read_file(path, max_bytes=MIB))
    return []


def _load_certificate(path: Path) -> x509.Certificate | None:
    return next(iter(_load_certificates(path)), None)


def _rotation_step(certificate: x509.Certificate) -> str:
    return "nodes" if _subject_alt_names(certificate) else "clients"


def _is_key_mismatched(path: Path, certificate: x509.Certificate) -> bool:
    """Return whether the key file contains anything other than the certificate's key."""
    if not has_own_file(path):
        return False  # The key may be stored elsewhere.
    try:
        key = serialization.load_pem_private_key(read_file(path), None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        return True
    return key.public_key() != certificate.public_key()


def _subject_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _key_id(key: ec.EllipticCurvePrivateKey) -> x509.SubjectKeyIdentifier:
    return x509.SubjectKeyIdentifier.from_public_key(key.public_key())


def _normalize_host(text: str) -> str:
    """Validate a host name or IP address, and return its canonical form."""
    with suppress(ValueError):
        return str(ip_address(text.strip("[]")))
    if not _HOST_PATTERN.fullmatch(text.lower()):
        raise CertificateError(
            f"invalid host {text!r}: expected a host name or IP address without a port"
        )
    return text.lower()


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _subject_alt_names(certificate: x509.Certificate) -> list[str]:
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            return [str(name.value) for name in extension.value]
    return []


def _validity_period(certificate: x509.Certificate) -> tuple[int, int]:
    start = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    return int(start.timestamp()), int(end.timestamp())


def _lifetime_days(certificate: x509.Certificate) -> int:
    start, end = _validity_period(certificate)
    return max((end - start) // DAY_S, 1)


def _describe(name: str, certificate: x509.Certificate) -> str:
    hosts = _subject_alt_names(certificate)
    start, end = _validity_period(certificate)
    subject = f"hosts {', '.join(hosts)}" if hosts else f"user {name}"
    return f"{subject}, valid {format_date(start)} to {format_date(end)}"
