"""Replace a directory's CA and all keys, in four steps between which the files are distributed.

    start    Add a new CA to the trust file, and announce the next server and node keys.
    clients  Give the clients new keys and certificates.
    nodes    Install the announced keys.
    finish   Remove the old CA.

Invariants:

- The files of a step work together with those of the step before, so any order of copying is safe.
- The new CA certifies only new keys. No step needs a secret of the old CA.
- A revoked certificate is not reissued, because a new serial would undo its revocation.
- Running an interrupted step again completes it.
- A foreign CA that a node trusts through `--etcd-client-ca` is left alone.

`dkv_services.admin.rotation_check` decides whether the cluster is ready for a step. Clients go
before nodes, because a client's new certificate proves that it has the new server key.

A link between nodes dials all of a member's announced keys at once, and keeps the connection that
works. Trying them in turn would abort handshakes, so a slow link might never connect. A member that
has switched records its new key, which ends the old one. A key also ends when its CA leaves the
trust file. The cluster id survives, because it depends on the trust domain and not on the CA.

CAs and next keys do not travel through the Raft log: a member that was down could not connect to
fetch them, and a stolen admin key could install a CA. Nor does the old CA sign the new one, or a
lost key could not be replaced.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from dkv._host.files import exists, is_file
from dkv._host.output_files import remove_abandoned_temp_files
from dkv._security.certificate import CLIENT_ROLES, Certificate, fingerprint, read_certificate
from dkv._security.errors import CertificateError
from dkv._security.expiry import expires_soon
from dkv._security.files import read_unchecked
from dkv._security.identity import AUTHORITY_KEY_FILE, CURVE_KEY_KIND
from dkv._security.secrets import (
    KEY_PEM_LABEL,
    derive_curve_pair,
    read_secret,
    replacement_needs_passphrase,
)
from dkv_services.certs.advice import dir_flag
from dkv_services.certs.authority import Authority, create_authority, load_authority
from dkv_services.certs.directory import (
    CertificateDirectory,
    GetPassphrase,
    IssueResult,
    lifetime_days,
)
from dkv_services.certs.planted_files import has_own_file, list_own_files
from dkv_services.certs.provisioning import create_x509_issuer, describe_result
from dkv_services.certs.rotation_file import RotationProgress, read_progress
from dkv_services.certs.writing import generate_curve_pair, rename_key, replace_file, write_secret


def check_order(directory: CertificateDirectory, step: str) -> RotationProgress:
    """Return the rotation's progress, provided that `step` is its latest or its next step.

    Raises:
        CertificateError: Another step is due, or the progress contradicts the trust file.
    """
    progress = read_progress(directory.path)
    has_old_authority = len(directory.trust().authorities) > 1
    if progress.is_done and has_old_authority == (progress.step == "finish"):
        raise CertificateError(
            f"the files trust and rotation in {directory.path} disagree about whether a rotation "
            "is in progress; use the directory in which the last step was run"
        )
    is_repeated = step == progress.step and directory.trust().generation > 1
    if step != progress.next_step and not is_repeated:
        raise CertificateError(
            f"cannot run the step {step} now; the next step is "
            f"`dkvctl certs rotate {progress.next_step} {dir_flag(directory.path)}`"
        )
    return progress


def rotate(
    directory: CertificateDirectory,
    step: str,
    revoked: Mapping[str, int],
    get_new_passphrase: GetPassphrase,
    *,
    lock: bool = False,
) -> Iterator[str]:
    """Run a step unless it is done, yielding a status line for each file.

    Args:
        directory: The CA's open directory.
        step: One of `STEPS`.
        revoked: The highest serial that the cluster has revoked, by name.
        get_new_passphrase: Returns the passphrase for a key that replaces an encrypted one.
        lock: Whether to encrypt the new CA's key even if the old one is not encrypted.

    Raises:
        CertificateError: The step is out of order, or a file is invalid or cannot be written.
    """
    if check_order(directory, step) == RotationProgress(step):
        return
    # An interrupted run may have left a second copy of a key.
    remove_abandoned_temp_files(str(directory.path), lambda _name: True)
    rotation = _Rotation(directory, revoked, get_new_passphrase)
    if step == "start":
        lines = rotation.start(rotation.prepare_authority(lock=lock))
    elif step == "finish":
        lines = rotation.finish()
    else:
        directory.authority()  # A wrong passphrase must not leave the step begun.
        if step == "clients":
            lines = rotation.clients(rotation.plan_clients())
        else:
            lines = rotation.nodes(rotation.plan_nodes())
    with directory.rotation_step(step):
        yield from lines


class _Rotation:
    """The four steps, as generators of status lines."""

    def __init__(
        self,
        directory: CertificateDirectory,
        revoked: Mapping[str, int],
        get_new_passphrase: GetPassphrase,
    ) -> None:
        self._directory = directory
        self._revoked = revoked
        self._get_new_passphrase = get_new_passphrase
        self._trust = directory.trust()
        self._authority_path = directory.path / AUTHORITY_KEY_FILE
        x509 = (
            create_x509_issuer(directory) if has_own_file(directory.path / "etcd-ca.crt") else None
        )
        self._x509 = x509 if x509 and x509.has_own_authority() else None

    def prepare_authority(self, *, lock: bool) -> Authority:
        """Create the new CA's key, or load the one that an interrupted run has created."""
        path = self._authority_path
        if has_own_file(_next(path)):
            return load_authority(_next(path), self._directory.passphrase_if_needed(_next(path)))
        if len(self._trust.authorities) > 1:
            return self._directory.authority()
        should_encrypt = lock or replacement_needs_passphrase(path)
        passphrase = self._get_new_passphrase(path) if should_encrypt else None
        return create_authority(_next(path), passphrase)

    def start(self, authority: Authority) -> Iterator[str]:
        if len(self._trust.authorities) == 1:
            self._add_authority(authority)
        self._install_key(self._authority_path)
        self._directory.use_authority(authority)
        yield f"{self._authority_path}  created: CA {fingerprint(authority.public)}; keep it secret"
        yield f"{self._directory.path / 'trust'}  updated: both CAs are trusted"
        if self._x509:
            yield self._x509.ensure_authority()

    def _add_authority(self, authority: Authority) -> None:
        trust = self._trust
        (old,) = trust.authorities
        newest = self._directory.newest_by_name()
        servers = [newest.get(pin.name, pin) for pin in trust.server_certificates[:1]]
        nodes = [c for c in newest.values() if c.role == "node" and not self._is_revoked(c)]
        announce = partial(self._certify_next_key, authority)
        self._directory.write_trust(
            trust._replace(
                generation=trust.generation + 1,
                authorities=(authority.self_sign(self._directory.now_s, lifetime_days(old)), old),
                server_certificates=(*map(announce, servers), *trust.server_certificates),
                node_certificates=tuple(map(announce, nodes)),
            )
        )

    def _certify_next_key(self, authority: Authority, old: Certificate) -> Certificate:
        path = _next(self._directory.key_path(old.name))
        if not has_own_file(path):
            write_secret(path, CURVE_KEY_KIND, generate_curve_pair().secret, None)
        serial = self._directory.next_serial(old.name)
        return authority.certify(old.name, _public_key(path), old.role, serial, lifetime_days(old))

    def plan_clients(self) -> list[Certificate]:
        """Return the old CA's client certificates, after checking the files of those to reissue."""
        directory = self._directory
        pending = [
            old
            for _name, old in sorted(directory.newest_by_name().items())
            if old.role in CLIENT_ROLES and directory.has_old_issuer(old)
        ]
        directory.refuse_foreign_files(old.name for old in pending if not self._skip_reason(old))
        return pending

    def clients(self, pending: list[Certificate]) -> Iterator[str]:
        directory = self._directory
        for old in pending:
            if reason := self._skip_reason(old):
                yield f"{directory.cert_path(old.name)}  not reissued: {reason}"
            else:
                ask = partial(directory.replacement_passphrase, old, self._get_new_passphrase)
                yield describe_result(directory, directory.rekey(old.name, None, ask))
        if self._x509:
            yield from self._x509.rotate_users(self._revoked)

    def _skip_reason(self, client: Certificate) -> str:
        """Return why a client's certificate is not reissued, or "" if it is."""
        if self._is_revoked(client):
            return "revoked"
        return "expired" if client.not_after < self._directory.now_s else ""

    def plan_nodes(self) -> list[Certificate]:
        """Return the announced certificates to install, after checking that their keys exist."""
        directory = self._directory
        pending = []
        for new in (*self._trust.server_certificates, *self._trust.node_certificates):
            old = directory.newest(new.name)
            is_replaced = old is not None and not directory.has_old_issuer(old)
            if directory.has_old_issuer(new) or is_replaced or self._is_revoked(old or new):
                continue
            key = directory.key_path(new.name)
            found = _next(key) if has_own_file(_next(key)) else key
            if not has_own_file(found) or _public_key(found) != new.curve_key:
                raise CertificateError(
                    f"{_next(key)} is missing, or is not the key that the trust file announces; "
                    "restore it from a backup of the CA directory"
                )
            pending.append(new)
        directory.refuse_foreign_files(new.name for new in pending)
        return pending

    def nodes(self, pending: list[Certificate]) -> Iterator[str]:
        directory = self._directory
        for new in map(self._renew_if_due, pending):
            self._install_key(directory.key_path(new.name))
            replace_file(directory.cert_path(new.name), new.text, 0o644)
            yield describe_result(directory, IssueResult(new, "created with a new key"))
        for name, old in directory.newest_by_name().items():
            if old.role == "node" and directory.has_old_issuer(old):
                reason = "revoked" if self._is_revoked(old) else "missing at the start"
                yield f"{directory.cert_path(name)}  not reissued: {reason}"
        if self._x509:
            yield from self._x509.rotate_nodes()

    def _renew_if_due(self, announced: Certificate) -> Certificate:
        """Return a certificate for an announced key. The step start may have been long ago."""
        directory = self._directory
        if not expires_soon(announced.not_before, announced.not_after, directory.now_s):
            return announced
        serial = directory.next_serial(announced.name)
        return directory.authority().certify(
            announced.name, announced.curve_key, announced.role, serial, lifetime_days(announced)
        )

    def finish(self) -> Iterator[str]:
        directory = self._directory
        trust = self._trust
        if len(trust.authorities) > 1:
            self._retire_old_files()
            if self._x509:
                yield self._x509.retire_old_authority()
            pins = [pin for pin in trust.server_certificates if not directory.has_old_issuer(pin)]
            directory.write_trust(
                trust._replace(
                    generation=trust.generation + 1,
                    authorities=trust.authorities[:1],
                    server_certificates=tuple(pins),
                    node_certificates=(),
                )
            )
        yield f"{directory.path / 'trust'}  updated: the old CA is no longer trusted"

    def _retire_old_files(self) -> None:
        directory = self._directory
        for path in filter(is_file, list_own_files(directory.path, "*.cert")):
            content = read_unchecked(path)
            with suppress(CertificateError):  # Only the old CA's certificates pass.
                read_certificate(content, self._trust.authority_keys[1:])
                directory.retire(path)
        # A key that stayed without a certificate could later be certified by the new CA.
        for path in list_own_files(directory.path, "*.key", "*.key.next"):
            certificates = (path.with_suffix(".cert"), path.with_suffix(".crt"))
            is_used = path == self._authority_path or any(map(exists, certificates))
            if not is_used and is_file(path) and KEY_PEM_LABEL.encode() in read_unchecked(path):
                directory.retire(path)

    def _install_key(self, path: Path) -> None:
        if has_own_file(_next(path)):
            self._directory.retire(path)
            rename_key(_next(path), path)

    def _is_revoked(self, certificate: Certificate) -> bool:
        if certificate.role == "server":
            return False  # Clients know no revocations, so one for this name has no effect.
        in_cluster = certificate.serial <= self._revoked.get(certificate.name, 0)
        return in_cluster or self._directory.is_revoked(certificate)


def _next(key: Path) -> Path:
    return key.with_name(f"{key.name}.next")


def _public_key(path: Path) -> bytes:
    return derive_curve_pair(read_secret(path, CURVE_KEY_KIND)).public
