"""`dkvctl certs kubernetes`: standard output has the Secrets, and nothing else."""

import re
from base64 import b64decode
from pathlib import Path

import pytest

from dkv_cli.exit_codes import Exit
from tests.unit.cli.ctl.test_certs import CertificateDirectory, Said

SECRET = re.compile(
    r'---\napiVersion: v1\nkind: Secret\nmetadata:\n  name: "(.+)"\n(?:  .+\n)+type: \S+\n'
    r"data:\n((?:  \S+: \S+\n)+)"
)


@pytest.fixture
def directory(tmp_path: Path) -> CertificateDirectory:
    return CertificateDirectory(tmp_path / "certs")


def secrets(said: Said) -> dict[str, dict[str, bytes]]:
    """The files of each Secret."""
    assert (said.code, SECRET.sub("", said.out)) == (Exit.DONE, ""), said.err
    return {
        name: {file: b64decode(text) for file, text in re.findall(r"  (\S+): (\S+)", data)}
        for name, data in SECRET.findall(said.out)
    }


def files(directory: CertificateDirectory, *names: str) -> dict[str, bytes]:
    return {name: directory.content()[name] for name in names}


def test_three_secrets_have_all_files_but_the_key_of_the_authority(
    directory: CertificateDirectory,
) -> None:
    said = directory.run("kubernetes")
    certs, keys = ([f"dkv-{n}.{kind}" for n in range(9)] for kind in ("cert", "key"))
    assert secrets(said) == {
        "dkv-certs": files(directory, "trust", "server.cert", "server.key", *certs),
        "dkv-keys": files(directory, *keys),
        "dkv-admin": files(directory, "trust", "admin.cert", "admin.key"),
    }
    assert "namespace" not in said.out
    assert "authority.key  secret" in said.err


def test_it_prints_the_same_again_until_a_certificate_is_renewed(
    directory: CertificateDirectory,
) -> None:
    words = ("kubernetes", "store", "--namespace=123")
    before = directory.run(*words)
    assert before.out.count('  namespace: "123"\n') == 3
    assert directory.run(*words).out == before.out
    directory.make("renew", "store-1")
    expected = secrets(before)
    renewed = files(directory, "store-1.cert")
    assert expected["store-certs"]["store-1.cert"] != renewed["store-1.cert"]
    expected["store-certs"] |= renewed
    assert secrets(directory.run(*words)) == expected


def test_the_type_of_a_secret_changes_only_with_the_authority(
    directory: CertificateDirectory, tmp_path: Path
) -> None:
    """Kubernetes refuses to change a type."""

    def types(where: CertificateDirectory, *words: str) -> set[str]:
        return set(re.findall(r"^type: (.+)", where.run("kubernetes", *words).out, re.MULTILINE))

    [ours] = types(directory)
    directory.make("renew", "--new-key", "server")
    assert types(directory) == types(directory, "--client=app") == {ours}
    [theirs] = types(CertificateDirectory(tmp_path / "wrong"))
    assert theirs != ours


def test_an_application_gets_its_own_pair_and_no_other(directory: CertificateDirectory) -> None:
    directory.make("kubernetes")
    said = directory.run("kubernetes", "--client=app", "--role=reader")
    assert secrets(said) == {"dkv-client-app": files(directory, "trust", "app.cert", "app.key")}
    assert "reader app" in said.err


def test_the_passphrase_of_a_locked_authority_is_asked_only_to_sign(
    directory: CertificateDirectory,
) -> None:
    made = secrets(directory.run("kubernetes", "--lock", typed="correct\ncorrect\n"))
    assert secrets(directory.run("kubernetes")) == made
    wrong = directory.run("kubernetes", "--client=app", typed="wrong\n")
    assert (wrong.code, wrong.out) == (Exit.USAGE, "")
    assert secrets(directory.run("kubernetes", "--client=app", typed="correct\n"))


def test_a_locked_key_is_refused_and_the_advice_works(directory: CertificateDirectory) -> None:
    directory.make("init")
    directory.run("client", "admin", "--role=admin", "--lock", typed="a\na\n")
    said = directory.run("kubernetes")
    assert (said.code, said.out) == (Exit.USAGE, "")
    assert "`dkvctl certs renew --new-key admin`" in said.err
    assert directory.run("renew", "--new-key", "admin", typed="a\n").code == Exit.DONE
    assert secrets(directory.run("kubernetes"))


def test_a_name_has_at_most_63_letters(directory: CertificateDirectory) -> None:
    assert secrets(directory.run("kubernetes", "-n", "a" * 63))
    assert directory.run("kubernetes", "-n", "a" * 64).code == Exit.USAGE
