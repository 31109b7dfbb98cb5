"""The directory in which a certificate authority (CA) keeps certificates and keys.

    authority.key            The CA's secret key.
    trust                    The public keys of the CA and the server.
    server.cert, server.key  The credentials that all nodes present to clients.
    NAME.cert, NAME.key       The credentials of a node or client. A ":" in NAME becomes "%3A".
    revoked                  The revocations made with `dkvctl certs revoke`.
    rotation, *.key.next     The progress of a CA rotation, and the keys that it has yet to install.
    retired/                 The files of earlier CAs, which nothing reads.
    .gitignore               Hides everything from git. It exists only if dkv created the directory.

The certificates are in dkv's own format, not X.509. Each binds a name and a role to a CurveZMQ
public key (`curve_key`).

The files are the only state. Every step is idempotent and writes the file that marks its
completion last: `trust` after authority.key, and NAME.cert after NAME.key. An interrupted run is
therefore completed by the next run.

Keys are never overwritten. A renewal keeps the key, so only the new certificate has to be
distributed. A revoked key is never certified again: it is renamed and a new key is generated. The
same goes for a key that the previous CA has certified.

The directory may also hold the user's own files, such as a TLS key named server.key. A command that
would have to replace or rename one of them fails before it writes anything.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count, product
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from dkv._git.exclusion import ignore_directory
from dkv._host.file_lock import lock_directory
from dkv._host.files import exists, is_file, list_matching
from dkv._host.shared_directories import check_directory, find_entry
from dkv._ids import is_valid_user_name
from dkv._security.certificate import (
    CLIENT_ROLES,
    NO_ROLE,
    Certificate,
    check_subject,
    fingerprint,
    read_certificate,
    read_serial,
)
from dkv._security.errors import CertificateError, CorruptFileError
from dkv._security.expiry import expires_soon, format_date
from dkv._security.files import file_stem, read_file, read_unchecked
from dkv._security.identity import AUTHORITY_KEY_FILE, CURVE_KEY_KIND, renewal_hint
from dkv._security.secrets import (
    derive_curve_pair,
    is_encrypted,
    read_secret,
    replacement_needs_passphrase,
)
from dkv._security.trust_file import AuthorityCertificate, Trust, load_trust
from dkv_services.certs.advice import dir_flag
from dkv_services.certs.authority import (
    AUTHORITY_DAYS,
    CERTIFICATE_DAYS,
    DAY_S,
    Authority,
    create_authority,
    load_authority,
)
from dkv_services.certs.foreign_files import is_foreign, refuse_if_foreign
from dkv_services.certs.planted_files import (
    has_own_file,
    is_planted,
    list_own_files,
    refuse_if_planted,
)
from dkv_services.certs.revocation_file import (
    REVOCATION_FILE,
    RevocationRecord,
    append_revocations,
    read_revocations,
)
from dkv_services.certs.rotation_file import (
    PROGRESS_FILE,
    RotationProgress,
    read_progress,
    write_progress,
)
from dkv_services.certs.writing import (
    create_ignored_directory,
    generate_curve_pair,
    rename_key,
    replace_file,
    write_secret,
)

SERVER = "server"
ADMIN = "admin"
_TRUST_FILE = "trust"
_AUTHORITY_FILES = (
    *(AUTHORITY_KEY_FILE, f"{AUTHORITY_KEY_FILE}.next", _TRUST_FILE, "etcd-ca.crt"),
    *(REVOCATION_FILE, PROGRESS_FILE, "retired"),
)
_CERTIFICATE_SUFFIXES = (".cert", ".etcd.crt")
_KEY_SUFFIXES = (".key", ".key.next", ".etcd.key")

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

    The methods raise `CertificateError` if a file is missing, inconsistent or not writable, or if
    another user may have planted it. Entering checks for that before anything is written.

    Args:
        path: The directory.
        now_ms: The current Unix time.
        get_passphrase: Returns the passphrase of an encrypted key file.
        create: Whether to create the directory if it does not exist.
        names: The nodes and clients that may get their first certificate, and so adopt a key.
    """

    def __init__(
        self,
        path: Path,
        now_ms: int,
        get_passphrase: GetPassphrase,
        *,
        create: bool = False,
        names: Sequence[str] = (),
    ) -> None:
        self.path = path
        self._create = create
        self._names = names
        self._now_ms = now_ms
        self.now_s = now_ms // 1_000
        self._get_passphrase = get_passphrase
        self._authority: Authority | None = None
        self._is_in_step = False

    def __enter__(self) -> CertificateDirectory:
        try:
            check_directory(self.path)
            if self._create:
                create_ignored_directory(self.path, 0o755)
            elif not exists(self.path):
                raise CertificateError(self._missing_authority_message())
            self._refuse_planted_files()
            self._lock_fd = lock_directory(self.path)
        except OSError as error:
            raise CertificateError(
                f"cannot open CA directory {self.path}: {error.strerror}"
            ) from error
        return self

    def _refuse_planted_files(self) -> None:
        """Check the files of the CA, and of each name that it has certified or is about to."""
        if find_entry(self.path / _TRUST_FILE, follow_link=False).shared_parent is None:
            return
        stems = {file_stem(name) for name in (SERVER, ADMIN, *self._names)}
        for suffix in _CERTIFICATE_SUFFIXES:
            paths = list_own_files(self.path, f"*{suffix}")
            stems.update(path.name.removesuffix(suffix) for path in paths)
        suffixes = (*_KEY_SUFFIXES, *_CERTIFICATE_SUFFIXES)
        for name in (*_AUTHORITY_FILES, *map("".join, product(sorted(stems), suffixes))):
            refuse_if_planted(self.path / name)

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        os.close(self._lock_fd)

    def refuse_foreign_files(self, names: Iterable[str]) -> None:
        """Check that certifying these names would not displace a file of the user's.

        Each name is checked again when it is certified. Call this first if there are several.

        Args:
            names: The names of nodes and clients.

        Raises:
            CertificateError: NAME.cert is not dkv's, or NAME.key is not and has no certificate.
        """
        # An invalid name may be no file name at all, and `certify` says what is wrong with it.
        for name in filter(is_valid_user_name, names):
            path = self.cert_path(name)
            refuse_if_foreign(path)
            # The key of a certificate is dkv's, even if a tool such as git-crypt has encrypted it.
            if not has_own_file(path) or not read_serial(read_file(path)):
                refuse_if_foreign(self.key_path(name))

    def refuse_foreign_cluster_files(self, names: Iterable[str]) -> None:
        """Like `refuse_foreign_files`, but add the server and the admin, and skip revoked names.

        This matches `ensure_cluster_certificates`. The CA need not exist yet.
        """
        has_authority = self._read_trust() is not None
        self.refuse_foreign_files([SERVER])
        for name in (*names, ADMIN):
            if not (has_authority and self.is_name_revoked(name)):
                self.refuse_foreign_files([name])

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
            self.write_trust(self.authority().create_trust(self.now_s, days))
            return action
        self.require_step("start")
        current, *previous = trust.authorities
        if self._expires_soon(current) and self._can_renew(current, self.path / _TRUST_FILE):
            renewed = self.authority().self_sign(self.now_s, lifetime_days(current))
            self.write_trust(trust._replace(authorities=(renewed, *previous)))
            return "renewed"
        return ""

    def _ensure_authority_key(self, new_passphrase: Callable[[], str | None]) -> str:
        """Generate the CA's key unless it exists, and return the action for display."""
        # After a rotation, the trust domain cannot be derived from the CA's key.
        if self._has_certificates():
            raise CertificateError(self._missing_authority_message())
        path = self.path / AUTHORITY_KEY_FILE
        refuse_if_foreign(self.path / _TRUST_FILE)
        refuse_if_foreign(path)
        if has_own_file(path) and not _is_corrupt(path, "authority"):
            return "completed"
        _archive_corrupt_key(path)
        self._authority = create_authority(path, new_passphrase())
        return "created"

    def authority(self) -> Authority:
        """Return the CA, loading its key on first use."""
        if self._authority is None:
            path = self.path / AUTHORITY_KEY_FILE
            if not has_own_file(path):
                raise CertificateError(self._missing_authority_message())
            self._authority = load_authority(path, self.passphrase_if_needed(path))
            trust = self._read_trust()
            if trust is not None and trust.authority_keys[0] != self._authority.public:
                message = f"trust file {self.path / _TRUST_FILE} does not match the CA key {path}"
                raise CertificateError(message)
        return self._authority

    def trust(self) -> Trust:
        """Return the trust file, which must exist."""
        trust = self._read_trust()
        if trust is None:
            raise CertificateError(self._missing_authority_message())
        return trust

    def write_trust(self, trust: Trust) -> None:
        """Replace the trust file."""
        replace_file(self.path / _TRUST_FILE, trust.text, 0o644)

    def use_authority(self, authority: Authority) -> None:
        """Sign with a CA that a rotation has just installed."""
        self._authority = authority

    @contextmanager
    def rotation_step(self, step: str) -> Iterator[None]:
        """Record that a step has begun and, unless the block fails, that it is done."""
        write_progress(self.path, RotationProgress(step, is_done=False))
        self._is_in_step = True
        try:
            yield
        finally:
            self._is_in_step = False
        write_progress(self.path, RotationProgress(step))

    def has_reached(self, step: str) -> bool:
        """Return False if a rotation is in progress, and has yet to begin `step`."""
        return read_progress(self.path).has_reached(step)

    def require_step(self, step: str) -> None:
        """Raise `CertificateError` if a rotation is not yet at `step`, or was interrupted."""
        progress = read_progress(self.path)
        if not progress.has_reached(step) or not (progress.is_done or self._is_in_step):
            raise CertificateError(
                "cannot issue this certificate at this point of the CA rotation; continue with "
                f"`dkvctl certs rotate {progress.next_step} {dir_flag(self.path)}`"
            )

    def retire(self, path: Path) -> None:
        """Move a file, if it exists, to the previous CA's subdirectory of retired/."""
        if has_own_file(path):
            archive = self.path / "retired" / fingerprint(self.trust().authority_keys[-1])
            archive.mkdir(parents=True, exist_ok=True)
            refuse_if_planted(archive)  # It may have appeared since the directory was opened.
            ignore_directory(archive)
            targets = (archive / (f"{path.name}.{n}" if n else path.name) for n in count())
            path.replace(next(target for target in targets if not exists(target)))

    def _has_certificates(self) -> bool:
        return not all(map(is_foreign, list_own_files(self.path, "*.cert")))

    def _missing_authority_message(self) -> str:
        path = self.path / AUTHORITY_KEY_FILE
        if self._read_trust() is not None:
            return (
                f"cannot sign certificates: CA key {path} does not exist; run this command on the "
                "machine that has the CA key, and set --dir to its directory"
            )
        if self._has_certificates():
            return (
                f"{self.path / _TRUST_FILE} is missing or corrupt; copy it from a node, or use "
                "another directory to create a new cluster"
            )
        if is_foreign(self.path / _TRUST_FILE):
            return (
                f"{self.path / _TRUST_FILE} is not a dkv file, or is damaged; decrypt it if it is "
                "encrypted, or set --dir to the CA directory"
            )
        return (
            f"no CA found in {self.path}; set --dir to the CA directory (.dkv/certs for `dkv "
            f"local`), or create a CA for a new cluster with "
            f"`dkvctl certs init {dir_flag(self.path)}`"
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
        replaced. During a rotation, the old CA's certificates are kept until their step.

        Args:
            name: The name of the node or client.
            role: The certificate's role.
            days: The lifetime. Defaults to that of the previous certificate, or else to a year.
            new_passphrase: Returns the passphrase for a new key, or None for no encryption.
            renew: Whether to renew even a certificate that does not expire soon.
        """
        check_subject(name, role)
        if self.key_path(name).name.lower() == AUTHORITY_KEY_FILE:
            raise CertificateError(f"the name {name} is reserved for the CA; choose another name")
        self.require_step("start")
        self.refuse_foreign_files([name])
        old = self.current(name)
        if old is None:
            return self._create_certificate(name, role, days, new_passphrase)
        self._check_existing(old, name, role)
        if self.is_revoked(old):
            result = self._replace_key(old._replace(role=role), days, new_passphrase)
            return result._replace(action=f"previously revoked; {result.action}")
        if self.has_old_issuer(old):
            step = "clients" if role in CLIENT_ROLES else "nodes"
            if renew or self.has_reached(step):
                self.require_step(step)
                return self._replace_key(old, days, new_passphrase)
        elif renew or (self._expires_soon(old) and self._can_renew(old, self.cert_path(name))):
            renewed = self._sign(name, role, old.curve_key, days or lifetime_days(old))
            return IssueResult(renewed, "renewed with the same key")
        elif role == SERVER:
            self._pin_server(old)
        return IssueResult(old, "")

    def _create_certificate(
        self, name: str, role: str, days: int | None, new_passphrase: Callable[[], str | None]
    ) -> IssueResult:
        # Before the step `clients`, some nodes may not trust the new CA.
        self.require_step("nodes" if role == SERVER else "clients")
        self.authority()  # If the CA is unavailable, fail before generating a key.
        if role != SERVER and not self.has_reached("finish"):
            self.retire(self.key_path(name))  # The old CA may have certified it.
        key = self._find_reusable_key(name)
        if role == SERVER:
            self._check_server_key(key)
        action = "created" if key is None else "created for the existing key"
        if key is None:
            pair = generate_curve_pair()
            key = pair.public
            write_secret(self.key_path(name), CURVE_KEY_KIND, pair.secret, new_passphrase())
        return IssueResult(self._sign(name, role, key, days or CERTIFICATE_DAYS), action)

    def client_role(self, name: str) -> str:
        """Return the role of a client's newest certificate, or `NO_ROLE` for a new client."""
        newest = self.newest(name)
        return newest.role if newest and newest.role in CLIENT_ROLES else NO_ROLE

    def is_revoked(self, certificate: Certificate) -> bool:
        """Return whether the directory records a revocation of the certificate."""
        return any(record.covers(certificate) for record in read_revocations(self.path))

    def is_name_revoked(self, name: str) -> bool:
        """Return whether `name` was revoked, and has been issued no certificate since.

        This holds even if the revoked certificate is gone, as it is after a CA rotation.
        """
        if newest := self.newest(name):
            return self.is_revoked(newest)
        return any(record.name == name for record in read_revocations(self.path))

    def has_old_issuer(self, certificate: Certificate) -> bool:
        """Return whether the certificate's CA is being replaced."""
        return certificate.issuer != self.trust().authority_keys[0]

    def replacement_passphrase(self, old: Certificate, ask: GetPassphrase) -> str | None:
        """Ask for a new key's passphrase if the old key, renamed or not, is encrypted."""
        paths = (self.key_path(old.name), self.key_path(f"{old.name}-{old.serial}"))
        return ask(paths[0]) if any(map(replacement_needs_passphrase, paths)) else None

    def rekey(
        self,
        name: str,
        days: int | None = None,
        new_passphrase: Callable[[], str | None] = lambda: None,
    ) -> IssueResult:
        """Replace a key and its certificate. The old files are renamed to NAME-SERIAL.*."""
        old = self.require_newest(name)
        self.refuse_foreign_files([name])
        return self._replace_key(old, days, new_passphrase)

    def _replace_key(
        self, old: Certificate, days: int | None, new_passphrase: Callable[[], str | None]
    ) -> IssueResult:
        name = old.name
        if old.role == SERVER:
            raise CertificateError(
                "cannot replace the server key alone, because clients must learn the new key "
                "first; use `dkvctl certs rotate STEP`"
            )
        self.require_step("clients")
        self.authority()  # If the CA is unavailable, fail before renaming any file.
        passphrase = new_passphrase()  # Likewise if the user aborts the prompt.
        if has_own_file(self.cert_path(name)):
            old_name = f"{name}-{old.serial}"
            for path in (self.cert_path(old_name), self.key_path(old_name)):
                refuse_if_planted(path)  # Fail now, not between the two renames.
            self.cert_path(name).replace(self.cert_path(old_name))
            self._rename_key(name, old.serial)
        # If an earlier run was interrupted between the two renames, `certify` moves the old key.
        result = self.certify(name, old.role, days or lifetime_days(old), lambda: passphrase)
        return result._replace(
            action=f"created with a new key (old files renamed to {file_stem(name)}-{old.serial}.*)"
        )

    def _rename_key(self, name: str, serial: int) -> None:
        """Rename NAME.key to NAME-SERIAL.key. This works without the key's passphrase."""
        path = self.key_path(name)
        retired = self.key_path(f"{name}-{serial}")
        if (
            has_own_file(path)
            and not has_own_file(retired)
            and path.name.lower() != AUTHORITY_KEY_FILE
        ):
            rename_key(path, retired)

    def revoke(self, records: Sequence[RevocationRecord]) -> None:
        """Record revocations, so that the revoked keys are never certified again."""
        for record in records:
            # If NAME.cert is missing, the record may not say which public key was revoked. A later
            # `certify` would then take NAME.key for an unused key and certify it again. Rename the
            # key file now to prevent that.
            key = self.key_path(record.name)
            if self.current(record.name) is None and not is_foreign(key, if_unreadable=True):
                self._rename_key(record.name, record.serial)
        append_revocations(self.path, records)

    def has_x509(self, name: str) -> bool:
        """Return whether `name` has an X.509 certificate for the etcd-compatible API."""
        return has_own_file(self.path / f"{file_stem(name)}.etcd.crt")

    def newest_by_name(self) -> dict[str, Certificate]:
        """Return each name's newest certificate, even if `rekey` has renamed its file."""
        certificates = sorted(self._read_all_certificates(), key=lambda cert: cert.serial)
        return {cert.name: cert for cert in certificates}

    def newest(self, name: str) -> Certificate | None:
        """Return the entry of `newest_by_name` for one name, if there is one."""
        certificates = self._read_all_certificates(name)
        return max(certificates, key=lambda cert: cert.serial, default=None)

    def require_newest(self, name: str) -> Certificate:
        """Like `newest`, but raise `CertificateError` if there is no certificate."""
        certificate = self.newest(name)
        if certificate is None:
            raise CertificateError(
                f"{self.cert_path(name)} does not exist or is not a certificate from this CA"
            )
        return certificate

    def expiring(self) -> list[Certificate]:
        """Return the certificates in use that have expired or expire soon, unless revoked."""
        current = (
            cert for cert in self._read_all_certificates() if cert == self.current(cert.name)
        )
        return [cert for cert in current if self._expires_soon(cert) and not self.is_revoked(cert)]

    def next_serial(self, name: str) -> int:
        """Return the serial for a name's next certificate."""
        trust = self.trust()
        history: list[Certificate | RevocationRecord] = [
            *self._read_all_certificates(name),
            *trust.server_certificates,
            *trust.node_certificates,
            *read_revocations(self.path),
        ]
        last_serial = max((item.serial for item in history if item.name == name), default=0)
        # Serials must increase even if the clock has gone backwards.
        return max(self._now_ms, last_serial + 1)

    def _sign(self, name: str, role: str, key: bytes, days: int) -> Certificate:
        """Sign a certificate and write it to NAME.cert."""
        certificate = self.authority().certify(name, key, role, self.next_serial(name), days)
        if role == SERVER:
            self._pin_server(certificate)
        replace_file(self.cert_path(name), certificate.text, 0o644)
        return certificate

    def _check_existing(self, certificate: Certificate, name: str, role: str) -> None:
        """Check that the certificate has this name and role, and matches the key file."""
        path = self.cert_path(name)
        key = self.key_path(name)
        if certificate.name == name and {certificate.role, role} <= set(CLIENT_ROLES):
            if certificate.role != role and not self.is_revoked(certificate):
                raise CertificateError(
                    f"{path} already exists (name {name}, role {certificate.role}); to change "
                    f"its role, run `dkvctl certs revoke {name}` first"
                )
        elif (certificate.name, certificate.role) != (name, role):
            raise CertificateError(
                f"{path} already exists (name {certificate.name}, role {certificate.role}); to "
                f"issue a certificate with role {role}, choose another name, or move the existing "
                "certificate and key out of the directory"
            )
        if not has_own_file(key) or is_encrypted(key):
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
        path = self.key_path(name)
        if has_own_file(path) and _is_corrupt(path, CURVE_KEY_KIND):
            _archive_corrupt_key(path)
        if not has_own_file(path):
            return None
        public = derive_curve_pair(
            read_secret(path, CURVE_KEY_KIND, self.passphrase_if_needed(path))
        ).public
        for old in self._read_all_certificates(name):
            if old.curve_key == public:  # `rekey` was interrupted.
                rename_key(path, self.key_path(f"{name}-{old.serial}"))
                return None
        for record in read_revocations(self.path):
            if record.key == public:  # The key was revoked and its certificate deleted.
                rename_key(path, self.key_path(f"{name}-{record.serial}"))
                return None
        # `revoke` leaves a key in place if it cannot tell that it is dkv's.
        for record in read_revocations(self.path):
            if record.name == name and self.is_name_revoked(name):
                self._rename_key(name, record.serial)
        return public if has_own_file(path) else None

    def _read_trust(self) -> Trust | None:
        """Return the trust file, or None if it is missing, corrupt or not dkv's."""
        path = self.path / _TRUST_FILE
        try:
            return load_trust(path) if has_own_file(path) and not is_foreign(path) else None
        except CorruptFileError:
            return None

    def _pin_server(self, certificate: Certificate) -> None:
        """Add the first server key to the trust file. Only a rotation adds another."""
        self._check_server_key(certificate.curve_key)
        trust = self.trust()
        if not trust.server_certificates:
            self.write_trust(trust._replace(server_certificates=(certificate,)))

    def _check_server_key(self, key: bytes | None) -> None:
        pinned = self.trust().server_keys
        if pinned and key != pinned[0]:
            raise CertificateError(
                f"{self.key_path(SERVER)} is missing, or is not the key that clients expect; copy "
                "server.cert and server.key from a node, or replace them with "
                "`dkvctl certs rotate start`"
            )

    def cert_path(self, name: str) -> Path:
        """Return the path of NAME.cert."""
        return self.path / f"{file_stem(name)}.cert"

    def key_path(self, name: str) -> Path:
        """Return the path of NAME.key."""
        return self.path / f"{file_stem(name)}.key"

    def current(self, name: str) -> Certificate | None:
        """Return the certificate in NAME.cert, or None if it is missing, corrupt or foreign."""
        authorities = self.trust().authority_keys
        path = self.cert_path(name)
        if not has_own_file(path) or is_foreign(path):
            return None
        try:
            return read_certificate(read_file(path), authorities, str(path))
        except CorruptFileError:
            return None

    def _read_all_certificates(self, name: str = "") -> Iterator[Certificate]:
        """Yield the certificates of one name or of all, including superseded ones."""
        authorities = self.trust().authority_keys
        for path in list_matching(self.path, "*.cert"):
            # Skipping one of the CA's own files would hide its key from a revocation or a
            # rotation, so it is an error if that is unreadable.
            if not os.access(path, os.R_OK) and is_planted(path):
                continue
            if path.name.startswith(file_stem(name)) and is_file(path):
                content = read_unchecked(path)
                with suppress(CertificateError):
                    certificate = read_certificate(content, authorities, str(path))
                    if name in ("", certificate.name):
                        yield certificate

    def passphrase_if_needed(self, path: Path) -> str | None:
        """Ask for the passphrase of a key file, if it is encrypted."""
        return self._get_passphrase(path) if is_encrypted(path) else None

    def _expires_soon(self, certificate: Certificate | AuthorityCertificate) -> bool:
        return expires_soon(certificate.not_before, certificate.not_after, self.now_s)

    def _can_renew(self, certificate: Certificate | AuthorityCertificate, path: Path) -> bool:
        """Return whether the CA's key is available for a renewal.

        Raises:
            CertificateError: The key is not available, and the certificate has already expired.
        """
        if has_own_file(self.path / AUTHORITY_KEY_FILE):
            return True
        if certificate.not_after < self.now_s:
            message = f"{path} expired on {format_date(certificate.not_after)}"
            raise CertificateError(f"{message}; {renewal_hint(self.path)}")
        return False


def lifetime_days(certificate: Certificate | AuthorityCertificate) -> int:
    """Return the number of days for which a certificate was issued."""
    return max((certificate.not_after - certificate.not_before) // DAY_S, 1)


def ensure_cluster_certificates(
    directory: CertificateDirectory, nodes: Iterable[str], days: int | None = None
) -> Iterator[IssueResult]:
    """Ensure that the CA, server, node and admin certificates exist, yielding each result.

    Revoked names are skipped. Deployments run this routinely, and would deliver the new key to
    the holder of the revoked one.
    """
    directory.ensure_authority()
    yield directory.certify(SERVER, SERVER, days)
    for name in nodes:
        if not directory.is_name_revoked(name):
            yield directory.certify(name, "node", days)
    if not directory.is_name_revoked(ADMIN):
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
    if has_own_file(key):
        rename_key(key, key.with_suffix(".key.damaged"))
