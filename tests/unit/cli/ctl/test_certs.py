"""Tests for issuing, renewing and verifying certificates with `dkvctl certs`.

All nodes share the "server" certificate. `--lock` encrypts a key with a passphrase.
"""

import stat
import time
from pathlib import Path
from unittest.mock import patch

import click
import pytest

from dkv._host.files import HAS_FILE_MODES
from dkv._security.certificate import read_certificate
from dkv._security.errors import CertificateError
from dkv._security.files import read_file
from dkv._security.identity import CURVE_KEY_KIND, load_identity
from dkv._security.secrets import is_encrypted, read_secret
from dkv._security.trust_file import load_trust
from dkv_cli.ctl.commands.certs_revoke import _missing_authority_warning
from dkv_cli.exit_codes import Exit
from dkv_services.admin.revocations import NotRevocableError, _check_revocable
from tests.support.certificates.certs_cli import CertsCli


@pytest.fixture
def certs(tmp_path: Path) -> CertsCli:
    certs = CertsCli(tmp_path / "certs")
    certs.run_ok("init")
    return certs


def test_issued_certificates_can_be_loaded(
    certs: CertsCli,
) -> None:
    certs.run_ok("server")
    certs.run_ok("node", "n1", "n2")
    certs.run_ok("client", "anna", "--role=admin")
    now_s = int(time.time())
    path = certs.path
    for name, role in (("n1", "node"), ("n2", "node"), ("server", "server"), ("anna", "admin")):
        files = (path / f"{name}.cert", path / f"{name}.key", path / "trust")
        identity = load_identity(*files, now_s, roles=(role,))
        assert identity.certificate.name == name
        assert len(identity.trust.server_keys) == 1


def test_keys_are_private_and_certificates_are_world_readable(
    certs: CertsCli,
) -> None:
    certs.run_ok("node", "n1")
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in certs.path.glob("[!.]*")}
    if HAS_FILE_MODES:
        assert modes == {"authority.key": 0o600, "n1.key": 0o600, "n1.cert": 0o644, "trust": 0o644}


@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        (("init",), Exit.OK, "unchanged"),
        (("node", "n1"), Exit.OK, "unchanged"),
        (("client", "n1"), Exit.USAGE, "already exists (name n1, role node)"),
    ],
)
def test_repeated_command_changes_nothing(
    certs: CertsCli, args: tuple[str, ...], code: Exit, message: str
) -> None:
    certs.run_ok("node", "n1")
    before = certs.read_files()
    result = certs.run(*args)
    assert result.code == code
    assert message in result.stdout + result.stderr
    assert certs.read_files() == before


def test_init_does_not_recreate_ca_whose_key_is_stored_elsewhere(
    certs: CertsCli,
) -> None:
    (certs.path / "authority.key").rename(certs.path.parent / "safe")
    before = certs.read_files()
    certs.run_ok("init")
    assert certs.read_files() == before


def test_cluster_command_issues_all_certificates(tmp_path: Path) -> None:
    certs = CertsCli(tmp_path / "certs")
    certs.run_ok("cluster", "n1", "n2")
    names = {"authority", "server", "n1", "n2", "admin"}
    assert {path.stem for path in certs.path.glob("*.key")} == names
    assert {path.stem for path in certs.path.glob("*.cert")} == names - {"authority"}
    assert len(certs.servers()) == 1


def test_renewing_the_server_changes_no_file_of_a_client(certs: CertsCli) -> None:
    certs.run_ok("server")
    before = certs.read_files()
    assert "certs rotate" in certs.run("renew", "--new-key", "server").stderr
    assert certs.read_files() == before
    certs.run_ok("renew", "server")
    assert dict(certs.read_files().items() - before.items()).keys() == {"server.cert"}


def test_client_has_no_role_by_default_and_keeps_one_until_revoked(certs: CertsCli) -> None:
    assert "only what user api is given" in certs.run("client", "api").stdout
    certs.run_ok("client", "web", "--role=writer")
    assert "reads and writes every key" in certs.run("client", "web").stdout
    assert "certs revoke web" in certs.run("client", "web", "--role=client").stderr
    (certs.path / "revoked").write_text(f"web {2**41} -\n")
    assert "only what user web is given" in certs.run("client", "web", "--role=client").stdout


def test_only_clients_may_have_any_user_name(certs: CertsCli) -> None:
    assert certs.run("node", "system:a@b").code == Exit.USAGE
    certs.run_ok("client", "system:a@b")
    certs.run_ok("renew", "--new-key", "system:a@b")
    assert "private key matches" in certs.run("verify", certs.file("system%3Aa@b.cert")).stdout
    assert not any(":" in file for file in certs.read_files())


@pytest.mark.parametrize(
    "command", ["cluster n1", "client web", "etcd web", "renew", "rotate start"]
)
def test_directory_of_an_unknown_format_is_refused_untouched(certs: CertsCli, command: str) -> None:
    trust = certs.path / "trust"
    trust.write_text(trust.read_text().partition("-----END DKV TRUST DOMAIN-----")[2])
    before = certs.read_files()
    assert f"{trust} has no trust domain" in certs.run(*command.split()).stderr
    assert certs.read_files() == before


def test_renew_skips_fresh_certificates_unless_named(
    certs: CertsCli,
) -> None:
    certs.run_ok("node", "n1", "n2")
    before = certs.read_files()
    certs.run_ok("renew")
    assert certs.read_files() == before
    certs.run_ok("renew", "n2")
    changed = {name for name, data in certs.read_files().items() if data != before[name]}
    assert changed == {"n2.cert"}
    assert certs.run("renew", "n3").code == Exit.USAGE
    assert certs.run("renew", "--new-key").code == Exit.USAGE


def test_issuing_requires_a_ca(tmp_path: Path) -> None:
    result = CertsCli(tmp_path / "none").run("node", "n1")
    assert result.code == Exit.USAGE
    assert "certs init" in result.stderr


def test_trust_file_of_another_ca_is_rejected(certs: CertsCli, tmp_path: Path) -> None:
    other = CertsCli(tmp_path / "other")
    other.run_ok("init")
    (certs.path / "trust").write_bytes((other.path / "trust").read_bytes())
    result = certs.run("node", "n1")
    assert result.code == Exit.USAGE
    assert "does not match the CA key" in result.stderr
    assert not (certs.path / "n1.cert").exists()


@pytest.mark.parametrize("name", ["../n1", "a/b", "", "n 1", "n1\x1b[2J"])
def test_invalid_name_creates_no_file(certs: CertsCli, name: str) -> None:
    before = sorted(certs.path.parent.rglob("*"))
    assert certs.run("node", name).code == Exit.USAGE
    assert sorted(certs.path.parent.rglob("*")) == before


@pytest.mark.ci
def test_encrypted_ca_key_prompts_for_passphrase(tmp_path: Path) -> None:
    certs = CertsCli(tmp_path / "certs")
    assert certs.run("init", "--lock", stdin="correct\ncorrect\n").code == Exit.OK
    result = certs.run("node", "n1", stdin="wrong\n")
    assert result.code == Exit.USAGE
    assert "wrong passphrase" in result.stderr
    assert certs.run("node", "n1", stdin="correct\n").code == Exit.OK


def test_verify_reports_encrypted_key(certs: CertsCli) -> None:
    assert certs.run("client", "anna", "--lock", stdin="a\na\n").code == Exit.OK
    result = certs.run("verify", certs.file("anna.cert"))
    assert "private key not checked (encrypted)" in result.stdout


def test_show_describes_certificates_and_trust_files(certs: CertsCli) -> None:
    certs.run_ok("server")
    certs.run_ok("client", "anna", "--role=reader", "--days=9")
    result = certs.run("show", certs.file("anna.cert"), certs.file("trust"))
    assert result.code == Exit.OK
    assert "name anna, role reader" in result.stdout
    assert "trust file" in result.stdout
    assert "server key, signed by CA" in result.stdout


def test_verify_accepts_valid_certificate_and_key(
    certs: CertsCli,
) -> None:
    certs.run_ok("node", "n1")
    result = certs.run("verify", certs.file("n1.cert"))
    assert (result.code, result.stderr) == (Exit.OK, "")
    assert "OK, name n1, role node" in result.stdout
    assert "private key matches" in result.stdout


def test_verify_ignores_directory_named_revoked(certs: CertsCli) -> None:
    certs.run_ok("node", "n1")
    (certs.path / "revoked").mkdir()
    certs.run_ok("verify", certs.file("n1.cert"))


def test_verify_warns_of_expiry_within_30_days(certs: CertsCli) -> None:
    certs.run_ok("node", "n1", "--days=29")
    result = certs.run("verify", certs.file("n1.cert"))
    assert result.code == Exit.OK
    assert "warning" in result.stderr
    assert "in 29 days" in result.stderr or "in 28 days" in result.stderr


def test_verify_rejects_wrong_key_and_wrong_ca(certs: CertsCli, tmp_path: Path) -> None:
    certs.run_ok("node", "n1", "n2")
    (certs.path / "n1.key").write_bytes((certs.path / "n2.key").read_bytes())
    result = certs.run("verify", certs.file("n1.cert"))
    assert result.code == Exit.USAGE
    assert "does not match certificate" in result.stderr
    other = CertsCli(tmp_path / "other")
    other.run_ok("init")
    result = certs.run("verify", certs.file("n2.cert"), f"--cacert={other.file('trust')}")
    assert result.code == Exit.USAGE
    assert "is not signed by the CA in" in result.stderr


@pytest.mark.parametrize(
    ("name", "command"),
    [("n1", "node n1"), ("server", "server"), ("web", "client web --role reader")],
)
def test_wrong_ca_error_names_both_files_and_the_command(
    certs: CertsCli, tmp_path: Path, name: str, command: str
) -> None:
    other = CertsCli(tmp_path / "other")
    other.run_ok("init")
    other.run_ok(*command.split())
    cert = other.path / f"{name}.cert"
    trust = certs.path / "trust"
    with pytest.raises(CertificateError) as caught:
        load_identity(cert, cert.with_suffix(".key"), trust, None)
    assert f"{cert} is not signed by the CA in {trust}" in str(caught.value)
    assert f"`dkvctl certs {command} --dir CA_DIR`" in str(caught.value)


def test_corrupt_file_gives_one_line_error(certs: CertsCli) -> None:
    (certs.path / "bad.cert").write_bytes(b"\xff\xfe")
    for subcommand in ("show", "verify"):
        result = certs.run(subcommand, certs.file("bad.cert"))
        assert result.code == Exit.USAGE
        assert len(result.stderr.strip().splitlines()) == 1


@pytest.mark.parametrize("names", [(), ("n1",)])
def test_renew_does_not_create_a_ca(tmp_path: Path, names: tuple[str, ...]) -> None:
    certs = CertsCli(tmp_path / "empty")
    certs.path.mkdir()
    result = certs.run("renew", *names)
    assert result.code == Exit.USAGE
    assert "no CA found" in result.stderr
    assert not certs.read_files()


def test_new_key_replaces_corrupt_key_with_requested_lifetime(certs: CertsCli) -> None:
    certs.run_ok("client", "anna")
    (certs.path / "anna.key").write_text("corrupt")
    certs.run_ok("renew", "--new-key", "--days=7", "anna")
    authority = load_trust(certs.path / "trust").authority_keys
    certificate = read_certificate(read_file(certs.path / "anna.cert"), authority)
    assert round((certificate.not_after - time.time()) / 86_400) == 7


@pytest.mark.ci
def test_new_key_prompts_for_passphrase_if_old_key_had_one(certs: CertsCli) -> None:
    certs.run("client", "anna", "--lock", stdin="old\nold\n")
    before = certs.read_files()
    with patch("click.prompt", side_effect=click.Abort):
        assert certs.run("renew", "--new-key", "anna").code != Exit.OK
    assert certs.read_files() == before
    assert certs.run("renew", "--new-key", "anna", stdin="new\nnew\n").code == Exit.OK
    assert is_encrypted(certs.path / "anna.key")
    assert read_secret(certs.path / "anna.key", CURVE_KEY_KIND, "new")


def test_verify_explains_where_revocations_are_recorded(certs: CertsCli) -> None:
    certs.run_ok("client", "web")
    file = certs.file("web.cert")
    assert "To check the cluster's revocation list" in certs.run("verify", file).stderr
    (certs.path / "revoked").write_text(f"web {2**50} -\n")
    assert "web.cert has been revoked, according to" in certs.run("verify", file).stderr


def test_revoke_rejects_the_certificate_of_another_name(certs: CertsCli) -> None:
    certs.run_ok("client", "web")
    certificate = read_certificate(
        read_file(certs.path / "web.cert"), load_trust(certs.path / "trust").authority_keys
    )
    with pytest.raises(NotRevocableError, match="was issued to web, not to api"):
        _check_revocable("api", [certificate])


@pytest.mark.parametrize(
    ("keys", "risk"),
    [([], "make the revoked key valid again"), ([b"key"], "reuse the revoked key")],
)
def test_revoke_without_authority_warns_about_renewal(keys: list[bytes], risk: str) -> None:
    assert f"renewing the certificate would {risk}" in _missing_authority_warning("web", keys)
