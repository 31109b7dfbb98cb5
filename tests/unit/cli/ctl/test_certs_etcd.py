"""Tests for the X.509 certificates that `dkvctl certs` issues for the etcd port.

`--lock` encrypts a key with a passphrase.
"""

import stat
import subprocess
import sys
import time
from pathlib import Path

import pytest

pytest.importorskip("cryptography.x509")


pytest.importorskip("cryptography", reason="cryptography is not installed")

from cryptography import x509

from dkv._host.files import HAS_FILE_MODES
from dkv._security.errors import CertificateError
from dkv_cli.exit_codes import Exit
from dkv_services.certs.authority import DAY_S
from dkv_services.certs.directory import CertificateDirectory
from dkv_services.certs.revocation_file import RevocationRecord, append_revocations
from dkv_services.certs.x509_files import X509Issuer
from tests.support.certificates.certs_cli import CertsCli, parse_secrets


@pytest.fixture
def certs(tmp_path: Path) -> CertsCli:
    certs = CertsCli(tmp_path / "certs")
    certs.run_ok("cluster", "n1", "n2", "--etcd", "--host=Store.example", "--host=10.0.0.1")
    return certs


def load_certificate(certs: CertsCli, name: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(certs.read_files()[f"{name}.etcd.crt"])


def subject_alt_names(certs: CertsCli, name: str) -> set[str]:
    names = load_certificate(certs, name).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    return {str(host.value) for host in names.value}


def files_changed_by(certs: CertsCli, *args: str) -> set[str]:
    before = certs.read_files()
    certs.run_ok(*args)
    return {name for name, content in certs.read_files().items() if before.get(name) != content}


def test_keys_are_private_and_ca_has_no_separate_key_file(
    certs: CertsCli,
) -> None:
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in certs.path.glob("*etcd*.key")}
    if HAS_FILE_MODES:
        assert modes == {f"{name}.etcd.key": 0o600 for name in ("n1", "n2", "admin")}


def test_output_explains_how_to_create_the_user(certs: CertsCli) -> None:
    assert "`dkvctl access role assign admin admin`" in certs.run("cluster", "n1", "--etcd").stderr
    assert "`dkvctl access grant web --write PREFIX`" in certs.run("etcd", "web").stderr


def test_node_keeps_its_hosts_until_new_ones_are_given(certs: CertsCli) -> None:
    local = {"n1", "localhost", "127.0.0.1", "::1"}
    assert subject_alt_names(certs, "n1") == {*local, "store.example", "10.0.0.1"}
    assert files_changed_by(certs, "cluster", "n1", "n2", "--etcd") == set()
    assert files_changed_by(certs, "etcd", "--node=n1", "--host=[::2]") == {
        "n1.etcd.crt",
        "n1.etcd.key",
    }
    certs.run_ok("renew", "n1")
    assert subject_alt_names(certs, "n1") == {*local, "::2"}


def test_node_name_cannot_get_user_certificate(tmp_path: Path) -> None:
    certs = CertsCli(tmp_path / "certs")
    certs.run_ok("cluster", "n1")
    with CertificateDirectory(
        certs.path, int(time.time() * 1_000), lambda _path: None
    ) as directory:
        issuer = X509Issuer(directory)
        issuer.ensure_authority()
        with pytest.raises(CertificateError, match="--node n1"):
            issuer.ensure_user("n1")


def test_renewal_generates_new_key(certs: CertsCli) -> None:
    certs.run_ok("etcd", "web")
    assert files_changed_by(certs, "renew") == set()
    assert files_changed_by(certs, "renew", "web") == {"web.etcd.crt", "web.etcd.key"}


def test_expiring_certificates_are_renewed_and_ca_keeps_its_key(
    certs: CertsCli,
) -> None:
    old = load_certificate(certs, "admin")
    later_ms = (int(time.time()) + 3_640 * DAY_S) * 1_000
    with CertificateDirectory(certs.path, later_ms, lambda _path: None) as directory:
        issuer = X509Issuer(directory)
        assert "renewed" in issuer.ensure_authority()
    old.verify_directly_issued_by(x509.load_pem_x509_certificate(certs.read_files()["etcd-ca.crt"]))
    with CertificateDirectory(certs.path, 1_000_000_000_000, lambda _path: None) as directory:
        X509Issuer(directory).ensure_user("web")
    assert files_changed_by(certs, "renew") == {"web.etcd.crt", "web.etcd.key"}


def test_reissued_certificate_starts_after_revocation(certs: CertsCli) -> None:
    serial = time.time_ns() // 1_000_000 - 5_000
    append_revocations(certs.path, [RevocationRecord("admin", serial, None)])
    assert files_changed_by(certs, "renew") == set()
    assert files_changed_by(certs, "etcd", "admin") == {"admin.etcd.crt", "admin.etcd.key"}
    assert load_certificate(certs, "admin").not_valid_before_utc.timestamp() * 1_000 > serial
    assert files_changed_by(certs, "etcd", "admin") == set()


def test_interrupted_renewal_is_completed(certs: CertsCli) -> None:
    (certs.path / "admin.etcd.key").write_bytes(certs.read_files()["n1.etcd.key"])
    assert files_changed_by(certs, "etcd", "admin") == {"admin.etcd.crt", "admin.etcd.key"}


@pytest.mark.ci
def test_issuing_requires_ca_passphrase(tmp_path: Path) -> None:
    certs = CertsCli(tmp_path)
    certs.run("init", "--lock", stdin="sesame\nsesame\n")
    assert certs.run("etcd", "web", stdin="wrong\n").code != Exit.OK
    assert certs.run("etcd", "web", stdin="sesame\n").code == Exit.OK


@pytest.mark.ci
@pytest.mark.parametrize(
    ("args", "message"),
    [
        ("etcd", "specify a user name"),
        ("etcd n1", "is a node, not a user"),
        ("etcd --node admin", "belongs to a user"),
        ("etcd web --host a", "requires --node"),
        ("etcd --node n1 --host a:2379", "without a port"),
        ("etcd ../web", "is invalid"),
        ("cluster n1 --host a", "requires --etcd"),
        ("kubernetes --etcd", "requires --namespace"),
    ],
)
def test_invalid_arguments_change_nothing(certs: CertsCli, args: str, message: str) -> None:
    before = certs.read_files()
    result = certs.run(*args.split())
    assert result.code != Exit.OK
    assert message in result.stderr
    assert certs.read_files() == before


@pytest.mark.parametrize("file", ["etcd-ca.crt", "admin.etcd.crt"])
def test_files_of_another_ca_are_not_overwritten(
    certs: CertsCli, tmp_path: Path, file: str
) -> None:
    other = CertsCli(tmp_path / "other")
    other.run_ok("cluster", "n1", "--etcd")
    (certs.path / file).write_bytes(other.read_files()[file])
    before = certs.read_files()
    assert "another CA" in certs.run("etcd", "admin").stderr
    certs.run_ok("renew")
    assert certs.read_files() == before


def test_secrets_use_cert_manager_layout(certs: CertsCli) -> None:
    secrets = parse_secrets(certs.run("kubernetes", "store", "-n", "prod", "--etcd"))
    secrets |= parse_secrets(certs.run("kubernetes", "store", "--client=web", "--etcd"))
    files = certs.read_files()
    for secret, name in (("etcd", "store"), ("etcd-admin", "admin"), ("etcd-client-web", "web")):
        pair = {"tls.crt": files[f"{name}.etcd.crt"], "tls.key": files[f"{name}.etcd.key"]}
        assert secrets[f"store-{secret}"] == {"ca.crt": files["etcd-ca.crt"], **pair}
    assert {"store.prod.svc", "*.store-peers.prod.svc", "localhost"} < subject_alt_names(
        certs, "store"
    )


@pytest.mark.ci
def test_only_x509_requires_cryptography_package(tmp_path: Path) -> None:
    program = (
        "import sys; sys.modules['cryptography'] = None; from dkv_cli.ctl.main import cli; cli()"
    )
    command = [sys.executable, "-c", program, "certs", "cluster", "n1", f"--dir={tmp_path}"]
    assert subprocess.run(command, capture_output=True, check=False).returncode == 0
    result = subprocess.run([*command, "--etcd"], capture_output=True, text=True, check=False)
    assert "pip install '.[etcd]'" in result.stderr
    assert "Traceback" not in result.stderr
