"""A folder of certificates: `complete` repairs it from any state, and judges it by its content."""

import os
import resource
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


class Certs:
    """A folder that is completed at a time that the test chooses."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def complete(self, now_s: int = NOW_S) -> dict[str, str]:
        """Complete the folder. Returns what was done, by name."""
        with self.open(now_s) as directory:
            return {
                m.certificate.name: m.news for m in ensure_cluster_certificates(directory, NODES)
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

    def check(self, now_s: int = NOW_S) -> None:
        """Raise an error if a node or a client could not start with these files."""
        found = {name: self.load(name, now_s) for name in ROLES}
        assert found["server"].curve_key in {c.curve_key for c in self.trust().servers(now_s)}


@pytest.fixture
def certs(tmp_path: Path) -> Iterator[Certs]:
    """In memory if possible, because each file is synced, hundreds of times."""
    memory = Path("/dev/shm")
    with TemporaryDirectory(dir=memory if memory.is_dir() else tmp_path) as directory:
        yield Certs(Path(directory) / "certs")


# -- interruptions -------------------------------------------------------------------------------
def killed_at(event: int, work: Callable[[], object]) -> bool:
    """Do the work in a child process that is killed at its `event`-th use of the file system.

    Opening, renaming and removing files count. Returns whether the child was killed.
    """
    child = os.fork()
    if not child:
        seen = 0

        def count(name: str, _arguments: object) -> None:
            nonlocal seen
            seen += name in ("open", "os.rename", "os.remove", "os.mkdir")
            if seen == event:
                os._exit(9)

        sys.addaudithook(count)
        work()
        os._exit(0)
    _pid, status = os.waitpid(child, 0)
    code = os.waitstatus_to_exitcode(status)
    assert code in (0, 9)
    return code == 9


def each_interruption(directory: Path, work: Callable[[Certs], object]) -> Iterator[Certs]:
    """Yields the folder as it is after an interruption at each possible moment of the work."""
    event = 1
    while True:
        certs = Certs(directory.with_name(f"interrupted-{event}"))
        if directory.exists():
            shutil.copytree(directory, certs.path)
        if not killed_at(event, lambda certs=certs: work(certs)):  # type: ignore[misc]
            assert event > 10
            return
        yield certs
        event += 1


def test_a_first_start_that_was_interrupted_anywhere_can_be_completed(certs: Certs) -> None:
    for interrupted in each_interruption(certs.path, Certs.complete):
        keys = interrupted.files("*.key")
        interrupted.complete()
        interrupted.check()
        assert interrupted.files("*.key").items() >= keys.items(), "no key was written over"
        assert not interrupted.files("*.new")


def test_a_renewal_that_was_interrupted_anywhere_can_be_completed(certs: Certs) -> None:
    certs.complete()
    later_s = NOW_S + 360 * DAY_S
    for interrupted in each_interruption(certs.path, lambda c: c.complete(later_s)):
        interrupted.check()  # valid at any moment, with old or new certificates
        interrupted.complete(later_s)
        interrupted.check(later_s + 100 * DAY_S)
        assert interrupted.files("*.key") == certs.files("*.key")


def test_a_replaced_key_is_new_even_if_the_replacement_was_interrupted(certs: Certs) -> None:
    def rekey(certs: Certs) -> None:
        with certs.open() as directory:
            directory.rekey("server")

    certs.complete()
    old = certs.load("server")
    for interrupted in each_interruption(certs.path, rekey):
        was_done = (interrupted.path / "server.cert").exists()
        if not was_done or interrupted.load("server") == old:
            rekey(interrupted)
        interrupted.check()
        assert interrupted.load("server").curve_key != old.curve_key
        assert old in interrupted.trust().server_certificates, "clients know both"
        aside = interrupted.path / f"server-{old.serial}.key"
        assert aside.read_bytes() == certs.files()["server.key"]


def revoke_admin(certs: Certs, *, knows_key: bool = True) -> RevocationRecord:
    """The clock of the machine that revokes is a minute ahead."""
    key = certs.load("admin").curve_key if knows_key else None
    revoked = RevocationRecord("admin", (NOW_S + 60) * 1_000, key)
    with certs.open() as directory:
        directory.revoke([revoked])
    return revoked


@pytest.mark.parametrize("knows_key", [True, False])
def test_a_revoked_pair_is_replaced_once_wherever_that_is_interrupted(
    certs: Certs, knows_key: bool
) -> None:
    def renew(certs: Certs) -> None:
        with certs.open() as directory:
            directory.certify("admin", "admin", renew=True)

    certs.complete()
    old = certs.load("admin")
    revoked = revoke_admin(certs, knows_key=knows_key)
    for interrupted in each_interruption(certs.path, renew):
        interrupted.complete()
        new = interrupted.load("admin")
        assert new.curve_key != old.curve_key
        assert new.serial > revoked.serial
        assert interrupted.files()[f"admin-{old.serial}.key"] == certs.files()["admin.key"]
    assert interrupted.complete()["admin"] == ""


def test_a_revoked_key_is_not_certified_after_its_certificate_was_deleted(certs: Certs) -> None:
    certs.complete()
    revoked = revoke_admin(certs)
    (certs.path / "admin.cert").unlink()
    certs.complete()
    assert not revoked.covers(certs.load("admin"))


def test_a_key_is_not_certified_if_its_certificate_was_gone_at_the_revocation(certs: Certs) -> None:
    certs.complete()
    stolen = certs.load("admin")
    (certs.path / "admin.cert").unlink()
    with certs.open() as directory:
        directory.revoke([RevocationRecord("admin", stolen.serial, None)])
    certs.complete()
    assert certs.load("admin").curve_key != stolen.curve_key


def test_a_revoked_key_is_replaced_without_its_passphrase(certs: Certs) -> None:
    certs.complete()
    with certs.open() as directory:
        old = directory.certify("anna", "writer", new_passphrase=lambda: "only hers").certificate
        directory.revoke([RevocationRecord("anna", old.serial, old.curve_key)])
        assert directory.certify("anna", "writer").certificate.curve_key != old.curve_key


def test_a_damaged_list_of_revocations_stops_renewals(certs: Certs) -> None:
    certs.complete()
    revoke_admin(certs)
    (certs.path / "revoked").write_bytes(certs.files()["revoked"][:-9])
    with pytest.raises(CertificateError, match="revoked is damaged in line 2"):
        certs.complete()


def test_the_trust_file_names_only_the_last_two_server_keys(certs: Certs) -> None:
    certs.complete()
    with certs.open() as directory:
        made = [directory.rekey("server").certificate for _ in range(2)]
    assert set(certs.trust().server_certificates) == set(made)


# -- existing files --------------------------------------------------------------------------------
def test_a_complete_folder_is_not_changed(certs: Certs) -> None:
    assert set(certs.complete().values()) == {"made"}
    before = certs.files()
    assert set(certs.complete(NOW_S + 9 * DAY_S).values()) == {""}
    assert certs.files() == before


def test_a_trust_file_that_does_not_name_the_server_is_corrected(certs: Certs) -> None:
    with certs.open() as directory:
        directory.ensure_authority()
    early = certs.files("trust")["trust"]
    certs.complete()
    (certs.path / "trust").write_bytes(early)
    certs.complete()
    certs.check()


@pytest.mark.parametrize("lost", ["trust", "n1.cert", "server.cert"])
@pytest.mark.parametrize("content", [None, b"", b"-----BEGIN DKV CERTIFICATE-----\nAAAA"])
def test_a_lost_or_damaged_public_file_is_made_again(
    certs: Certs, lost: str, content: bytes | None
) -> None:
    certs.complete()
    keys = certs.files("*.key")
    path = certs.path / lost
    path.unlink() if content is None else path.write_bytes(content)
    certs.complete()
    certs.check()
    assert certs.files("*.key") == keys


@pytest.mark.parametrize("name", ["authority.key", "n1.key"])
def test_a_damaged_key_that_was_never_used_is_set_aside(certs: Certs, name: str) -> None:
    certs.path.mkdir()
    if name != "authority.key":
        with certs.open() as directory:
            directory.ensure_authority()
    (certs.path / name).write_bytes(b"")
    (certs.path / name).chmod(0o600)
    certs.complete()
    certs.check()
    assert certs.files("*.damaged") == {f"{name}.damaged": b""}


def test_a_key_that_does_not_fit_its_certificate_is_an_error(certs: Certs) -> None:
    certs.complete()
    (certs.path / "n1.key").write_bytes(certs.files()["n2.key"])
    before = certs.files()
    with pytest.raises(CertificateError, match=r"n1\.key is not the key of .*n1\.cert"):
        certs.complete()
    assert certs.files() == before
    for kind in ("key", "cert"):  # follow the advice of the error
        (certs.path / f"n1.{kind}").rename(certs.path.parent / f"n1.{kind}")
    certs.complete()
    certs.check()


def test_no_second_authority_is_made_next_to_certificates_of_the_first(certs: Certs) -> None:
    certs.complete()
    for name in ("trust", "authority.key"):
        (certs.path / name).unlink()
    before = certs.files()
    with pytest.raises(CertificateError, match="Bring one of them back"):
        certs.complete()
    assert certs.files() == before


def test_a_full_disk_leaves_no_part_of_a_file(certs: Certs) -> None:
    with certs.open() as directory:
        directory.ensure_authority()
        before = certs.files()
        resource.setrlimit(resource.RLIMIT_FSIZE, (100, resource.RLIM_INFINITY))
        try:
            with pytest.raises(CertificateError, match=r"n1\.key cannot be written"):
                directory.certify("n1", "node")
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
    assert certs.files() == before
    certs.complete()
    certs.check()


# -- time ----------------------------------------------------------------------------------------
def test_an_expired_certificate_is_renewed_for_the_same_key(certs: Certs) -> None:
    certs.complete()
    keys = certs.files("*.key")
    old = certs.load("n1")
    later_s = NOW_S + 400 * DAY_S
    assert set(certs.complete(later_s).values()) == {"renewed, for the same key"}
    certs.check(later_s)
    new = certs.load("n1", later_s)
    assert (certs.files("*.key"), new.curve_key) == (keys, old.curve_key)
    assert new.serial > old.serial
    assert len(certs.trust().server_certificates) == 1, "of one key the newest is named"


def test_a_renewed_certificate_lasts_as_long_as_the_old_one(certs: Certs) -> None:
    with certs.open() as directory:
        directory.ensure_authority()
        directory.certify("app", "reader", days=9)
    with certs.open(NOW_S + 5 * DAY_S) as directory:
        assert directory.expiring() == []
    with certs.open(NOW_S + 7 * DAY_S) as directory:
        assert [c.name for c in directory.expiring()] == ["app"]
        renewed = directory.certify("app", "reader").certificate
    assert renewed.not_after == NOW_S + 16 * DAY_S


def test_the_authority_is_renewed_too(certs: Certs) -> None:
    certs.complete()
    before = certs.trust()
    later_s = NOW_S + 3_640 * DAY_S
    certs.complete(later_s)
    certs.check(later_s + 100 * DAY_S)
    assert certs.trust().authority == before.authority


def test_a_newer_certificate_has_the_higher_serial_whatever_the_clock(certs: Certs) -> None:
    certs.complete()
    old = certs.load("n1")
    with certs.open(NOW_S - 99 * DAY_S) as directory:
        new = directory.certify("n1", "node", renew=True).certificate
    assert new.serial > old.serial


def test_without_the_authoritys_key_valid_certificates_stay_and_expired_ones_are_reported(
    certs: Certs,
) -> None:
    certs.complete()
    safe = certs.path.parent / "safe"
    safe.mkdir()
    (certs.path / "authority.key").rename(safe / "authority.key")
    assert set(certs.complete(NOW_S + 360 * DAY_S).values()) == {""}
    with pytest.raises(CertificateError, match=r"expired on .* where authority\.key is, type"):
        certs.complete(NOW_S + 400 * DAY_S)


def test_the_authority_opens_with_the_key_that_it_was_made_with(certs: Certs) -> None:
    certs.complete()
    authority = load_authority(certs.path / "authority.key", None)
    assert authority.public == certs.trust().authority
