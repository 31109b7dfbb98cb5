"""`dkvctl certs` makes and renews the X.509 files of the etcd port."""

import stat
import subprocess
import sys
import time
from pathlib import Path

import pytest

pytest.importorskip("cryptography", reason="cryptography is not installed")

from cryptography import x509

from dkv.security.errors import CertificateError
from dkv.security.issuing import directory as open_folder
from dkv.security.issuing.authority import DAY_S
from dkv.security.issuing.revocation_file import RevocationRecord, append_revocations
from dkv.security.issuing.x509_files import X509Issuer
from dkv_cli.exit_codes import Exit
from tests.unit.cli.ctl.test_certs import CertificateDirectory
from tests.unit.cli.ctl.test_certs_kubernetes import secrets


@pytest.fixture
def directory(tmp_path: Path) -> CertificateDirectory:
    made = CertificateDirectory(tmp_path / "certs")
    made.make("cluster", "n1", "n2", "--etcd", "--host=Store.example", "--host=10.0.0.1")
    return made


def certificate(directory: CertificateDirectory, name: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(directory.content()[f"{name}.etcd.crt"])


def hosts(directory: CertificateDirectory, name: str) -> set[str]:
    names = certificate(directory, name).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    return {str(each.value) for each in names.value}


def changed(directory: CertificateDirectory, *words: str) -> set[str]:
    before = directory.content()
    directory.make(*words)
    return {name for name, content in directory.content().items() if before.get(name) != content}


def test_only_the_owner_reads_a_key_and_the_authority_has_no_second_one(
    directory: CertificateDirectory,
) -> None:
    modes = {p.name: stat.S_IMODE(p.stat().st_mode) for p in directory.path.glob("*etcd*.key")}
    assert modes == {f"{name}.etcd.key": 0o600 for name in ("n1", "n2", "admin")}


def test_a_node_keeps_its_hosts_until_others_are_given(directory: CertificateDirectory) -> None:
    local = {"n1", "localhost", "127.0.0.1", "::1"}
    assert hosts(directory, "n1") == {*local, "store.example", "10.0.0.1"}
    assert changed(directory, "cluster", "n1", "n2", "--etcd") == set()
    assert changed(directory, "etcd", "--node=n1", "--host=[::2]") == {"n1.etcd.crt", "n1.etcd.key"}
    directory.make("renew", "n1")
    assert hosts(directory, "n1") == {*local, "::2"}


def test_a_node_gets_no_pair_of_a_user(tmp_path: Path) -> None:
    made = CertificateDirectory(tmp_path / "certs")
    made.make("cluster", "n1")
    with open_folder.CertificateDirectory(
        made.path, int(time.time() * 1_000), lambda _path: None
    ) as opened:
        files = X509Issuer(opened)
        files.authority()
        with pytest.raises(CertificateError, match="--node n1"):
            files.user("n1")


def test_a_renewal_makes_a_new_key(directory: CertificateDirectory) -> None:
    directory.make("etcd", "web")
    assert changed(directory, "renew") == set()
    assert changed(directory, "renew", "web") == {"web.etcd.crt", "web.etcd.key"}


def test_what_ends_soon_is_renewed_and_the_authority_keeps_its_key(
    directory: CertificateDirectory,
) -> None:
    old = certificate(directory, "admin")
    later_ms = (int(time.time()) + 3_640 * DAY_S) * 1_000
    with open_folder.CertificateDirectory(directory.path, later_ms, lambda _path: None) as later:
        files = X509Issuer(later)
        assert "renewed" in files.authority()
    old.verify_directly_issued_by(
        x509.load_pem_x509_certificate(directory.content()["etcd-ca.crt"])
    )
    with open_folder.CertificateDirectory(
        directory.path, 1_000_000_000_000, lambda _path: None
    ) as long_ago:
        X509Issuer(long_ago).user("web")
    assert changed(directory, "renew") == {"web.etcd.crt", "web.etcd.key"}


@pytest.mark.parametrize("words", [("etcd", "admin"), ("renew",)])
def test_after_a_revocation_a_new_key_begins_later(
    directory: CertificateDirectory, words: tuple[str, ...]
) -> None:
    serial = time.time_ns() // 1_000_000 - 5_000
    append_revocations(directory.path, [RevocationRecord("admin", serial, None)])
    assert changed(directory, *words) == {"admin.etcd.crt", "admin.etcd.key"}
    assert certificate(directory, "admin").not_valid_before_utc.timestamp() * 1_000 > serial
    assert changed(directory, *words) == set()


def test_an_interrupted_renewal_is_completed(directory: CertificateDirectory) -> None:
    (directory.path / "admin.etcd.key").write_bytes(directory.content()["n1.etcd.key"])
    assert changed(directory, "etcd", "admin") == {"admin.etcd.crt", "admin.etcd.key"}


def test_a_locked_authority_locks_these_certificates_too(tmp_path: Path) -> None:
    directory = CertificateDirectory(tmp_path)
    directory.run("init", "--lock", typed="sesame\nsesame\n")
    assert directory.run("etcd", "web", typed="wrong\n").code != Exit.DONE
    assert directory.run("etcd", "web", typed="sesame\n").code == Exit.DONE


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("etcd", "give the name of a user"),
        ("etcd n1", "belongs to a node"),
        ("etcd --node admin", "belongs to a user"),
        ("etcd web --host a", "give --node"),
        ("etcd --node n1 --host a:2379", "without a port"),
        ("etcd ../web", "is not usable"),
        ("cluster n1 --host a", "give --etcd"),
        ("kubernetes --etcd", "needs --namespace"),
    ],
)
def test_a_mistake_changes_nothing(
    directory: CertificateDirectory, words: str, sentence: str
) -> None:
    before = directory.content()
    said = directory.run(*words.split())
    assert (said.code != Exit.DONE, sentence in said.err, directory.content()) == (
        True,
        True,
        before,
    )


@pytest.mark.parametrize("file", ["etcd-ca.crt", "admin.etcd.crt"])
def test_files_of_another_authority_are_kept(
    directory: CertificateDirectory, tmp_path: Path, file: str
) -> None:
    other = CertificateDirectory(tmp_path / "other")
    other.make("cluster", "n1", "--etcd")
    (directory.path / file).write_bytes(other.content()[file])
    before = directory.content()
    assert "another authority" in directory.run("etcd", "admin").err
    directory.make("renew")
    assert directory.content() == before


def test_the_secrets_are_laid_out_as_those_of_cert_manager(directory: CertificateDirectory) -> None:
    found = secrets(directory.run("kubernetes", "store", "-n", "prod", "--etcd"))
    found |= secrets(directory.run("kubernetes", "store", "--client=web", "--etcd"))
    files = directory.content()
    for secret, name in (("etcd", "store"), ("etcd-admin", "admin"), ("etcd-client-web", "web")):
        pair = {"tls.crt": files[f"{name}.etcd.crt"], "tls.key": files[f"{name}.etcd.key"]}
        assert found[f"store-{secret}"] == {"ca.crt": files["etcd-ca.crt"], **pair}
    assert {"store.prod.svc", "*.store-peers.prod.svc", "localhost"} < hosts(directory, "store")


@pytest.mark.slow
def test_without_the_library_only_these_files_are_refused(tmp_path: Path) -> None:
    program = (
        "import sys; sys.modules['cryptography'] = None; from dkv_cli.ctl.main import cli; cli()"
    )
    command = [sys.executable, "-c", program, "certs", "cluster", "n1", f"--dir={tmp_path}"]
    assert subprocess.run(command, capture_output=True, check=False).returncode == 0
    refused = subprocess.run([*command, "--etcd"], capture_output=True, text=True, check=False)
    assert "pip install '.[etcd]'" in refused.stderr
    assert "Traceback" not in refused.stderr
