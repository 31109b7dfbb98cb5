"""The directory in which a certificate authority (CA) keeps certificates and keys.

    authority.key            The CA's secret key.
    trust                    The CA's public key and the server certificates.
    server.cert, server.key  The credentials that all nodes present to clients.
    NAME.cert, NAME.key      The credentials of a node or client.
    revoked                  The revocations made with `dkvctl certs revoke`.

The certificates are in dkv's own format, not X.509. Each binds a name and a role to a CurveZMQ
public key (`curve_key`).

The files are the only state. Every step is idempotent and writes the file that marks its
completion last: `trust` after authority.key, and NAME.cert after NAME.key. An interrupted run is
therefore completed by the next run.

Keys are never overwritten. A renewal keeps the key, so only the new certificate has to be
distributed. A revoked key is never certified again: it is renamed and a new key is generated.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from dkv.host.file_lock import lock_directory
from dkv.ids import check_name
from dkv.security.certificate import Certificate, read_certificate
from dkv.security.dates import expires_soon, format_date
from dkv.security.errors import CertificateError, CorruptFileError
from dkv.security.files import read_file
from dkv.security.identity import AUTHORITY_KEY_FILE, CURVE_KEY_KIND, renewal_hint
from dkv.security.issuing.authority import (
    AUTHORITY_DAYS,
    CERTIFICATE_DAYS,
    DAY_S,
    Authority,
    create_authority,
    load_authority,
)
from dkv.security.issuing.revocation_file import (
    RevocationRecord,
    append_revocations,
    read_revocations,
)
from dkv.security.issuing.writing import generate_curve_pair, replace_file, write_secret
from dkv.security.secrets import derive_curve_pair, is_encrypted, read_secret
from dkv.security.trust_file import Trust, load_trust

SERVER = "server"
ADMIN = "admin"
_TRUST_FILE = "trust"
_MAX_TRUSTED_SERVER_KEYS = 2  # The current and the previous server key.

GetPassphrase = Callable[[Path], str | None]


class IssueResult(NamedTuple):
    """The outcome of issuing or renewing a certificate.

    Attributes:
        certificate: The current certificate.
        action: What was done, for display. Empty if nothing was changed.
    """

    certificate: Certificate
    action: str


class CertificateDirectory:
    """A context manager for a CA's directory, which it locks against other processes.

    The methods raise `CertificateError` if a file is missing, inconsistent or not writable.

    Args:
        path: The directory.
        now_ms: The current Unix time.
        get_passphrase: Returns the passphrase of an encrypted key file.
        create: Whether to create the directory if it does not exist.
    """

    def __init__(
        self, path: Path, now_ms: int, get_passphrase: GetPassphrase, *, create: bool = False
    ) -> None:
        self.path = path
        self._create = create
        self._now_ms = now_ms
        self.now_s = now_ms // 1_000
        self._get_passphrase = get_passphrase
        self._authority: Authority | None = None

    def __enter__(self) -> "CertificateDirectory":
        try:
            if self._create:
                self.path.mkdir(mode=0o755, parents=True, exist_ok=True)
            elif not self.path.exists():
                raise CertificateError(self._missing_authority_message())
            self._lock_fd = lock_directory(self.path)
        except OSError as error:
            raise CertificateError(
                f"cannot open CA directory {self.path}: {error.strerror}"
            ) from error
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        os.close(self._lock_fd)

    def ensure_authority(
        self, days: int = AUTHORITY_DAYS, new_passphrase: Callable[[], str | None] = lambda: None
    ) -> str:
        """Create the CA's key and trust file if they are missing, or renew an expiring CA.

        Args:
            days: The lifetime of a new CA.
            new_passphrase: Returns the passphrase for a new key, or None for no encryption.

        Returns:
            "created", "completed" (only the trust file was missing), "renewed", or "" if unchanged.
        """
        trust = self._read_trust()
        if trust is None:
            action = self._ensure_authority_key(new_passphrase)
            trust = self.authority().create_trust(self.now_s, days)
            self._write_trust(
                trust, (cert for cert in self._read_all_certificates(trust) if cert.role == SERVER)
            )
            return action
        if self._expires_soon(trust) and self._can_renew(trust, self.path / _TRUST_FILE):
            renewed = self.authority().create_trust(self.now_s, _lifetime_days(trust))
            self._write_trust(renewed, trust.server_certificates)
            return "renewed"
        return ""

    def _ensure_authority_key(self, new_passphrase: Callable[[], str | None]) -> str:
        """Generate the CA's key unless it exists, and return the action for display."""
        path = self.path / AUTHORITY_KEY_FILE
        if path.exists() and not _is_corrupt(path, "authority"):
            return "completed"
        if any(self.path.glob("*.cert")):
            raise CertificateError(
                f"both {self.path / _TRUST_FILE} and the CA key {path} are missing or corrupt. "
                "Restore at least one of them (every node and client has a copy of the trust "
                "file), or use another directory to create a new cluster"
            )
        _archive_corrupt_key(path)
        self._authority = create_authority(path, new_passphrase())
        return "created"

    def authority(self) -> Authority:
        """Return the CA, loading its key on first use."""
        if self._authority is None:
            path = self.path / AUTHORITY_KEY_FILE
            if not path.exists():
                raise CertificateError(self._missing_authority_message())
            self._authority = load_authority(path, self._passphrase_if_needed(path))
            trust = self._read_trust()
            if trust is not None and trust.authority != self._authority.public:
                message = f"trust file {self.path / _TRUST_FILE} does not match the CA key {path}"
                raise CertificateError(message)
        return self._authority

    def require_authority(self) -> None:
        """Raise `CertificateError` unless the directory has a trust file or a CA key."""
        if self._read_trust() is None:
            self.authority()

    def _missing_authority_message(self) -> str:
        path = self.path / AUTHORITY_KEY_FILE
        if (self.path / _TRUST_FILE).exists():
            return (
                f"cannot sign certificates: CA key {path} does not exist; run this command on the "
                "machine that has the CA key, and set --dir to its directory"
            )
        return (
            f"no CA found in {self.path}; set --dir to the CA directory (.local/certs for `make "
            f"run`), or create a CA for a new cluster with `dkvctl certs init --dir {self.path}`"
        )

    def certify(
        self,
        name: str,
        role: str,
        days: int | None = None,
        new_passphrase: Callable[[], str | None] = lambda: None,
        *,
        renew: bool = False,
    ) -> IssueResult:
        """Ensure that `name` has a valid certificate.

        Missing files are created, an expiring certificate is renewed, and a revoked key is
        replaced.

        Args:
            name: The name of the node or client.
            role: The certificate's role.
            days: The lifetime. Defaults to that of the previous certificate, or else to a year.
            new_passphrase: Returns the passphrase for a new key, or None for no encryption.
            renew: Whether to renew even a certificate that does not expire soon.
        """
        check_name(name)
        old = self._read_certificate(name)
        if old is not None:
            self._check_existing(old, name, role)
            if any(record.covers(old) for record in read_revocations(self.path)):
                result = self._replace_key(old, days, new_passphrase)
                return result._replace(action=f"previously revoked; {result.action}")
            if renew or (self._expires_soon(old) and self._can_renew(old, self._cert_path(name))):
                renewed = self._sign(name, role, old.curve_key, days or _lifetime_days(old))
                return IssueResult(renewed, "renewed with the same key")
            if role == SERVER:
                self._trust_server(old)
            return IssueResult(old, "")
        self.authority()  # If the CA is unavailable, fail before generating a key.
        key = self._find_reusable_key(name)
        action = "created" if key is None else "created for the existing key"
        if key is None:
            pair = generate_curve_pair()
            key = pair.public
            write_secret(self.path / f"{name}.key", CURVE_KEY_KIND, pair.secret, new_passphrase())
        return IssueResult(self._sign(name, role, key, days or CERTIFICATE_DAYS), action)

    def has_encrypted_key(self, certificate: Certificate) -> bool:
        """Return whether a certificate's key is encrypted, even if `rekey` has renamed it."""
        stems = (certificate.name, f"{certificate.name}-{certificate.serial}")
        return any(is_encrypted(self.path / f"{stem}.key") for stem in stems)

    def rekey(
        self,
        name: str,
        days: int | None = None,
        new_passphrase: Callable[[], str | None] = lambda: None,
    ) -> IssueResult:
        """Replace a key and its certificate. The old files are renamed to NAME-SERIAL.*."""
        old = self.require_newest(name)
        return self._replace_key(old, days, new_passphrase)

    def _replace_key(
        self, old: Certificate, days: int | None, new_passphrase: Callable[[], str | None]
    ) -> IssueResult:
        name = old.name
        self.authority()  # If the CA is unavailable, fail before renaming any file.
        passphrase = new_passphrase()  # Likewise if the user aborts the prompt.
        if self._cert_path(name).exists():
            self._cert_path(name).replace(self._cert_path(f"{name}-{old.serial}"))
            self._retire_key(name, old.serial)
        # If an earlier run was interrupted between the two renames, `certify` renames the old key.
        result = self.certify(name, old.role, days or _lifetime_days(old), lambda: passphrase)
        return result._replace(
            action=f"created with a new key (old files renamed to {name}-{old.serial}.*)"
        )

    def _retire_key(self, name: str, serial: int) -> None:
        """Rename NAME.key to NAME-SERIAL.key. This works without the key's passphrase."""
        path = self.path / f"{name}.key"
        retired = self.path / f"{name}-{serial}.key"
        if path.exists() and not retired.exists():
            path.replace(retired)

    def revoke(self, records: Sequence[RevocationRecord]) -> None:
        """Record revocations, so that the revoked keys are never certified again."""
        for record in records:
            # If NAME.cert is missing, the record may not say which public key was revoked. A later
            # `certify` would then take NAME.key for an unused key and certify it again. Rename the
            # key file now to prevent that.
            if self._read_certificate(record.name) is None:
                self._retire_key(record.name, record.serial)
        append_revocations(self.path, records)

    def has_x509(self, name: str) -> bool:
        """Return whether `name` has an X.509 certificate for the etcd-compatible API."""
        return (self.path / f"{name}.etcd.crt").exists()

    def newest(self, name: str) -> Certificate | None:
        """Return the newest certificate for `name`, even if `rekey` has renamed its file."""
        certificates = (cert for cert in self._read_all_certificates() if cert.name == name)
        return max(certificates, key=lambda cert: cert.serial, default=None)

    def require_newest(self, name: str) -> Certificate:
        """Like `newest`, but raise `CertificateError` if there is no certificate."""
        certificate = self.newest(name)
        if certificate is None:
            raise CertificateError(
                f"{self._cert_path(name)} does not exist or is not a certificate from this CA"
            )
        return certificate

    def expiring(self) -> list[Certificate]:
        """Return the certificates in use that have expired or expire soon."""
        current = (
            cert
            for cert in self._read_all_certificates()
            if cert == self._read_certificate(cert.name)
        )
        return [cert for cert in current if self._expires_soon(cert)]

    def _sign(self, name: str, role: str, key: bytes, days: int) -> Certificate:
        """Sign a certificate and write it to NAME.cert."""
        history: list[Certificate | RevocationRecord] = [
            *self._read_all_certificates(),
            *read_revocations(self.path),
        ]
        # A serial is the time of issue, in Unix milliseconds.
        last_serial = max((item.serial for item in history if item.name == name), default=0)
        # Serials must increase even if the clock has gone backwards.
        serial = max(self._now_ms, last_serial + 1)
        certificate = self.authority().certify(name, key, role, serial, days)
        if role == SERVER:
            # Clients must trust a server certificate before the nodes start to use it.
            self._trust_server(certificate)
        replace_file(self._cert_path(name), certificate.text, 0o644)
        return certificate

    def _check_existing(self, certificate: Certificate, name: str, role: str) -> None:
        """Check that the certificate has this name and role, and matches the key file."""
        path = self._cert_path(name)
        key = self.path / f"{name}.key"
        if (certificate.name, certificate.role) != (name, role):
            raise CertificateError(
                f"{path} already exists (name {certificate.name}, role {certificate.role}); to "
                f"issue a certificate with role {role}, choose another name, or move the existing "
                "certificate and key out of the directory"
            )
        if not key.exists() or is_encrypted(key):
            return  # A key that is stored elsewhere or encrypted cannot be compared.
        if derive_curve_pair(read_secret(key, CURVE_KEY_KIND)).public != certificate.curve_key:
            raise CertificateError(
                f"private key {key} does not match certificate {path}; restore the matching key, "
                "or move both files out of the directory and rerun this command"
            )

    def _find_reusable_key(self, name: str) -> bytes | None:
        """Return the public key of an existing NAME.key, or None if a new key is needed.

        A key file that is corrupt, revoked or superseded by `rekey` is renamed.
        """
        path = self.path / f"{name}.key"
        if path.exists() and _is_corrupt(path, CURVE_KEY_KIND):
            _archive_corrupt_key(path)
        if not path.exists():
            return None
        public = derive_curve_pair(
            read_secret(path, CURVE_KEY_KIND, self._passphrase_if_needed(path))
        ).public
        for old in self._read_all_certificates():
            if old.name == name and old.curve_key == public:  # `rekey` was interrupted.
                path.replace(self.path / f"{name}-{old.serial}.key")
                return None
        for record in read_revocations(self.path):
            if record.key == public:  # The key was revoked and its certificate deleted.
                path.replace(self.path / f"{name}-{record.serial}.key")
                return None
        return public

    def _read_trust(self) -> Trust | None:
        """Return the trust file, or None if it is missing or corrupt."""
        path = self.path / _TRUST_FILE
        try:
            return load_trust(path) if path.exists() else None
        except CorruptFileError:
            return None

    def _trust_server(self, certificate: Certificate) -> None:
        """Add a server certificate to the trust file, unless a newer one has the same key."""
        trust = self._read_trust()
        assert trust is not None
        serial_by_key = {cert.curve_key: cert.serial for cert in trust.server_certificates}
        if serial_by_key.get(certificate.curve_key, 0) < certificate.serial:
            self._write_trust(trust, (*trust.server_certificates, certificate))

    def _write_trust(self, trust: Trust, servers: Iterable[Certificate]) -> None:
        """Write the trust file, keeping the two newest server keys and each one's latest cert."""
        newest = {cert.curve_key: cert for cert in sorted(servers, key=lambda cert: cert.serial)}
        newest_first = sorted(newest.values(), key=lambda cert: -cert.serial)
        trusted_servers = newest_first[:_MAX_TRUSTED_SERVER_KEYS]
        text = trust._replace(server_certificates=tuple(trusted_servers)).text
        replace_file(self.path / _TRUST_FILE, text, 0o644)

    def _cert_path(self, name: str) -> Path:
        return self.path / f"{name}.cert"

    def _read_certificate(self, name: str) -> Certificate | None:
        """Return the certificate in NAME.cert, or None if it is missing or corrupt."""
        trust = self._read_trust()
        path = self._cert_path(name)
        if trust is None:
            raise CertificateError(self._missing_authority_message())
        if not path.exists():
            return None
        try:
            return read_certificate(read_file(path), trust.authority, str(path))
        except CorruptFileError:
            return None

    def _read_all_certificates(self, trust: Trust | None = None) -> Iterator[Certificate]:
        """Yield every certificate that this CA has signed, including superseded ones."""
        trust = trust or self._read_trust()
        if trust is None:
            return
        for path in sorted(self.path.glob("*.cert")):
            with suppress(CertificateError):
                yield read_certificate(read_file(path), trust.authority, str(path))

    def _passphrase_if_needed(self, path: Path) -> str | None:
        return self._get_passphrase(path) if is_encrypted(path) else None

    def _expires_soon(self, certificate: Certificate | Trust) -> bool:
        return expires_soon(certificate.not_before, certificate.not_after, self.now_s)

    def _can_renew(self, certificate: Certificate | Trust, path: Path) -> bool:
        """Return whether the CA's key is available for a renewal.

        Raises:
            CertificateError: The key is not available, and the certificate has already expired.
        """
        if (self.path / AUTHORITY_KEY_FILE).exists():
            return True
        if certificate.not_after < self.now_s:
            message = f"{path} expired on {format_date(certificate.not_after)}"
            raise CertificateError(f"{message}; {renewal_hint(self.path)}")
        return False


def _lifetime_days(certificate: Certificate | Trust) -> int:
    return max((certificate.not_after - certificate.not_before) // DAY_S, 1)


def ensure_cluster_certificates(
    directory: CertificateDirectory, nodes: Iterable[str], days: int | None = None
) -> Iterator[IssueResult]:
    """Ensure that the CA, server, node and admin certificates exist, yielding each result."""
    directory.ensure_authority()
    yield directory.certify(SERVER, SERVER, days)
    for name in nodes:
        yield directory.certify(name, "node", days)
    yield directory.certify(ADMIN, ADMIN, days)


def _is_corrupt(key: Path, kind: str) -> bool:
    """Return whether a key file is corrupt. An encrypted key is assumed to be intact."""
    try:
        if not is_encrypted(key):
            read_secret(key, kind)
    except CorruptFileError:
        return True
    return False


def _archive_corrupt_key(key: Path) -> None:
    """Rename a corrupt key file that has no certificate, if the file exists."""
    if key.exists():
        key.replace(key.with_suffix(".key.damaged"))
