"""Tests for `CertificateDirectory`: crash recovery, revocation, repair and renewal.

The action "" means that a certificate was left unchanged.
"""

import pytest

from dkv._security.certificate import Certificate
from dkv._security.errors import CertificateError
from dkv_services.certs.authority import DAY_S, load_authority
from dkv_services.certs.revocation_file import RevocationRecord
from tests.support.certificates.ca_directory import NODES, NOW_S, CaFixture, iter_crash_states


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
            directory.rekey("n1")

    certs.provision()
    old = certs.load("n1")
    for interrupted in iter_crash_states(certs.path, rekey):
        has_certificate = (interrupted.path / "n1.cert").exists()
        if not has_certificate or interrupted.load("n1") == old:
            rekey(interrupted)
        interrupted.assert_usable()
        assert interrupted.load("n1").curve_key != old.curve_key
        archived_key = interrupted.path / f"n1-{old.serial}.key"
        assert archived_key.read_bytes() == certs.files()["n1.key"]


def reissue_admin(certs: CaFixture) -> Certificate:
    with certs.open() as directory:
        directory.certify("admin", "admin")
    return certs.load("admin")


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
        new = reissue_admin(interrupted)
        assert new.curve_key != old.curve_key
        assert new.serial > record.serial
        assert interrupted.files()[f"admin-{old.serial}.key"] == certs.files()["admin.key"]
    assert interrupted.provision()["admin"] == ""


def test_revoked_key_is_not_reused_after_certificate_is_deleted(certs: CaFixture) -> None:
    certs.provision()
    record = revoke_admin(certs)
    (certs.path / "admin.cert").unlink()
    assert not record.covers(reissue_admin(certs))


def test_revoked_key_is_not_reused_if_certificate_was_already_missing(certs: CaFixture) -> None:
    certs.provision()
    stolen = certs.load("admin")
    (certs.path / "admin.cert").unlink()
    with certs.open() as directory:
        directory.revoke([RevocationRecord("admin", stolen.serial, None)])
    assert reissue_admin(certs).curve_key != stolen.curve_key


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


def test_lost_server_key_is_not_replaced_by_one_that_clients_do_not_know(certs: CaFixture) -> None:
    certs.provision()
    for name in ("server.cert", "server.key"):
        (certs.path / name).unlink()
    before = certs.files()
    with pytest.raises(CertificateError, match="from a node"):
        certs.provision()
    assert certs.files() == before


def test_revoked_certificate_is_not_due_for_renewal(certs: CaFixture) -> None:
    certs.provision()
    revoke_admin(certs)
    with certs.open(NOW_S + 360 * DAY_S) as directory:
        assert {cert.name for cert in directory.expiring()} == {"server", *NODES}


def test_name_authority_leaves_the_ca_key_alone(certs: CaFixture) -> None:
    certs.provision()
    keys = certs.files("*.key")
    with certs.open() as directory:
        directory.revoke([RevocationRecord("authority", 1, None)])
        with pytest.raises(CertificateError, match="reserved"):
            directory.certify("authority", "client")
    assert certs.files("*.key") == keys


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


@pytest.mark.parametrize("file_name", ["n1.cert", "server.cert"])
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


@pytest.mark.parametrize("lost", [["trust"], ["trust", "authority.key"]])
def test_trust_file_is_not_created_next_to_existing_certificates(
    certs: CaFixture, lost: list[str]
) -> None:
    certs.provision()
    for name in lost:
        (certs.path / name).unlink()
    before = certs.files()
    with pytest.raises(CertificateError, match="copy it from a node"):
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
    assert certs.trust().authority_keys == before.authority_keys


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
    assert authority.public == certs.trust().authority_keys[0]
