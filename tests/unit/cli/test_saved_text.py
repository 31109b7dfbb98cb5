"""Text as editors and shells save it: with a byte order mark, in UTF-16, or far too large."""

import re
import shlex
from io import BytesIO
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from dkv._errors import Misconfigured
from dkv._input.text_files import read_lines, read_text
from dkv._security.errors import CertificateError, CorruptFileError
from dkv._security.files import read_file
from dkv._security.trust_file import load_trust
from dkv.client._config.bundle import BundleText, load_bundle
from dkv.client._config.contexts import Context, config_directory, context_path, current_context
from dkv.testing import MemoryCluster
from dkv_cli import prompts
from dkv_cli.ctl.main import cli
from dkv_services.admin.contexts import delete_context, save_context
from tests.support.processes.cluster import make_certificates

BOM = b"\xef\xbb\xbf"


def run(*args: str, stdin: bytes = b"") -> str:
    return CliRunner().invoke(cli, args, input=stdin, catch_exceptions=False).output


def test_limits_are_exact() -> None:
    assert read_text(BytesIO(BOM + b"a"), "f", 4) == "a"
    assert [*read_lines(BytesIO(BOM + b"\nab\r\n"), "f", 4)] == ["", "ab"]
    with pytest.raises(Misconfigured, match="f is too large"):
        read_text(BytesIO(b"abcde"), "f", 4)
    with pytest.raises(Misconfigured, match="line 2 of f is too long"):
        [*read_lines(BytesIO(b"\nabcd\n"), "f", 4)]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "latin-1"])
def test_other_encodings_are_named_as_the_cause(tmp_path: Path, encoding: str) -> None:
    make_certificates(tmp_path, ())
    trust = tmp_path / "trust"
    data = f"# é\n{trust.read_text()}".encode(encoding)
    trust.write_bytes(data)
    with pytest.raises(CertificateError, match="is not UTF-8 text"):
        load_trust(trust)
    with pytest.raises(CertificateError, match="is not UTF-8 text"):
        load_bundle(BundleText(data))
    assert re.search("is not UTF-8 text.*as escapes", run("txn", stdin=data))
    assert "is not UTF-8 text" in run("check", "history", str(trust))


def test_key_with_an_undecodable_comment_does_not_count_as_corrupt(tmp_path: Path) -> None:
    """`dkvctl certs` replaces corrupt files."""
    make_certificates(tmp_path, ())
    key = tmp_path / "admin.key"
    key.write_bytes(b"# \xe9\n" + key.read_bytes())
    with pytest.raises(CertificateError) as raised:
        read_file(key)
    assert not isinstance(raised.value, CorruptFileError)


def test_context_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    context = Context("a", ("a:1",), insecure=True)
    save_context(context)
    (config_directory() / "current").write_bytes(BOM + b"a\r\n")
    assert current_context() == context
    context_path("a").write_bytes(context_path("a").read_text().encode("utf-16"))
    with pytest.raises(Misconfigured, match=r"a\.json is not UTF-8 text"):
        current_context()
    delete_context("a")
    assert current_context() is None


@pytest.mark.parametrize("newline", ["\r\n", "\r"])
def test_transaction_with_a_byte_order_mark(newline: str) -> None:
    with MemoryCluster() as cluster:
        text = BOM + "absent(k)\n\nput k é\n".replace("\n", newline).encode()
        run("--insecure", "--endpoint", cluster.endpoint, "txn", stdin=text)
        assert [item.value for item in cluster.client().list("k")] == ["é".encode()]


def test_oversized_transaction_is_refused() -> None:
    assert "the transaction is too large" in run("txn", stdin=b"\n" + b"get k\n" * 20_000)
    assert "too many arguments" in run("txn", stdin=b"\nput" + b" k" * 20)


@pytest.mark.parametrize(
    ("stdin", "output"),
    [
        (BOM + "é\r\né\r\n".encode(), "['é']"),
        (b"a\nb\n", "twice"),
        (b"", "no passphrase"),
    ],
)
def test_piped_secret(monkeypatch: pytest.MonkeyPatch, stdin: bytes, output: str) -> None:
    monkeypatch.setattr(prompts, "has_terminal", lambda: False)

    @click.command()
    def ask() -> None:
        click.echo([prompts.prompt_secret("New passphrase", repeat=True)])

    assert output in CliRunner().invoke(ask, input=stdin).output


@pytest.mark.parametrize("name", ["a\nb", "a\udcff"], ids=["newline", "undecodable"])
@pytest.mark.parametrize(
    "command",
    ["member remove", "leader transfer", "access role add", "txn --then", "status", "lock a"],
)
def test_odd_argument_is_escaped_in_the_error(command: str, name: str) -> None:
    last_line = run(*command.split(), name).splitlines()[-1]
    assert last_line.startswith("Error: ")
    assert "no cluster specified" not in last_line


@pytest.mark.posix("Windows has no file modes")
def test_advice_quotes_its_path(tmp_path: Path) -> None:
    key = tmp_path / "my app.key"
    key.touch()
    key.chmod(0o644)
    with pytest.raises(CertificateError) as raised:
        read_file(key, private=True)
    assert shlex.split(str(raised.value).split("`")[1]) == ["chmod", "600", str(key)]
