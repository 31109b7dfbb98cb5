"""Tests for the files that each step of a CA rotation writes."""

import shutil
from collections.abc import Mapping
from functools import partial
from itertools import pairwise, permutations

import pytest
from cryptography import x509

from dkv._security.certificate import ROLES
from dkv._security.errors import CertificateError
from dkv._security.trust_file import read_trust
from dkv_services.certs.authority import DAY_S
from dkv_services.certs.revocation_file import RevocationRecord
from dkv_services.certs.rotation import rotate
from dkv_services.certs.rotation_file import STEPS
from dkv_services.certs.x509_files import X509Issuer
from tests.support.certificates.ca_directory import NODES, NOW_S, CaFixture, iter_crash_states
from tests.support.certificates.x509_authority import ExternalAuthority

LATER_S = NOW_S + 2 * DAY_S
NAMES = ("server", "admin", *NODES)


@pytest.fixture(autouse=True)
def provision(certs: CaFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    # Issuing an X.509 certificate waits for the real clock, which may be behind the fake one.
    monkeypatch.setattr("time.sleep", lambda _seconds: None)
    certs.provision()
    with certs.open() as directory:
        X509Issuer(directory).ensure_all(["system:web"], ["n1"], ["db.example"], None)


def run(certs: CaFixture, steps: tuple[str, ...], revoked: Mapping[str, int] | None = None) -> str:
    with certs.open(LATER_S) as directory:
        return "\n".join(
            line
            for step in steps
            for line in rotate(directory, step, revoked or {}, lambda _: None)
        )


def accepted(verifier: dict[str, bytes], holder: dict[str, bytes]) -> list[bool]:
    """Return whether the trust files of one machine accept each certificate of another."""
    trust = read_trust(verifier["trust"], "trust")
    results = []
    for name in NAMES:
        try:
            cert = trust.verify_certificate(holder[f"{name}.cert"], name, LATER_S, ROLES)
            results.append(name != "server" or cert.curve_key in trust.server_keys)
        except CertificateError:
            results.append(False)
    authorities = {
        ca.subject: ca for ca in x509.load_pem_x509_certificates(verifier["etcd-ca.crt"])
    }
    for file in ("system%3Aweb.etcd.crt", "n1.etcd.crt"):
        leaf = x509.load_pem_x509_certificate(holder[file])
        results.append(leaf.issuer in authorities)
        if leaf.issuer in authorities:
            leaf.verify_directly_issued_by(authorities[leaf.issuer])
    return results


def assert_rotated(certs: CaFixture, before: dict[str, bytes]) -> None:
    after = certs.files()
    certs.assert_usable(LATER_S)
    assert all(accepted(after, after))
    assert not any(accepted(after, before))
    assert after.keys() == {*before, "rotation", "authority.key"}
    assert not set(certs.files("*.key").values()) & set(before.values())
    assert certs.trust().domain == read_trust(before["trust"], "trust").domain


@pytest.mark.ci
def test_neighbouring_steps_work_together_through_two_rotations(certs: CaFixture) -> None:
    (certs.path / "authority.key").unlink()  # The first rotation replaces a lost key.
    for generation in (3, 5):
        states = [certs.files()]
        for step in STEPS:
            run(certs, (step,))
            states.append(certs.files())
            run(certs, (step,))
            certs.provision(LATER_S)
            assert certs.files() == states[-1]
        for pair in pairwise(states):
            assert all(all(accepted(*ordered)) for ordered in permutations(pair))
        announced = read_trust(states[1]["trust"], "trust").node_certificates
        assert set(announced) == {certs.load(name) for name in NODES}
        assert_rotated(certs, states[0])
        assert certs.trust().generation == generation
    with certs.open(LATER_S) as directory:
        assert "db.example" in X509Issuer(directory).ensure_node("n1")


@pytest.mark.nightly
@pytest.mark.posix("needs fork")
@pytest.mark.parametrize("index", range(len(STEPS)), ids=STEPS)
def test_step_recovers_from_crash_at_any_point(certs: CaFixture, index: int) -> None:
    before = certs.files()
    run(certs, STEPS[:index])
    for interrupted in iter_crash_states(certs.path, partial(run, steps=(STEPS[index],))):
        run(interrupted, STEPS[index:])
        assert_rotated(interrupted, before)


def test_interrupted_step_blocks_other_commands(certs: CaFixture) -> None:
    run(certs, STEPS[:1])
    with certs.open() as directory:
        next(rotate(directory, "clients", {}, lambda _: None))
    for command in (certs.provision, partial(run, certs, ("nodes",))):
        with pytest.raises(CertificateError, match="certs rotate clients"):
            command()


def test_resumed_step_does_not_replace_a_key_twice(certs: CaFixture) -> None:
    with certs.open() as directory:
        directory.certify("web", "client")
    run(certs, STEPS[:1])
    before = certs.files()
    with certs.open(LATER_S) as directory:
        next(rotate(directory, "clients", {}, lambda _: None))
    interrupted = certs.files()
    assert interrupted["admin.key"] != before["admin.key"]
    assert interrupted["web.key"] == before["web.key"]
    run(certs, ("clients",))
    after = certs.files()
    assert after["admin.key"] == interrupted["admin.key"]
    assert after["web.key"] != before["web.key"]


@pytest.mark.parametrize("step", STEPS[1:])
def test_rotation_begins_with_start(certs: CaFixture, step: str) -> None:
    with pytest.raises(CertificateError, match="certs rotate start"):
        run(certs, (step,))


@pytest.mark.ci
@pytest.mark.parametrize("reason", ["directory", "cluster", "expiry"])
def test_invalid_certificates_are_not_reissued(certs: CaFixture, reason: str) -> None:
    days = 1 if reason == "expiry" else 9
    revoked = dict.fromkeys(("gone", "n2", "server"), NOW_S * 1_000)
    with certs.open() as directory:
        directory.certify("gone", "admin", days)
        X509Issuer(directory).ensure_user("gone", days)
        if reason == "directory":
            directory.revoke([RevocationRecord(*item, None) for item in revoked.items()])
    output = run(certs, STEPS, revoked if reason == "cluster" else {})
    assert "gone.cert  not reissued" in output
    assert "gone.etcd.crt  not reissued" in output
    assert not certs.files("gone*")
    assert bool(certs.files("n2*")) == (reason == "expiry")
    certs.load("server")


def test_new_ca_signs_nothing_before_it_is_trusted(certs: CaFixture) -> None:
    run(certs, STEPS[:1])
    before = certs.files()
    certs.provision(NOW_S + 360 * DAY_S)
    with certs.open() as directory:
        for command in (
            partial(directory.certify, "admin", "admin", renew=True),
            partial(directory.certify, "new", "client"),
            partial(directory.rekey, "n1"),
            partial(X509Issuer(directory).ensure_user, "new"),
            partial(X509Issuer(directory).ensure_node, "n1", ["other.example"]),
        ):
            with pytest.raises(CertificateError, match="certs rotate clients"):
                command()
    assert certs.files() == before


@pytest.mark.ci
@pytest.mark.parametrize("step_count", [2, 4])
def test_new_ca_does_not_certify_a_leftover_key(certs: CaFixture, step_count: int) -> None:
    old = certs.load("admin")
    (certs.path / "admin.cert").unlink()
    run(certs, STEPS[:step_count])
    certs.provision(LATER_S)
    assert certs.load("admin").curve_key != old.curve_key


@pytest.mark.ci
def test_delayed_step_installs_no_expired_certificate(certs: CaFixture) -> None:
    run(certs, STEPS[:2])
    late_s = LATER_S + 400 * DAY_S
    with certs.open(late_s) as directory:
        list(rotate(directory, "nodes", {}, lambda _: None))
    trust = certs.trust()
    for announced in (trust.server_certificates[0], *trust.node_certificates):
        assert certs.load(announced.name, late_s).curve_key == announced.curve_key


def test_lost_next_key_changes_nothing(certs: CaFixture) -> None:
    run(certs, STEPS[:2])
    (certs.path / "n2.key.next").unlink()
    before = certs.files()
    with pytest.raises(CertificateError, match=r"n2\.key\.next is missing"):
        run(certs, ("nodes",))
    assert certs.files() == before


@pytest.mark.ci
@pytest.mark.parametrize("is_appended", [False, True])
def test_external_ca_and_other_files_are_kept(certs: CaFixture, is_appended: bool) -> None:
    external = ExternalAuthority(certs.path.parent, "company")
    authority = external.file.read_bytes()
    with (certs.path / "etcd-ca.crt").open("ab" if is_appended else "wb") as file:
        file.write(authority)
    for source, suffix in zip(external.issue("other"), ("crt", "key"), strict=True):
        shutil.copy(source, certs.path / f"other.etcd.{suffix}")
    (certs.path / "other.key").write_text("the key of the backups")
    before = certs.files("other*")
    run(certs, STEPS)
    assert certs.files("other*") == before
    assert certs.files()["etcd-ca.crt"].endswith(authority)
    assert certs.files()["etcd-ca.crt"].count(b"BEGIN") == 1 + is_appended


def test_revoked_node_gets_no_new_certificate_of_either_kind(certs: CaFixture) -> None:
    with certs.open() as directory:
        directory.revoke([RevocationRecord("n1", directory.require_newest("n1").serial, None)])
    run(certs, ("start", "clients", "nodes", "finish"))
    assert not list(certs.path.glob("n1.*"))


@pytest.mark.usefixtures("enforced_permissions")
@pytest.mark.parametrize(
    ("file", "step"),
    [
        ("authority.key", "start"),
        ("admin.key", "clients"),
        ("admin.cert", "clients"),
        ("admin.cert", "finish"),
    ],
)
def test_unreadable_file_stops_a_step(certs: CaFixture, file: str, step: str) -> None:
    """Otherwise a name would be left behind, or a plain key might replace an encrypted one."""
    before = certs.files()
    run(certs, STEPS[: STEPS.index(step)])
    (certs.path / file).chmod(0)
    with pytest.raises(PermissionError, match=file):
        run(certs, (step,))
    (certs.path / file).chmod(0o600)
    run(certs, STEPS[STEPS.index(step) :])
    assert_rotated(certs, before)


@pytest.mark.usefixtures("enforced_permissions")
def test_unreadable_key_without_a_certificate_is_not_left_behind(certs: CaFixture) -> None:
    run(certs, STEPS[: STEPS.index("finish")])
    (certs.path / "former.key").touch(0)
    with pytest.raises(PermissionError, match=r"former\.key"):
        run(certs, ("finish",))


@pytest.mark.parametrize(("step", "name"), [("clients", "admin"), ("nodes", "n2")])
def test_step_does_not_begin_if_it_would_replace_a_foreign_file(
    certs: CaFixture, step: str, name: str
) -> None:
    run(certs, STEPS[: STEPS.index(step)])
    (certs.path / f"{name}.cert").rename(certs.path / f"{name}-1.cert")
    (certs.path / f"{name}.cert").write_text("-----BEGIN CERTIFICATE-----\n")
    before = certs.files()
    with pytest.raises(CertificateError, match=f"{name}.cert is not a dkv file"):
        run(certs, (step,))
    assert certs.files() == before


def test_keys_that_another_tool_has_encrypted_are_replaced(certs: CaFixture) -> None:
    for name in (*NAMES, "authority"):
        (certs.path / f"{name}.key").write_bytes(b"\0GITCRYPT\0")
    run(certs, STEPS)
    certs.assert_usable(LATER_S)
