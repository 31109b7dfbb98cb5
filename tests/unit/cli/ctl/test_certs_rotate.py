"""Tests for `dkvctl certs rotate` and its checks, with made-up reports from the cluster."""

from pathlib import Path

import msgspec
import pytest

from dkv._host.clock import now_ms
from dkv._protocol.status import CertificateInfo
from dkv._security.certificate import fingerprint
from dkv._security.secrets import is_encrypted
from dkv._security.trust_file import Trust, load_trust
from dkv.client._config.bundle import load_bundle
from dkv_cli.exit_codes import Exit
from dkv_services.admin.certificate_status import CertificateStatus, MemberCertificates
from dkv_services.admin.rotation_check import find_blockers
from dkv_services.certs.authority import DAY_S, Authority
from tests.support.certificates.ca_directory import CaFixture
from tests.support.certificates.certs_cli import CertsCli, CommandResult

CHECKED_STEPS = ["clients", "nodes", "finish"]
TRUST = Trust(bytes(32), 2, tuple(Authority(bytes([n]) * 32).self_sign(10_000, 1) for n in (1, 2)))
NEW, OLD = map(fingerprint, TRUST.authority_keys)


def ready_status(trust: Trust = TRUST) -> CertificateStatus:
    authorities = [CertificateInfo("ca", "", fingerprint(key)) for key in trust.authority_keys]
    members = [MemberCertificates(name, True, "", [*authorities]) for name in ("n1", "n2", "n3")]
    return CertificateStatus(trust.domain.hex(), now_ms(), members, {})


def blocked_steps(status: CertificateStatus, *skip: str) -> list[str]:
    return [step for step in CHECKED_STEPS if find_blockers(step, TRUST, status, skip)]


@pytest.mark.parametrize(
    ("kind", "name", "first_blocked"),
    [
        ("peer-ca", "n1", "clients"),
        ("etcd-ca", "n1", "clients"),
        ("client", "web", "nodes"),
        ("etcd-client", "web", "nodes"),
        ("server", "n1", "finish"),
        ("node", "n1", "finish"),
        ("etcd-server", "n1", "finish"),
        ("member", "n3", "finish"),
    ],
)
def test_only_the_old_ca_blocks(kind: str, name: str, first_blocked: str) -> None:
    expected = CHECKED_STEPS[CHECKED_STEPS.index(first_blocked) :]
    for issuer in (OLD, NEW, ""):
        status = ready_status()
        status.members[0].certificates.append(CertificateInfo(kind, name, issuer))
        assert blocked_steps(status) == (expected if issuer == OLD else [])
        assert not blocked_steps(status, name)


def test_revoked_client_does_not_block() -> None:
    status = ready_status()
    status.members[0].certificates.append(CertificateInfo("client", "web", OLD, serial=5))
    status.revoked["web"] = 4
    assert blocked_steps(status)
    status.revoked["web"] = 5
    assert not blocked_steps(status)


def test_only_a_minority_can_be_skipped() -> None:
    status = ready_status()
    status.members.append(MemberCertificates("learner", False, "", status.members[0].certificates))
    status.members[2].error = "no response"
    assert blocked_steps(status) == CHECKED_STEPS
    assert not blocked_steps(status, "n3", "learner")
    assert blocked_steps(status, "n2", "n3") == CHECKED_STEPS


def test_omitted_clients_block_only_if_they_may_be_old() -> None:
    status = ready_status()
    member = status.members[0]
    member.clients_omitted = 1
    member.certificates.append(CertificateInfo("client", "web", OLD))
    assert blocked_steps(status, "web") == ["nodes", "finish"]
    member.certificates.append(CertificateInfo("client", "api", NEW))
    assert not blocked_steps(status, "web")


@pytest.fixture
def certs(tmp_path: Path) -> CertsCli:
    certs = CertsCli(tmp_path / "certs")
    certs.run_ok("cluster", "n1")
    return certs


def rotate(certs: CertsCli, step: str, status: CertificateStatus) -> CommandResult:
    file = certs.path.parent / "status.json"
    file.write_bytes(msgspec.json.encode(status))
    return certs.run("rotate", step, f"--status={file}")


@pytest.mark.ci
@pytest.mark.parametrize("revoked_by", ["serial", "key"])
def test_bundles_follow_the_rotation_unless_revoked(certs: CertsCli, revoked_by: str) -> None:
    for name in ("web", "gone"):
        bundle_option = f"--bundle={certs.file(name)}.dkvkey"
        certs.run_ok("client", name, "--role=reader", bundle_option, "--endpoint=db:1")
    before = certs.read_files()
    certs.run_ok("rotate", "start")
    status = ready_status(load_trust(certs.path / "trust"))
    if revoked_by == "serial":
        status.revoked["gone"] = now_ms()
    else:
        status.revoked_keys = [load_bundle(certs.path / "gone.dkvkey").certificate.curve_key.hex()]
    for step in CHECKED_STEPS:
        assert rotate(certs, step, status).code == Exit.OK
        bundle = load_bundle(certs.path / "web.dkvkey")
        assert bundle.trust == load_trust(certs.path / "trust")
        assert bundle.certificate.issuer == bundle.trust.authority_keys[0]
        assert (bundle.certificate.role, bundle.endpoints) == ("reader", ("db:1",))
    assert certs.read_files()["gone.dkvkey"] == before["gone.dkvkey"]


@pytest.mark.ci
def test_unready_foreign_or_stale_status_changes_nothing(certs: CertsCli) -> None:
    unready = ready_status(load_trust(certs.path / "trust"))
    certs.run_ok("rotate", "start")
    stale = ready_status(load_trust(certs.path / "trust"))
    stale.timestamp_ms -= 11 * 60_000
    before = certs.read_files()
    assert "n1 has not loaded the new trust file" in rotate(certs, "clients", unready).stderr
    assert "ten minutes" in rotate(certs, "clients", stale).stderr
    assert "not come from this CA directory" in rotate(certs, "clients", ready_status()).stderr
    assert "certs rotate clients" in certs.run("rotate", "finish", "--force").stderr
    assert certs.read_files() == before


def test_start_needs_a_server_certificate_that_outlasts_the_rotation(tmp_path: Path) -> None:
    certs = CertsCli(tmp_path / "certs")
    CaFixture(certs.path).provision(now_ms() // 1_000 - 364 * DAY_S)
    assert "certs renew" in certs.run("rotate", "start").stderr
    certs.run_ok("renew")
    certs.run_ok("rotate", "start")


def test_start_without_the_ca_key_needs_force(certs: CertsCli) -> None:
    (certs.path / "authority.key").unlink()
    before = certs.read_files()
    assert "--force" in certs.run("rotate", "start").stderr
    assert certs.read_files() == before
    certs.run_ok("rotate", "start", "--force")


@pytest.mark.ci
def test_encrypted_keys_stay_encrypted(tmp_path: Path) -> None:
    certs = CertsCli(tmp_path / "certs")
    certs.run("init", "--lock", stdin="old\nold\n")
    certs.run("client", "anna", "--lock", stdin="old\nhers\nhers\n")
    assert certs.run("rotate", "start", stdin="new\nnew\n").code == Exit.OK
    assert certs.run("rotate", "clients", "--force", stdin="new\nhers\nhers\n").code == Exit.OK
    assert all(is_encrypted(certs.path / file) for file in ("authority.key", "anna.key"))
