"""Tests for `dkvctl certs kubernetes`, which prints certificates as Kubernetes Secrets.

`--lock` encrypts a key with a passphrase.
"""

import re
from pathlib import Path

import pytest

from dkv._host.clock import now_ms
from dkv_cli.exit_codes import Exit
from dkv_services.certs.revocation_file import RevocationRecord, append_revocations
from tests.support.certificates.certs_cli import CertsCli, parse_secrets


@pytest.fixture
def certs(tmp_path: Path) -> CertsCli:
    return CertsCli(tmp_path / "certs")


def select_files(certs: CertsCli, *names: str) -> dict[str, bytes]:
    return {name: certs.read_files()[name] for name in names}


def test_secrets_contain_all_files_except_ca_key(
    certs: CertsCli,
) -> None:
    result = certs.run("kubernetes")
    node_certs = [f"dkv-{n}.cert" for n in range(9)]
    keys = [f"dkv-{n}.key" for n in range(9)]
    assert parse_secrets(result) == {
        "dkv-certs": select_files(certs, "trust", "server.cert", "server.key", *node_certs),
        "dkv-keys": select_files(certs, *keys),
        "dkv-admin": select_files(certs, "trust", "admin.cert", "admin.key"),
        "dkv-backup-agent": select_files(certs, "trust", "backup-agent.cert", "backup-agent.key"),
    }
    assert "name backup-agent, role backup" in result.stderr
    assert "namespace" not in result.stdout
    assert "authority.key  CA private key" in result.stderr


@pytest.mark.ci
@pytest.mark.parametrize("has_files", [True, False], ids=["with_files", "after_rotation"])
@pytest.mark.parametrize("name", ["dkv-2", "admin", "backup-agent"])
def test_revoked_name_is_reissued_only_on_request(
    certs: CertsCli, name: str, has_files: bool
) -> None:
    commands = [("cluster", "dkv-2", "--etcd"), ("kubernetes", "--etcd", "--namespace=a")]

    def provision() -> str:
        results = [certs.run(*command) for command in commands]
        assert {result.code for result in results} == {Exit.OK}
        return results[-1].stderr

    provision()
    append_revocations(certs.path, [RevocationRecord(name, now_ms(), None)])
    if not has_files:
        for path in certs.path.glob(f"{name}.*"):
            path.unlink()
    before = certs.read_files()
    output = provision()
    assert certs.read_files() == before

    for suggestion in re.findall("`dkvctl certs (.+) --dir", output):
        certs.run_ok(*suggestion.split())
    certs.run_ok("verify", certs.file(f"{name}.cert"))
    assert "not reissued" not in provision()


@pytest.mark.ci
def test_output_is_stable_until_a_renewal(
    certs: CertsCli,
) -> None:
    args = ("kubernetes", "store", "--namespace=123")
    before = certs.run(*args)
    assert before.stdout.count('  namespace: "123"\n') == 4
    assert certs.run(*args).stdout == before.stdout
    certs.run_ok("renew", "store-1")
    expected = parse_secrets(before)
    renewed = select_files(certs, "store-1.cert")
    assert expected["store-certs"]["store-1.cert"] != renewed["store-1.cert"]
    expected["store-certs"] |= renewed
    assert parse_secrets(certs.run(*args)) == expected


def test_secret_type_depends_only_on_trust_domain(certs: CertsCli, tmp_path: Path) -> None:
    """A Secret's type is immutable, so another CA's Secrets cannot replace the cluster's."""

    def secret_types(cli: CertsCli, *args: str) -> set[str]:
        return set(re.findall(r"^type: (.+)", cli.run("kubernetes", *args).stdout, re.MULTILINE))

    [original_type] = secret_types(certs)
    certs.run_ok("client", "app")
    certs.run_ok("rotate", "start")
    assert secret_types(certs) == secret_types(certs, "--client=app") == {original_type}
    [other_type] = secret_types(CertsCli(tmp_path / "wrong"))
    assert other_type != original_type


def test_client_secret_contains_only_that_clients_files(certs: CertsCli) -> None:
    certs.run_ok("kubernetes")
    result = certs.run("kubernetes", "--client=app", "--role=reader")
    assert parse_secrets(result) == {
        "dkv-client-app": select_files(certs, "trust", "app.cert", "app.key")
    }
    assert "name app, role reader" in result.stderr


@pytest.mark.ci
def test_ca_passphrase_is_needed_only_for_signing(
    certs: CertsCli,
) -> None:
    secrets = parse_secrets(certs.run("kubernetes", "--lock", stdin="correct\ncorrect\n"))
    assert parse_secrets(certs.run("kubernetes")) == secrets
    failure = certs.run("kubernetes", "--client=app", stdin="wrong\n")
    assert (failure.code, failure.stdout) == (Exit.USAGE, "")
    assert parse_secrets(certs.run("kubernetes", "--client=app", stdin="correct\n"))


@pytest.mark.ci
def test_encrypted_key_is_rejected_and_suggested_command_fixes_it(certs: CertsCli) -> None:
    certs.run_ok("init")
    certs.run("client", "admin", "--role=admin", "--lock", stdin="a\na\n")
    result = certs.run("kubernetes")
    assert (result.code, result.stdout) == (Exit.USAGE, "")
    assert "`dkvctl certs renew --new-key admin --dir " in result.stderr
    assert certs.run("renew", "--new-key", "admin", stdin="\n\n").code == Exit.OK
    assert parse_secrets(certs.run("kubernetes"))


def test_namespace_is_limited_to_63_characters(certs: CertsCli) -> None:
    assert parse_secrets(certs.run("kubernetes", "-n", "a" * 63))
    assert certs.run("kubernetes", "-n", "a" * 64).code == Exit.USAGE
