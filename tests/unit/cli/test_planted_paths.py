"""Commands that prepare their output themselves also refuse what another user has planted."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv._errors import FatalError, Misconfigured
from dkv._host.clock import now_ms
from dkv._security.errors import CertificateError
from dkv.client._config.contexts import Context
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_cli.exit_codes import Exit
from dkv_cli.node.local import local
from dkv_cli.node.recover import recover
from dkv_services.admin.certificate_check import verify_file
from dkv_services.admin.contexts import save_context
from dkv_services.backup.directory_store import DirectoryStore
from dkv_services.backup.object_store import StorageDeniedError
from dkv_services.certs.directory import CertificateDirectory
from dkv_services.certs.revocation_file import read_revocations
from dkv_services.local import cluster
from tests.support.certificates.certs_cli import CertsCli
from tests.support.host.strangers import REFUSAL, STRANGER, give_away, shared_directory


@pytest.fixture(autouse=True)
def _host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Enter a directory in which the stranger's `tmp/link` leads to `home`."""
    monkeypatch.chdir(tmp_path)
    Path("home").mkdir()
    with shared_directory(Path("tmp")):
        Path("tmp/link").symlink_to("../home")
        give_away("tmp/link")
        yield
    assert not os.listdir("home")


@pytest.mark.parametrize("bundle", ["tmp/pipe", "tmp/dangling", "tmp/file", "tmp/link/new"])
def test_bundle_is_refused_before_a_certificate_is_issued(bundle: str) -> None:
    certs = CertsCli(Path("certs"))
    certs.run_ok("cluster", "n1")
    files = certs.read_files()
    os.mkfifo("tmp/pipe")
    os.symlink("../home/new", "tmp/dangling")
    Path("tmp/file").touch()
    give_away("tmp/pipe", "tmp/dangling", "tmp/file")
    with open(os.open("tmp/pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        result = certs.run("client", "anna", "--role=admin", f"--bundle={bundle}")
        assert not reader.read()
    assert result.code == Exit.USAGE
    assert REFUSAL in result.stderr
    assert certs.read_files() == files


@pytest.mark.parametrize("subcommand", ["init", "renew"])
def test_ca_directory(subcommand: str) -> None:
    assert REFUSAL in CertsCli(Path("tmp/link")).run(subcommand).stderr


def test_strangers_ca_is_not_adopted(monkeypatch: pytest.MonkeyPatch) -> None:
    certs = CertsCli(Path("tmp"))
    certs.run_ok("init")
    give_away("tmp/authority.key", "tmp/trust")
    names = sorted(os.listdir("tmp"))
    for command in ("init", "cluster n1", "client web", "renew", "rotate start", "kubernetes"):
        result = certs.run(*command.split())
        assert result.code == Exit.USAGE
        assert f"authority.key {REFUSAL}" in result.stderr
        assert sorted(os.listdir("tmp")) == names
    monkeypatch.setenv("SUDO_UID", str(STRANGER))
    certs.run_ok("cluster", "n1")


@pytest.mark.parametrize(
    ("command", "file"),
    [
        ("cluster n1 n2", "n2.key"),
        ("cluster n1", "admin.key"),
        ("cluster n1", "revoked"),
        ("cluster n1 --etcd", "etcd-ca.crt"),
        ("cluster n1 --etcd", "n1.etcd.key"),
        ("node n1 n2", "n2.key"),
        ("client anna", "anna.key"),
        ("etcd anna", "anna.etcd.key"),
        ("kubernetes", "dkv-2.key"),
        ("rotate start", "authority.key.next"),
        ("rotate start", "n0.key.next"),
    ],
)
def test_strangers_key_is_refused_before_anything_is_written(command: str, file: str) -> None:
    certs = CertsCli(Path("tmp"))
    certs.run_ok("init")
    certs.run_ok("node", "n0")
    shutil.copy("tmp/n0.key", f"tmp/{file}")
    give_away(f"tmp/{file}")
    names = sorted(os.listdir("tmp"))
    assert f"{file} {REFUSAL}" in certs.run(*command.split()).stderr
    assert sorted(os.listdir("tmp")) == names


def test_key_that_is_planted_while_the_ca_is_open_is_refused() -> None:
    with CertificateDirectory(Path("tmp"), now_ms(), lambda _path: None) as ca:
        ca.ensure_authority()
        ca.certify("n1", "node")
        shutil.copy("tmp/n1.key", "tmp/n2.key")
        give_away("tmp/n2.key")
        with pytest.raises(CertificateError, match=REFUSAL):
            ca.certify("n2", "node")


def test_revocations_that_a_stranger_has_planted_are_not_read() -> None:
    Path("tmp/revoked").write_text("web 999999999999999 -\n")
    give_away("tmp/revoked")
    with pytest.raises(CertificateError, match=REFUSAL):
        read_revocations(Path("tmp"))


def test_key_is_not_half_replaced_if_a_stranger_has_taken_its_old_name() -> None:
    certs = CertsCli(Path("tmp"))
    certs.run_ok("cluster", "n1")
    with CertificateDirectory(Path("tmp"), now_ms(), lambda _path: None) as ca:
        planted = ca.key_path(f"n1-{ca.require_newest('n1').serial}")
    give_away(shutil.copy("tmp/n1.key", planted))
    names = sorted(os.listdir("tmp"))
    assert f"{planted.name} {REFUSAL}" in certs.run("renew", "--new-key", "n1").stderr
    assert sorted(os.listdir("tmp")) == names


def test_strangers_certificate_can_be_verified() -> None:
    CertsCli(Path("tmp")).run_ok("cluster", "n1")
    Path("tmp/revoked").write_text("web 1 -\n")
    give_away("tmp/n1.cert", "tmp/trust", "tmp/revoked")
    assert verify_file(Path("tmp/n1.cert"), None, now_ms() // 1_000).certificate.name == "n1"


def test_ca_ignores_a_strangers_other_files() -> None:
    CertsCli(Path("other")).run_ok("cluster", "theirs", "--etcd")
    for name in ("theirs.key", "theirs.cert", "theirs.etcd.crt"):
        give_away(shutil.copy(f"other/{name}", "tmp"))
    give_away(shutil.copy("other/admin.key", "tmp/lone.key"))
    os.symlink("loop.cert", "tmp/loop.cert")
    give_away("tmp/loop.cert")
    certs = CertsCli(Path("tmp"))
    certs.run_ok("cluster", "n1", "--etcd")
    certs.run_ok("renew")
    certs.run_ok("rotate", "start")
    for step in ("clients", "nodes", "finish"):
        certs.run_ok("rotate", step, "--force")
    assert Path("tmp/lone.key").exists()


def test_contexts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", os.path.abspath("tmp/link"))
    with pytest.raises(Misconfigured, match=REFUSAL):
        save_context(Context("saved", ("a:1",), insecure=True))


def test_backup_directory() -> None:
    store = DirectoryStore(Path("tmp/link"))
    with pytest.raises(StorageDeniedError, match=REFUSAL), store.open_write("timeline/a"):
        pytest.fail("opening must fail")
    with pytest.raises(StorageDeniedError, match=REFUSAL):
        store.delete(["a"])
    with pytest.raises(StorageDeniedError, match=REFUSAL):
        DirectoryStore(Path("tmp/link/new")).begin_writing(create=True)


@pytest.mark.parametrize("path", ["tmp/link", "tmp/n1", "tmp"])
def test_new_data_directory(path: str) -> None:
    Path("tmp/n1").mkdir()
    Path("tmp/watermark").symlink_to("../home/new")
    give_away("tmp/n1", "tmp/watermark")
    with pytest.raises(FatalError, match=REFUSAL):
        DataDirectory(Path(path))


@pytest.mark.parametrize("path", ["tmp/n1", "tmp"])
def test_node_starts_on_its_data_whoever_owns_it(path: str) -> None:
    with closing(DataDirectory(Path(path))) as directory:
        directory.log_store().close()
    give_away(*Path("tmp").rglob("*"))
    DataDirectory(Path(path)).close()


@pytest.mark.parametrize("path", ["tmp/link", "tmp"])
def test_local_cluster(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("tmp/logs").mkdir()
    Path("tmp/logs/n1.log").symlink_to("../../home/new")
    give_away("tmp/logs", "tmp/logs/n1.log")
    monkeypatch.setattr(cluster, "_check_ports", lambda *_: pytest.fail("it must not start"))
    assert REFUSAL in str(CliRunner().invoke(local, ["--dir", path]).exception)


def test_recover_refuses_before_it_reads_the_survivors() -> None:
    result = CliRunner().invoke(recover, ["missing", "--save=tmp/link/a"])
    assert REFUSAL in str(result.exception)
