"""`dkvctl certs`: from an empty folder to certificates that nodes and clients accept."""

import stat
import time
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from dkv.security.certificate import Certificate
from dkv.security.files import read_file
from dkv.security.identity import load_identity
from dkv.security.trust_file import load_trust
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit


class Said(NamedTuple):
    code: int
    out: str
    err: str


class CertificateDirectory:
    """A folder of certificates on which `dkvctl certs` is run."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def run(self, verb: str, *words: str, typed: str = "") -> Said:
        place = [] if verb in ("show", "verify") else [f"--dir={self.path}"]
        result = CliRunner().invoke(cli, ["certs", verb, *words, *place], input=typed)
        assert result.exception is None or isinstance(result.exception, SystemExit)
        return Said(result.exit_code, result.stdout, result.stderr)

    def make(self, verb: str, *words: str) -> None:
        said = self.run(verb, *words)
        assert said.code == Exit.DONE, said.err

    def file(self, name: str) -> str:
        return str(self.path / name)

    def content(self) -> dict[str, bytes]:
        return {p.name: p.read_bytes() for p in self.path.iterdir()}

    def servers(self) -> tuple[Certificate, ...]:
        return load_trust(self.path / "trust").servers(int(time.time()))


@pytest.fixture
def directory(tmp_path: Path) -> CertificateDirectory:
    made = CertificateDirectory(tmp_path / "certs")
    made.make("init")
    return made


def test_new_certificates_are_loaded_by_a_node_and_by_a_client(
    directory: CertificateDirectory,
) -> None:
    directory.make("server")
    directory.make("node", "n1", "n2")
    directory.make("client", "anna", "--role=admin")
    now_s = int(time.time())
    path = directory.path
    for name, role in (("n1", "node"), ("n2", "node"), ("server", "server"), ("anna", "admin")):
        files = (path / f"{name}.cert", path / f"{name}.key", path / "trust")
        identity = load_identity(*files, now_s, roles=(role,))
        assert identity.certificate.name == name
        assert len(identity.trust.servers(now_s)) == 1


def test_secrets_are_readable_by_their_owner_alone_and_the_rest_by_all(
    directory: CertificateDirectory,
) -> None:
    directory.make("node", "n1")
    modes = {p.name: stat.S_IMODE(p.stat().st_mode) for p in directory.path.iterdir()}
    assert modes == {"authority.key": 0o600, "n1.key": 0o600, "n1.cert": 0o644, "trust": 0o644}


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (("init",), Exit.DONE, "unchanged"),
        (("node", "n1"), Exit.DONE, "unchanged"),
        (("client", "n1"), Exit.USAGE, "exists already, and belongs to the node n1"),
    ],
)
def test_a_repeated_command_changes_nothing(
    directory: CertificateDirectory, words: tuple[str, ...], code: Exit, said: str
) -> None:
    directory.make("node", "n1")
    before = directory.content()
    again = directory.run(*words)
    assert (again.code, said in again.out + again.err) == (code, True)
    assert directory.content() == before


def test_an_authority_whose_key_is_kept_elsewhere_is_not_made_anew(
    directory: CertificateDirectory,
) -> None:
    (directory.path / "authority.key").rename(directory.path.parent / "safe")
    before = directory.content()
    directory.make("init")
    assert directory.content() == before


def test_one_command_makes_everything_for_a_cluster(tmp_path: Path) -> None:
    directory = CertificateDirectory(tmp_path / "certs")
    directory.make("cluster", "n1", "n2")
    names = {"authority", "server", "n1", "n2", "admin"}
    assert {p.stem for p in directory.path.glob("*.key")} == names
    assert {p.stem for p in directory.path.glob("*.cert")} == names - {"authority"}
    assert len(directory.servers()) == 1


def test_a_new_server_key_is_added_to_the_trust_file_next_to_the_old_one(
    directory: CertificateDirectory,
) -> None:
    directory.make("server")
    (first,) = directory.servers()
    directory.make("renew", "--new-key", "server")
    second, old = directory.servers()
    assert old == first
    assert second.serial > first.serial
    kept = load_trust(directory.path / "trust").verify_certificate(
        read_file(directory.path / f"server-{first.serial}.cert"), "", int(time.time()), ("server",)
    )
    assert kept == first
    directory.make("renew", "--new-key", "server")
    assert [c.serial for c in directory.servers()][1:] == [second.serial], "two are kept"


def test_renew_covers_certificates_that_end_soon_and_those_that_are_named(
    directory: CertificateDirectory,
) -> None:
    directory.make("node", "n1", "n2")
    before = directory.content()
    directory.make("renew")
    assert directory.content() == before
    directory.make("renew", "n2")
    changed = {name for name, data in directory.content().items() if data != before[name]}
    assert changed == {"n2.cert"}
    assert directory.run("renew", "n3").code == Exit.USAGE
    assert directory.run("renew", "--new-key").code == Exit.USAGE


def test_certificates_need_an_authority_first(tmp_path: Path) -> None:
    said = CertificateDirectory(tmp_path / "none").run("node", "n1")
    assert said.code == Exit.USAGE
    assert "certs init" in said.err


def test_a_trust_file_of_another_authority_is_noticed(
    directory: CertificateDirectory, tmp_path: Path
) -> None:
    other = CertificateDirectory(tmp_path / "other")
    other.make("init")
    (directory.path / "trust").write_bytes((other.path / "trust").read_bytes())
    said = directory.run("node", "n1")
    assert said.code == Exit.USAGE
    assert "another authority" in said.err
    assert not (directory.path / "n1.cert").exists()


@pytest.mark.parametrize("name", ["../n1", "a/b", "", "n 1", "n1\x1b[2J"])
def test_an_invalid_name_leaves_no_file(directory: CertificateDirectory, name: str) -> None:
    before = sorted(directory.path.parent.rglob("*"))
    assert directory.run("node", name).code == Exit.USAGE
    assert sorted(directory.path.parent.rglob("*")) == before


def test_a_locked_authority_asks_for_its_passphrase(tmp_path: Path) -> None:
    directory = CertificateDirectory(tmp_path / "certs")
    assert directory.run("init", "--lock", typed="correct\ncorrect\n").code == Exit.DONE
    said = directory.run("node", "n1", typed="wrong\n")
    assert said.code == Exit.USAGE
    assert "passphrase does not open it" in said.err
    assert directory.run("node", "n1", typed="correct\n").code == Exit.DONE


def test_a_locked_key_of_a_client_is_said_to_be_locked(directory: CertificateDirectory) -> None:
    assert directory.run("client", "anna", "--lock", typed="a\na\n").code == Exit.DONE
    said = directory.run("verify", directory.file("anna.cert"))
    assert "its key is locked" in said.out


def test_show_says_what_is_in_certificates_and_trust_files(directory: CertificateDirectory) -> None:
    directory.make("server")
    directory.make("client", "anna", "--role=reader", "--days=9")
    said = directory.run("show", directory.file("anna.cert"), directory.file("trust"))
    assert said.code == Exit.DONE
    assert "reader anna" in said.out
    assert "trust file" in said.out
    assert "server server" in said.out


def test_verify_says_that_a_certificate_is_good_and_its_key_fits(
    directory: CertificateDirectory,
) -> None:
    directory.make("node", "n1")
    said = directory.run("verify", directory.file("n1.cert"))
    assert (said.code, said.err) == (Exit.DONE, "")
    assert "good, node n1" in said.out
    assert "its key fits" in said.out


def test_verify_ignores_a_folder_that_is_named_revoked(directory: CertificateDirectory) -> None:
    directory.make("node", "n1")
    (directory.path / "revoked").mkdir()
    directory.make("verify", directory.file("n1.cert"))


def test_verify_warns_of_an_end_within_thirty_days(directory: CertificateDirectory) -> None:
    directory.make("node", "n1", "--days=29")
    said = directory.run("verify", directory.file("n1.cert"))
    assert said.code == Exit.DONE
    assert "warning" in said.err
    assert "in 29 days" in said.err or "in 28 days" in said.err


def test_verify_refuses_a_foreign_key_and_a_foreign_authority(
    directory: CertificateDirectory, tmp_path: Path
) -> None:
    directory.make("node", "n1", "n2")
    (directory.path / "n1.key").write_bytes((directory.path / "n2.key").read_bytes())
    said = directory.run("verify", directory.file("n1.cert"))
    assert said.code == Exit.USAGE
    assert "different pairs" in said.err
    other = CertificateDirectory(tmp_path / "other")
    other.make("init")
    said = directory.run("verify", directory.file("n2.cert"), f"--cacert={other.file('trust')}")
    assert said.code == Exit.USAGE
    assert "not signed by this cluster's authority" in said.err


def test_a_damaged_file_is_one_sentence(directory: CertificateDirectory) -> None:
    (directory.path / "bad.cert").write_bytes(b"\xff\xfe")
    for verb in ("show", "verify"):
        said = directory.run(verb, directory.file("bad.cert"))
        assert said.code == Exit.USAGE
        assert len(said.err.strip().splitlines()) == 1
