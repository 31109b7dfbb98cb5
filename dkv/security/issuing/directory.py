"""Create, complete and renew the certificates and keys in a folder.

    authority.key   secret: signs certificates; keep it away from the nodes
    trust           public: every node and client needs it
    server.*        the pair that all nodes show to clients
    NAME.key        secret, NAME.cert public: the pair of a node or a client
    revoked         public: what `dkvctl certs revoke` has revoked, one line each

What is missing is decided from the files alone. Each step writes last the file that shows that it
is done (`trust` after authority.key, NAME.cert after NAME.key), and every step may be repeated. So
the next run completes one that was interrupted.

A key is never overwritten. A certificate that expires is renewed for the same key, so the owner of
the key only needs the new certificate. A revoked key is never certified again: its pair is renamed,
and a new one is made.
"""

import fcntl
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from dkv.ids import check_name
from dkv.security.certificate import Certificate, read_certificate
from dkv.security.dates import EXPIRY_WARNING_S, format_date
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
from dkv.security.secrets import derive_curve_pair, is_locked, read_secret
from dkv.security.trust_file import Trust, load_trust

SERVER = "server"
ADMIN = "admin"
_TRUST = "trust"
_SERVERS_MAX = 2  # in the trust file: those of the present server key and of the previous one

Passphrase = Callable[[Path], str | None]


class IssueResult(NamedTuple):
    """A certificate, and in words what was done for it. `news` is "" if nothing had to be done."""

    certificate: Certificate
    news: str


class CertificateDirectory:
    """A context manager that locks the folder: another process that works on it waits."""

    def __init__(
        self, path: Path, now_ms: int, passphrase: Passphrase, *, create: bool = False
    ) -> None:
        """`passphrase` returns the passphrase of a locked key file. `create`: make the folder if it
        does not exist."""
        self.path = path
        self._create = create
        self._now_ms = now_ms
        self.now_s = now_ms // 1_000
        self._passphrase = passphrase
        self._authority: Authority | None = None

    def __enter__(self) -> "CertificateDirectory":
        try:
            if self._create:
                self.path.mkdir(mode=0o755, parents=True, exist_ok=True)
            elif not self.path.exists():
                raise CertificateError(self._no_authority())
            self._lock = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        except OSError as error:
            raise CertificateError(f"{self.path} cannot be used: {error.strerror}") from error
        with suppress(OSError):  # some network file systems have no locks
            fcntl.flock(self._lock, fcntl.LOCK_EX)
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        os.close(self._lock)

    # == the authority ===========================================================================
    def ensure_authority(
        self, days: int = AUTHORITY_DAYS, new_passphrase: Callable[[], str | None] = lambda: None
    ) -> str:
        """Make, complete or renew the authority. Returns in words what was done, "" for nothing."""
        trust = self._read_trust()
        if trust is None:
            news = self._make_authority(new_passphrase)
            trust = self.authority().create_trust(self.now_s, days)
            self._write_trust(trust, (c for c in self._all(trust) if c.role == SERVER))
            return news
        if self._ends_soon(trust) and self._may_sign(trust, self.path / _TRUST):
            renewed = self.authority().create_trust(self.now_s, _days(trust))
            self._write_trust(renewed, trust.server_certificates)
            return "renewed"
        return ""

    def _make_authority(self, new_passphrase: Callable[[], str | None]) -> str:
        """Make the authority's key, unless it exists. Returns in words what was done."""
        path = self.path / AUTHORITY_KEY_FILE
        if path.exists() and not _is_damaged(path, "authority"):
            return "completed"
        if any(self.path.glob("*.cert")):
            raise CertificateError(
                f"{self.path / _TRUST} is missing or damaged, and so is the authority's key. Bring "
                "one of them back (every node and client has a copy of `trust`); for a new cluster "
                "take another folder"
            )
        _set_aside(path)
        self._authority = create_authority(path, new_passphrase())
        return "made"

    def authority(self) -> Authority:
        """Return the authority. Asks once for its passphrase, and raises `CertificateError`."""
        if self._authority is None:
            path = self.path / AUTHORITY_KEY_FILE
            if not path.exists():
                raise CertificateError(self._no_authority())
            self._authority = load_authority(path, self._ask(path))
            trust = self._read_trust()
            if trust is not None and trust.authority != self._authority.public:
                message = f"{self.path / _TRUST} belongs to another authority than {path}"
                raise CertificateError(message)
        return self._authority

    def _no_authority(self) -> str:
        path = self.path / AUTHORITY_KEY_FILE
        if (self.path / _TRUST).exists():
            return (
                f"{path} does not exist, and certificates are signed with it: run this command "
                "where it is, with --dir naming its folder"
            )
        return (
            f"there is no authority in {self.path}: name its folder with --dir (`make run` uses "
            f".local/certs) or, for a new cluster, make one: `dkvctl certs init --dir {self.path}`"
        )

    # == pairs ===================================================================================
    def certify(
        self,
        name: str,
        role: str,
        days: int | None = None,
        new_passphrase: Callable[[], str | None] = lambda: None,
        *,
        renew: bool = False,
    ) -> IssueResult:
        """Make a key and its certificate, or complete the pair. A certificate that expires soon is
        renewed; with `renew`, in any case. A revoked pair is replaced.

        A certificate is valid for `days`. The default is a year, and for a renewed one the validity
        of the old one. Raises `CertificateError`."""
        check_name(name)
        old = self._certificate(name)
        if old is not None:
            self._check(old, name, role)
            if any(each.covers(old) for each in read_revocations(self.path)):
                made = self._replace(old, days, new_passphrase)
                return made._replace(news=f"was revoked; {made.news}")
            if renew or (self._ends_soon(old) and self._may_sign(old, self._cert(name))):
                renewed = self._sign(name, role, old.curve_key, days or _days(old))
                return IssueResult(renewed, "renewed, for the same key")
            if role == SERVER:
                self._trust_server(old)
            return IssueResult(old, "")
        self.authority()  # before a key is made that nobody could certify
        key = self._key_without_certificate(name)
        news = "made" if key is None else "made, for the key that was there"
        if key is None:
            pair = generate_curve_pair()
            key = pair.public
            write_secret(self.path / f"{name}.key", CURVE_KEY_KIND, pair.secret, new_passphrase())
        return IssueResult(self._sign(name, role, key, days or CERTIFICATE_DAYS), news)

    def rekey(self, name: str) -> IssueResult:
        """Make a new key and its certificate. The old pair is renamed to NAME-SERIAL.*."""
        (old,) = self.named([name])
        return self._replace(old, None, lambda: None)

    def _replace(
        self, old: Certificate, days: int | None, new_passphrase: Callable[[], str | None]
    ) -> IssueResult:
        name = old.name
        self.authority()
        if self._cert(name).exists():
            self._cert(name).rename(self._cert(f"{name}-{old.serial}"))
            self._retire_key(name, old.serial)
        # After an interruption, `certify` renames the old key: _key_without_certificate.
        made = self.certify(name, old.role, days or _days(old), new_passphrase)
        return made._replace(news=f"made, with a new key (the old pair is {name}-{old.serial}.*)")

    def _retire_key(self, name: str, serial: int) -> None:
        """Rename NAME.key to NAME-SERIAL.key, which needs no passphrase."""
        path = self.path / f"{name}.key"
        retired = self.path / f"{name}-{serial}.key"
        if path.exists() and not retired.exists():
            path.rename(retired)

    def revoke(self, revoked: Sequence[RevocationRecord]) -> None:
        """Note revocations, so that their keys are never certified again. A key of such a name
        that has lost its certificate is renamed, because no line may name it."""
        for each in revoked:
            if self._certificate(each.name) is None:
                self._retire_key(each.name, each.serial)
        append_revocations(self.path, revoked)

    def has_x509(self, name: str) -> bool:
        """Whether the name has a certificate for the etcd port."""
        return (self.path / f"{name}.etcd.crt").exists()

    def newest(self, name: str) -> Certificate | None:
        """Return the newest certificate of a name, also if its file was renamed by `rekey`."""
        return max((c for c in self._all() if c.name == name), key=lambda c: c.serial, default=None)

    def named(self, names: Iterable[str]) -> list[Certificate]:
        """Return the `newest` certificate of each name. Raises `CertificateError` for none."""
        found = []
        for name in names:
            newest = self.newest(name)
            if newest is None:
                raise CertificateError(
                    f"{self._cert(name)} does not exist, or is not a certificate"
                )
            found.append(newest)
        return found

    def expiring(self) -> list[Certificate]:
        """Return the certificates in use that have expired or expire soon."""
        found = (c for c in self._all() if c == self._certificate(c.name))
        return [c for c in found if self._ends_soon(c)]

    def _sign(self, name: str, role: str, key: bytes, days: int) -> Certificate:
        """Sign a certificate and write it. A server's certificate is added to `trust` first,
        because clients must know it before nodes use it."""
        known: list[Certificate | RevocationRecord] = [*self._all(), *read_revocations(self.path)]
        last = max((each.serial for each in known if each.name == name), default=0)
        now_ms = max(self._now_ms, last + 1)  # a higher serial wins, even if the clock went back
        certificate = self.authority().certify(name, key, role, now_ms, days)
        if role == SERVER:
            self._trust_server(certificate)
        replace_file(self._cert(name), certificate.text, 0o644)
        return certificate

    def _check(self, certificate: Certificate, name: str, role: str) -> None:
        """Raise `CertificateError` unless the certificate has this name and role and fits its
        key."""
        path = self._cert(name)
        key = self.path / f"{name}.key"
        if (certificate.name, certificate.role) != (name, role):
            raise CertificateError(
                f"{path} exists already, and belongs to the {certificate.role} {certificate.name}: "
                "choose another name, or move it and its key away"
            )
        if not key.exists() or is_locked(key):
            return  # the key is kept elsewhere, or is locked and cannot be compared
        if derive_curve_pair(read_secret(key, CURVE_KEY_KIND)).public != certificate.curve_key:
            raise CertificateError(
                f"{key} is not the key of {path}: bring the right one back, or move both away to "
                "have a new pair"
            )

    def _key_without_certificate(self, name: str) -> bytes | None:
        """Return the public key of NAME.key, or None if a new key is needed. A key file is renamed
        if it is damaged or revoked, or if `rekey` has replaced it."""
        path = self.path / f"{name}.key"
        if path.exists() and _is_damaged(path, CURVE_KEY_KIND):
            _set_aside(path)
        if not path.exists():
            return None
        public = derive_curve_pair(read_secret(path, CURVE_KEY_KIND, self._ask(path))).public
        for old in self._all():
            if old.name == name and old.curve_key == public:  # `rekey` was interrupted
                path.rename(self.path / f"{name}-{old.serial}.key")
                return None
        for revoked in read_revocations(self.path):
            if revoked.key == public:  # its certificate was deleted
                path.rename(self.path / f"{name}-{revoked.serial}.key")
                return None
        return public

    # == the trust file ==========================================================================
    def _read_trust(self) -> Trust | None:
        """Return the trust file, or None if it is missing or damaged."""
        path = self.path / _TRUST
        try:
            return load_trust(path) if path.exists() else None
        except CorruptFileError:
            return None

    def _trust_server(self, certificate: Certificate) -> None:
        """Add a server certificate to the trust file, unless that has a newer one for its key."""
        trust = self._read_trust()
        assert trust is not None
        named = {c.curve_key: c.serial for c in trust.server_certificates}
        if named.get(certificate.curve_key, 0) < certificate.serial:
            self._write_trust(trust, (*trust.server_certificates, certificate))

    def _write_trust(self, trust: Trust, servers: Iterable[Certificate]) -> None:
        """Write the trust file, with the newest certificate of each of the newest server keys."""
        newest = {c.curve_key: c for c in sorted(servers, key=lambda c: c.serial)}
        kept = sorted(newest.values(), key=lambda c: -c.serial)[:_SERVERS_MAX]
        text = trust._replace(server_certificates=tuple(kept)).text
        replace_file(self.path / _TRUST, text, 0o644)

    # == reading =================================================================================
    def _cert(self, name: str) -> Path:
        return self.path / f"{name}.cert"

    def _certificate(self, name: str) -> Certificate | None:
        """Return the certificate in NAME.cert, or None if it is missing or damaged."""
        trust = self._read_trust()
        path = self._cert(name)
        if trust is None:
            raise CertificateError(self._no_authority())
        if not path.exists():
            return None
        try:
            return read_certificate(read_file(path), trust.authority, str(path))
        except CorruptFileError:
            return None

    def _all(self, trust: Trust | None = None) -> Iterator[Certificate]:
        """Yield every certificate of this authority in the folder, also those in renamed files."""
        trust = trust or self._read_trust()
        if trust is None:
            return
        for path in sorted(self.path.glob("*.cert")):
            with suppress(CertificateError):
                yield read_certificate(read_file(path), trust.authority, str(path))

    def _ask(self, path: Path) -> str | None:
        return self._passphrase(path) if is_locked(path) else None

    # == time ====================================================================================
    def _ends_soon(self, what: Certificate | Trust) -> bool:
        return expires_soon(what.not_before, what.not_after, self.now_s)

    def _may_sign(self, what: Certificate | Trust, path: Path) -> bool:
        """Whether the authority's key is in the folder. Raises `CertificateError` if it is not, and
        the certificate has expired, because then it cannot be renewed here."""
        if (self.path / AUTHORITY_KEY_FILE).exists():
            return True
        if what.not_after < self.now_s:
            message = f"{path} expired on {format_date(what.not_after)}"
            raise CertificateError(f"{message}: {renewal_hint(self.path)}")
        return False


def expires_soon(not_before: int, not_after: int, now_s: int) -> bool:
    """Whether a certificate expires within 30 days, or within a third of its validity if that is
    less."""
    return not_after - now_s < min(EXPIRY_WARNING_S, (not_after - not_before) // 3)


def _days(what: Certificate | Trust) -> int:
    """Return its validity in days, which a renewed one gets too."""
    return max((what.not_after - what.not_before) // DAY_S, 1)


def ensure_cluster_certificates(
    directory: CertificateDirectory, nodes: Iterable[str], days: int | None = None
) -> Iterator[IssueResult]:
    """Make or complete everything that a cluster of these nodes and its first admin need."""
    directory.ensure_authority()
    yield directory.certify(SERVER, SERVER, days)
    for name in nodes:
        yield directory.certify(name, "node", days)
    yield directory.certify(ADMIN, ADMIN, days)


def _is_damaged(key: Path, kind: str) -> bool:
    """Whether a key file has no valid key. A locked one counts as valid, because only its
    passphrase can tell."""
    try:
        if not is_locked(key):
            read_secret(key, kind)
    except CorruptFileError:
        return True
    return False


def _set_aside(key: Path) -> None:
    """Rename a damaged key file, if it exists. No certificate was made for its key."""
    if key.exists():
        key.rename(key.with_suffix(".key.damaged"))
