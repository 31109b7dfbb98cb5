"""`dkvctl certs` leaves the user's own files alone, and keeps its keys out of git."""

from pathlib import Path

import pytest

from dkv._host.clock import now_ms
from dkv_cli.ctl.commands.certs import open_ca
from dkv_cli.exit_codes import Exit
from dkv_services.certs.revocation_file import RevocationRecord
from tests.support.certificates.certs_cli import CertsCli

PEM = b"-----BEGIN PRIVATE KEY-----\nMIIE\n-----END PRIVATE KEY-----\n"
GIT_CRYPT = b"\0GITCRYPT\0\x8f\x03"


@pytest.fixture
def certs(tmp_path: Path) -> CertsCli:
    """Return an existing directory, which has no CA."""
    return CertsCli(tmp_path)


def write(certs: CertsCli, name: str, content: bytes = PEM) -> Path:
    path = certs.path / name
    path.write_bytes(content)
    path.chmod(0o600)
    return path


def assert_refused(certs: CertsCli, command: str, name: str, advice: str = "choose") -> None:
    before = certs.read_files()
    result = certs.run(*command.split())
    assert result.code == Exit.USAGE
    assert f"{certs.file(name)} is not a dkv file, or is damaged; {advice}" in result.stderr
    assert certs.read_files() == before


def revoke(certs: CertsCli, name: str) -> None:
    with open_ca(certs.path) as ca:
        ca.revoke([RevocationRecord(name, now_ms(), None)])


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("init", "trust"),
        ("init", "authority.key"),
        ("cluster n1 n2", "trust"),
        ("cluster n1 n2", "server.key"),
        ("cluster n1 n2", "server.cert"),
        ("cluster n1 n2", "n2.key"),
        ("cluster n1 n2", "admin.cert"),
        ("kubernetes", "dkv-8.key"),
        ("kubernetes", "backup-agent.key"),
    ],
)
def test_no_ca_is_created_over_a_foreign_file(certs: CertsCli, command: str, name: str) -> None:
    write(certs, name)
    assert_refused(certs, command, name)


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("server", "server.key"),
        ("node n1 n2", "n2.cert"),
        ("client web", "web.key"),
        ("client web", "web.cert"),
        ("kubernetes --client web", "web.key"),
    ],
)
def test_nothing_is_issued_over_a_foreign_file(certs: CertsCli, command: str, name: str) -> None:
    certs.run_ok("init")
    # It is larger than dkv's files, and others can read it.
    write(certs, name, PEM * 100).chmod(0o644)
    assert_refused(certs, command, name)


def test_directory_is_foreign(certs: CertsCli) -> None:
    (certs.path / "trust").mkdir()
    assert_refused(certs, "cluster n1", "trust")


@pytest.mark.usefixtures("enforced_permissions")
def test_unreadable_file_is_reported_before_anything_is_written(certs: CertsCli) -> None:
    write(certs, "server.key").chmod(0)
    assert "cannot read" in certs.run("cluster", "n1").stderr
    assert not (certs.path / "authority.key").exists()


@pytest.mark.parametrize("command", ["renew a web", "renew a web --new-key"])
@pytest.mark.parametrize("name", ["web.cert", "web.key"])
def test_renewal_checks_all_names_first(certs: CertsCli, command: str, name: str) -> None:
    certs.run_ok("init")
    certs.run_ok("node", "a", "web")
    (certs.path / "web.cert").rename(certs.path / "web-1.cert")
    write(certs, name)
    assert_refused(certs, command, name)


def test_key_of_a_corrupt_certificate_is_checked(certs: CertsCli) -> None:
    certs.run_ok("init")
    write(certs, "web.cert", b"-----BEGIN DKV CERTIFICATE-----\nAAAA")
    write(certs, "web.key")
    assert_refused(certs, "client web", "web.key")


@pytest.mark.parametrize("content", [b"", b"\n", bytes(200), b"-----BEGIN DKV SECRET KEY-----\n"])
def test_blank_and_corrupt_files_are_replaced(certs: CertsCli, content: bytes) -> None:
    for name in ("trust", "authority.key", "server.key"):
        write(certs, name, content)
    certs.run_ok("cluster", "n1")
    certs.run_ok("verify", certs.file("server.cert"))


def test_files_that_a_command_does_not_use_are_ignored(certs: CertsCli) -> None:
    names = ["site.key", "site.cert", "server.key"]
    for name in names:
        write(certs, name)
    certs.run_ok("init")
    certs.run_ok("node", "n1")
    certs.run_ok("etcd", "site")
    certs.run_ok("renew")
    assert {certs.read_files()[name] for name in names} == {PEM}
    assert not (certs.path / ".gitignore").exists()


@pytest.mark.parametrize("has_certificate", [False, True])
def test_revocation_leaves_foreign_files_in_place(certs: CertsCli, has_certificate: bool) -> None:
    certs.run_ok("init")
    key = write(certs, "admin.key")
    if has_certificate:
        write(certs, "admin.cert", PEM * 100)
    revoke(certs, "admin")
    certs.run_ok("cluster", "n1")  # It skips a revoked name.
    assert key.read_bytes() == PEM


@pytest.mark.usefixtures("enforced_permissions")
@pytest.mark.parametrize("state", ["encrypted", "unreadable"])
def test_revoked_key_that_was_left_in_place_is_not_certified_again(
    certs: CertsCli, state: str
) -> None:
    certs.run_ok("init")
    certs.run_ok("client", "web")
    (certs.path / "web.cert").unlink()
    key = certs.path / "web.key"
    revoked = key.read_bytes()
    if state == "encrypted":
        key.write_bytes(GIT_CRYPT)
    else:
        key.chmod(0)
    revoke(certs, "web")
    key.chmod(0o600)
    key.write_bytes(revoked)
    certs.run_ok("client", "web")
    assert key.read_bytes() != revoked


def test_encrypted_ca_is_not_reported_as_missing(certs: CertsCli) -> None:
    certs.run_ok("cluster", "n1")
    for name in certs.read_files():
        write(certs, name, GIT_CRYPT)
    assert_refused(certs, "client web", "trust", "decrypt it")


def test_encrypted_key_of_a_certificate_can_be_replaced(certs: CertsCli) -> None:
    certs.run_ok("init")
    certs.run_ok("client", "web")
    write(certs, "web.key", GIT_CRYPT)
    certs.run_ok("renew", "web", "--new-key")
    certs.run_ok("verify", certs.file("web.cert"))
    assert GIT_CRYPT in certs.read_files().values()


def test_new_directory_is_ignored_by_git(tmp_path: Path) -> None:
    certs = CertsCli(tmp_path / "deploy" / "certs")
    certs.run_ok("init")
    gitignore = certs.path / ".gitignore"
    assert list(tmp_path.rglob(".gitignore")) == [gitignore]
    assert gitignore.read_text().splitlines()[-1] == "*"
    gitignore.unlink()
    certs.run_ok("cluster", "n1")
    assert not gitignore.exists()
