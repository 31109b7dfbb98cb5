"""Tests for `CertificateDirectory`: crash recovery, revocation, repair and renewal.

The trust file holds the CA's public key and the server certificates that clients accept. A
certificate's `curve_key` is its CurveZMQ public key, and its serial number is the time of issue in
milliseconds. The action "" means that a certificate was left unchanged.
"""

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dkv.security.certificate import Certificate
from dkv.security.errors import CertificateError
from dkv.security.identity import load_identity
from dkv.security.issuing.authority import DAY_S, load_authority
from dkv.security.issuing.directory import CertificateDirectory, ensure_cluster_certificates
from dkv.security.issuing.revocation_file import RevocationRecord
from dkv.security.trust_file import Trust, load_trust

NOW_S = 1_800_000_000
NODES = ("n1", "n2")
ROLES = {"server": "server", "admin": "admin"} | dict.fromkeys(NODES, "node")


class CaFixture:
    """A CA's directory with a clock that the test controls."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def provision(self, now_s: int = NOW_S) -> dict[str, str]:
        """Create or renew all of a cluster's certificates. Return the action taken, by name."""
        with self.open(now_s) as directory:
            return {
                result.certificate.name: result.action
                for result in ensure_cluster_certificates(directory, NODES)
            }

    def open(self, now_s: int = NOW_S) -> CertificateDirectory:
        return CertificateDirectory(self.path, now_s * 1_000, lambda _path: None, create=True)

    def files(self, pattern: str = "*") -> dict[str, bytes]:
        return {p.name: p.read_bytes() for p in self.path.glob(pattern)}

    def trust(self) -> Trust:
        return load_trust(self.path / "trust")

    def load(self, name: str, now_s: int = NOW_S) -> Certificate:
        """Load a certificate as a node or a client does."""
        files = (self.path / f"{name}.cert", self.path / f"{name}.key", self.path / "trust")
        return load_identity(*files, now_s, roles=(ROLES[name],)).certificate

    def assert_usable(self, now_s: int = NOW_S) -> None:
        """Raise an error if a node or a client could not start with these files."""
        certificates = {name: self.load(name, now_s) for name in ROLES}
        assert certificates["server"].curve_key in {
            c.curve_key for c in self.trust().servers(now_s)
        }


@pytest.fixture
def certs(tmp_path: Path) -> Iterator[CaFixture]:
    """Use tmpfs if possible, because these tests call fsync hundreds of times."""
    tmpfs = Path("/dev/shm")
    with TemporaryDirectory(dir=tmpfs if tmpfs.is_dir() else tmp_path) as directory:
        yield CaFixture(Path(directory) / "certs")


def run_until_crash(crash_point: int, work: Callable[[], object]) -> bool:
    """Run `work` in a child that dies at file operation `crash_point`. Return True if it died."""
    child = os.fork()
    if not child:
        operation_count = 0

        def count(name: str, _arguments: object) -> None:
            nonlocal operation_count
            operation_count += name in ("open", "os.rename", "os.remove", "os.mkdir")
            if operation_count == crash_point:
                os._exit(9)

        sys.addaudithook(count)
        work()
        os._exit(0)
    _pid, status = os.waitpid(child, 0)
    code = os.waitstatus_to_exitcode(status)
    assert code in (0, 9)
    return code == 9


def iter_crash_states(directory: Path, work: Callable[[CaFixture], object]) -> Iterator[CaFixture]:
    """Yield a copy of the directory for each point at which `work` can crash."""
    crash_point = 1
    while True:
        certs = CaFixture(directory.with_name(f"interrupted-{crash_point}"))
        if directory.exists():
            shutil.copytree(directory, certs.path)
        if not run_until_crash(crash_point, lambda certs=certs: work(certs)):  # type: ignore[misc]
            assert crash_point > 10
            return
        yield certs
        crash_point += 1


@pytest.mark.ci
@pytest.mark.posix("needs fork")
def test_provisioning_recovers_from_crash_at_any_point(certs: CaFixture) -> None:
    for interrupted in iter_crash_states(certs.path, CaFixture.provision):
        keys = interrupted.files("*.key")
        interrupted.provision()
        interrupted.assert_usable()
        assert interrupted.files("*.key").items() >= keys.items(), "a key was overwritten"
        assert not interrupted.files("*.new")


@pytest.mark.ci
@pytest.mark.posix("needs fork")
def test_renewal_recovers_from_crash_at_any_point(certs: CaFixture) -> None:
    certs.provision()
    later_s = NOW_S + 360 * DAY_S
    for interrupted in iter_crash_states(certs.path, lambda c: c.provision(later_s)):
        interrupted.assert_usable()  # Any mix of old and new certificates must be usable.
        interrupted.provision(later_s)
        interrupted.assert_usable(later_s + 100 * DAY_S)
        assert interrupted.files("*.key") == certs.files("*.key")


@pytest.mark.ci
@pytest.mark.posix("needs fork")
def test_interrupted_rekey_never_reuses_old_key(certs: CaFixture) -> None:
    def rekey(certs: CaFixture) -> None:
        with certs.open() as directory:
            directory.rekey("server")

    certs.provision()
    old = certs.load("server")
    for interrupted in iter_crash_states(certs.path, rekey):
        has_certificate = (interrupted.path / "server.cert").exists()
        if not has_certificate or interrupted.load("server") == old:
            rekey(interrupted)
        interrupted.assert_usable()
        assert interrupted.load("server").curve_key != old.curve_key
        assert old in interrupted.trust().server_certificates, "the old key must stay trusted"
        archived_key = interrupted.path / f"server-{old.serial}.key"
        assert archived_key.read_bytes() == certs.files()["server.key"]


def revoke_admin(certs: CaFixture, *, knows_key: bool = True) -> RevocationRecord:
    """Revoke the admin certificate as if from a machine whose clock is a minute ahead."""
    key = certs.load("admin").curve_key if knows_key else None
    # A record revokes a name's certificates up to a serial number, and the key if it is known.
    record = RevocationRecord("admin", (NOW_S + 60) * 1_000, key)
    with certs.open() as directory:
        directory.revoke([record])
    return record


@pytest.mark.ci
@pytest.mark.parametrize("knows_key", [True, False])
@pytest.mark.posix("needs fork")
def test_revoked_key_is_replaced_exactly_once_despite_crash(
    certs: CaFixture, knows_key: bool
) -> None:
    def renew(certs: CaFixture) -> None:
        with certs.open() as directory:
            directory.certify("admin", "admin", renew=True)

    certs.provision()
    old = certs.load("admin")
    record = revoke_admin(certs, knows_key=knows_key)
    for interrupted in iter_crash_states(certs.path, renew):
        interrupted.provision()
        new = interrupted.load("admin")
        assert new.curve_key != old.curve_key
        assert new.serial > record.serial
        assert interrupted.files()[f"admin-{old.serial}.key"] == certs.files()["admin.key"]
    assert interrupted.provision()["admin"] == ""


def test_revoked_key_is_not_reused_after_certificate_is_deleted(certs: CaFixture) -> None:
    certs.provision()
    record = revoke_admin(certs)
    (certs.path / "admin.cert").unlink()
    certs.provision()
    assert not record.covers(certs.load("admin"))


def test_revoked_key_is_not_reused_if_certificate_was_already_missing(certs: CaFixture) -> None:
    certs.provision()
    stolen = certs.load("admin")
    (certs.path / "admin.cert").unlink()
    with certs.open() as directory:
        directory.revoke([RevocationRecord("admin", stolen.serial, None)])
    certs.provision()
    assert certs.load("admin").curve_key != stolen.curve_key


def test_revoked_key_is_replaced_without_its_passphrase(certs: CaFixture) -> None:
    certs.provision()
    with certs.open() as directory:
        old = directory.certify("anna", "writer", new_passphrase=lambda: "only hers").certificate
        directory.revoke([RevocationRecord("anna", old.serial, old.curve_key)])
        assert directory.certify("anna", "writer").certificate.curve_key != old.curve_key


def test_corrupt_revocation_file_blocks_renewal(certs: CaFixture) -> None:
    certs.provision()
    revoke_admin(certs)
    (certs.path / "revoked").write_bytes(certs.files()["revoked"][:-9])
    with pytest.raises(CertificateError, match="revoked is corrupt at line 2"):
        certs.provision()


def test_trust_file_keeps_only_last_two_server_keys(certs: CaFixture) -> None:
    certs.provision()
    with certs.open() as directory:
        certificates = [directory.rekey("server").certificate for _ in range(2)]
    assert set(certs.trust().server_certificates) == set(certificates)


def test_complete_directory_is_unchanged(certs: CaFixture) -> None:
    assert set(certs.provision().values()) == {"created"}
    before = certs.files()
    assert set(certs.provision(NOW_S + 9 * DAY_S).values()) == {""}
    assert certs.files() == before


def test_missing_server_certificate_is_added_to_trust_file(certs: CaFixture) -> None:
    with certs.open() as directory:
        directory.ensure_authority()
    initial_trust = certs.files("trust")["trust"]
    certs.provision()
    (certs.path / "trust").write_bytes(initial_trust)
    certs.provision()
    certs.assert_usable()


@pytest.mark.parametrize("file_name", ["trust", "n1.cert", "server.cert"])
@pytest.mark.parametrize("content", [None, b"", b"-----BEGIN DKV CERTIFICATE-----\nAAAA"])
def test_missing_or_corrupt_public_file_is_recreated(
    certs: CaFixture, file_name: str, content: bytes | None
) -> None:
    certs.provision()
    keys = certs.files("*.key")
    path = certs.path / file_name
    if content is None:
        path.unlink()
    else:
        path.write_bytes(content)
    certs.provision()
    certs.assert_usable()
    assert certs.files("*.key") == keys


@pytest.mark.parametrize("name", ["authority.key", "n1.key"])
def test_corrupt_unused_key_is_archived(certs: CaFixture, name: str) -> None:
    certs.path.mkdir()
    if name != "authority.key":
        with certs.open() as directory:
            directory.ensure_authority()
    (certs.path / name).write_bytes(b"")
    (certs.path / name).chmod(0o600)
    certs.provision()
    certs.assert_usable()
    assert certs.files("*.damaged") == {f"{name}.damaged": b""}


def test_mismatched_key_is_an_error(certs: CaFixture) -> None:
    certs.provision()
    (certs.path / "n1.key").write_bytes(certs.files()["n2.key"])
    before = certs.files()
    with pytest.raises(CertificateError, match=r"n1\.key does not match certificate .*n1\.cert"):
        certs.provision()
    assert certs.files() == before
    for kind in ("key", "cert"):  # Do what the error message suggests.
        (certs.path / f"n1.{kind}").rename(certs.path.parent / f"n1.{kind}")
    certs.provision()
    certs.assert_usable()


def test_new_ca_is_not_created_next_to_existing_certificates(certs: CaFixture) -> None:
    certs.provision()
    for name in ("trust", "authority.key"):
        (certs.path / name).unlink()
    before = certs.files()
    with pytest.raises(CertificateError, match="Restore at least one of them"):
        certs.provision()
    assert certs.files() == before


def test_full_disk_leaves_no_partial_file(certs: CaFixture) -> None:
    resource = pytest.importorskip("resource")
    with certs.open() as directory:
        directory.ensure_authority()
        before = certs.files()
        resource.setrlimit(resource.RLIMIT_FSIZE, (100, resource.RLIM_INFINITY))
        try:
            with pytest.raises(CertificateError, match=r"cannot write .*n1\.key"):
                directory.certify("n1", "node")
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
    assert certs.files() == before
    certs.provision()
    certs.assert_usable()


def test_expired_certificate_is_renewed_with_same_key(certs: CaFixture) -> None:
    certs.provision()
    keys = certs.files("*.key")
    old = certs.load("n1")
    later_s = NOW_S + 400 * DAY_S
    assert set(certs.provision(later_s).values()) == {"renewed with the same key"}
    certs.assert_usable(later_s)
    new = certs.load("n1", later_s)
    assert (certs.files("*.key"), new.curve_key) == (keys, old.curve_key)
    assert new.serial > old.serial
    assert len(certs.trust().server_certificates) == 1, "expected one certificate per server key"


def test_renewal_keeps_lifetime(certs: CaFixture) -> None:
    with certs.open() as directory:
        directory.ensure_authority()
        directory.certify("app", "reader", days=9)
    with certs.open(NOW_S + 5 * DAY_S) as directory:
        assert directory.expiring() == []
    with certs.open(NOW_S + 7 * DAY_S) as directory:
        assert [c.name for c in directory.expiring()] == ["app"]
        renewed = directory.certify("app", "reader").certificate
    assert renewed.not_after == NOW_S + 16 * DAY_S


def test_expiring_ca_is_renewed(certs: CaFixture) -> None:
    certs.provision()
    before = certs.trust()
    later_s = NOW_S + 3_640 * DAY_S
    certs.provision(later_s)
    certs.assert_usable(later_s + 100 * DAY_S)
    assert certs.trust().authority == before.authority


def test_serial_increases_when_clock_goes_backwards(certs: CaFixture) -> None:
    certs.provision()
    old = certs.load("n1")
    with certs.open(NOW_S - 99 * DAY_S) as directory:
        new = directory.certify("n1", "node", renew=True).certificate
    assert new.serial > old.serial


def test_missing_ca_key_is_an_error_only_after_expiry(
    certs: CaFixture,
) -> None:
    certs.provision()
    other_directory = certs.path.parent / "safe"
    other_directory.mkdir()
    (certs.path / "authority.key").rename(other_directory / "authority.key")
    assert set(certs.provision(NOW_S + 360 * DAY_S).values()) == {""}
    with pytest.raises(
        CertificateError, match=r"expired on .* certs renew .* contains authority\.key"
    ):
        certs.provision(NOW_S + 400 * DAY_S)


def test_ca_key_matches_trust_file(certs: CaFixture) -> None:
    certs.provision()
    authority = load_authority(certs.path / "authority.key", None)
    assert authority.public == certs.trust().authority
