"""A secret passed to the wrong parameter never leaks into output, errors, logs or files."""

import base64
import inspect
import re
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click
import pytest
from click.testing import CliRunner

from dkv._ids import Address
from dkv._packing import pack
from dkv._text import redaction
from dkv._text.redaction import redact
from dkv.client import Client
from dkv.client._config.bundle import load_bundle
from dkv.client._config.credentials import CredentialFiles
from dkv.client._config.target import VARIABLES, find_target
from dkv_actors.core.messages.entries import Entry, EntryKind
from dkv_actors.runtime.logger import configure_logging, log_event
from dkv_actors.runtime.net.sockets import KeyPair
from dkv_actors.runtime.process.crash_dump import write_crash_dump
from dkv_cli.ctl.main import cli as dkvctl
from dkv_cli.exit_codes import Exit
from dkv_cli.node.main import dkv
from dkv_services.dashboard.server import DashboardOptions
from dkv_services.etcd.dispatcher import CallMetadata
from dkv_services.etcd.settings import PortSettings
from tests.support.project.cli_commands import walk_commands

PASSWORD = "swordfish"
# These commands would start a server, so each gets an invalid option that is validated last.
FAILING_OPTIONS = {
    "dkv": ["--name=n1", "--insecure", "--listen-etcd=:2379", "--etcd-cert=/nowhere"],
    "dkv local": ["--dir=/proc/nowhere", "--context=?"],
}


class Secret(NamedTuple):
    """The text that a user passes, and the part of it that must not be echoed."""

    text: str
    sensitive: str

    def is_in(self, text: str) -> bool:
        parts = re.findall(r"[a-z0-9+]{8}", self.sensitive.lower())
        return any(part in text.lower() for part in parts)


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("secrets") / "certs"
    for args in (
        "cluster n1 --etcd --host=a",
        f"client app --endpoint=a:1 --bundle={directory}/app",
    ):
        result = CliRunner().invoke(dkvctl, ["certs", *args.split(), f"--dir={directory}"])
        assert result.exit_code == 0, result.output
    return directory


def read_key_body(key_file: Path) -> str:
    return key_file.read_text().split("-----")[2].strip()


def mangle(text: str, body: str) -> list[Secret]:
    """Return a key file or bundle as shells, YAML and CI systems may pass it on."""
    raw = text.encode()
    start = text.index(body) // 9 * 9  # Multiples of 9 stay aligned through two rounds of base64.
    key = raw[start : start + len(body)]
    encode = base64.b64encode
    return [
        *(Secret(text.replace("\n", end), body) for end in ("\n", " ", "", "\\n", "\r\n")),
        Secret(body, body),
        Secret(text[: text.index(body) + len(body)], body),
        Secret(encode(raw).decode(), encode(key).decode()),
        Secret(base64.encodebytes(raw).decode(), encode(key).decode()),
        Secret(encode(encode(raw)).decode(), encode(encode(key)).decode()),
        Secret(raw.hex(), key.hex()),
    ]


@pytest.fixture(scope="module")
def secrets(certs: Path) -> list[Secret]:
    return [
        *mangle((certs / "app").read_text(), read_key_body(certs / "app.key")),
        Secret(f"https://root:{PASSWORD},x@host:2379", PASSWORD),
        Secret(f"root:{PASSWORD}@host:2379", PASSWORD),
    ]


def capture_output(
    program: click.Command, args: list[str], env: dict[str, str] | None = None
) -> str:
    result = CliRunner().invoke(program, args, env=env)
    if result.exception is None or isinstance(result.exception, SystemExit):
        return result.output
    return result.output + str(result.exception)


class Invocation(NamedTuple):
    label: str
    args: list[str]
    env: dict[str, str]


def generate_invocations(program: click.Command, name: str, text: str) -> Iterator[Invocation]:
    """Yield a command line with `text` for each option, argument and variable of each command."""
    for title, command in walk_commands(name, program):
        path = title.split()[1:]
        start = [*path, *FAILING_OPTIONS.get(title, [])]
        start += [
            f"{p.opts[0]}=1" for p in command.params if isinstance(p, click.Option) and p.required
        ]
        arguments = ["1" for p in command.params if isinstance(p, click.Argument)]
        if title == "dkvctl":
            arguments = ["context", "save", "saved"]
        for index in range(len(arguments) + 1):
            args = [*start, "--", *arguments[:index], text, *arguments[index + 1 :]]
            yield Invocation(f"{title}, argument {index}", args, {})
        for param in command.params:
            # Subcommands repeat the global options under names that start with "shared_".
            is_inherited = path and str(param.name).startswith("shared_")
            if not isinstance(param, click.Option) or is_inherited:
                continue
            option = max(param.opts, key=len)
            yield Invocation(f"{title} {option}", [*start, f"{option}={text}", *arguments], {})
            if param.envvar or name == "dkv":
                variable = str(param.envvar or "_".join([name, *path, str(param.name)]).upper())
                yield Invocation(f"{title}, {variable}", [*start, *arguments], {variable: text})


@pytest.mark.ci
@pytest.mark.parametrize(("program", "name"), [(dkv, "dkv"), (dkvctl, "dkvctl")])
def test_no_parameter_of_any_command_reveals_a_secret(
    program: click.Command, name: str, secrets: list[Secret]
) -> None:
    leaks = set()
    for secret in secrets:
        for label, args, env in generate_invocations(program, name, secret.text):
            if secret.is_in(capture_output(program, args, env)):
                leaks.add(f"{label}: {secret.text[:12]}")
    assert not leaks, "\n".join(sorted(leaks))
    assert not secrets[0].is_in(" ".join(map(str, Path().rglob("*"))))


@pytest.mark.parametrize(
    "line",
    [
        "access user add bob --password {}",
        "access user add bob --password={}",
        "access user add bob:{} --role reader",
        "certs client app --lock {}",
        "--endpoint root:{} get k",
        "--user root:{} get k",
        "snapshot verify s3://id:{}@bucket/backup",
    ],
)
def test_password_on_the_command_line_is_not_echoed(line: str) -> None:
    args = [
        "--insecure",
        "--endpoint=127.0.0.1:1",
        "--timeout=1ms",
        *line.format(PASSWORD).split(),
    ]
    output = capture_output(dkvctl, args)
    assert "Error" in output
    assert PASSWORD not in output


def test_context_never_saves_a_key(secrets: list[Secret]) -> None:
    for secret in secrets[:-2]:
        env = {"DKVCTL_BUNDLE": secret.text, "DKVCTL_ENDPOINT": "a:1"}
        assert "Error" in capture_output(dkvctl, ["context", "save", "ci"], env)
    assert not list(Path().rglob("*.json"))


def capture_traceback(**options: object) -> str:
    try:
        with Client(**options) as client:
            return repr(client)
    except Exception:
        return traceback.format_exc()


@pytest.mark.ci
def test_no_argument_or_variable_of_the_client_reveals_a_secret(
    certs: Path, secrets: list[Secret], monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {"cert": certs / "app.cert", "key": certs / "app.key", "cacert": certs / "trust"}
    for secret in secrets:
        for name in inspect.signature(Client).parameters:
            options = {
                "endpoints": "a:1",
                **({} if name == "bundle" else files),
                name: secret.text,
            }
            assert not secret.is_in(capture_traceback(**options)), name
        for variable in VARIABLES.values():
            with monkeypatch.context() as environment:
                environment.setenv("DKVCTL_ENDPOINT", "a:1")
                if variable != "DKVCTL_BUNDLE":
                    environment.setenv("DKVCTL_CERTS", str(certs))
                environment.setenv(variable, secret.text)
                assert not secret.is_in(capture_traceback()), variable


def test_no_repr_reveals_a_key(certs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DKVCTL_BUNDLE", (certs / "app").read_text())
    target = find_target()
    bundle = load_bundle(target.bundle)
    identity = bundle.identity(0)
    credentials = CredentialFiles(None, None, None, bundle=target.bundle).load(0)
    text = repr((target, bundle, identity, credentials))
    for key in (
        read_key_body(certs / "app.key"),
        repr(identity.pair.secret),
        repr(credentials.keys.secret),
    ):
        assert key not in text


@pytest.mark.parametrize(
    "holder",
    [
        KeyPair(b"public", PASSWORD.encode()),
        PortSettings("n1", "a:1", Address("a", 2), ("", PASSWORD, "")),
        DashboardOptions(Address("a", 1), PASSWORD, (), allow_writes=False),
        CallMetadata(None, PASSWORD, "a:1", None, needs_leader=False),
    ],
)
def test_no_repr_in_a_server_reveals_a_secret(holder: object) -> None:
    assert PASSWORD not in repr(holder)


def test_secret_that_is_not_utf8_is_a_usage_error() -> None:
    variable = "DKVCTL_DASHBOARD_SECRET"
    args = ["--insecure", "--endpoint=127.0.0.1:1", "--timeout=1ms", "dashboard"]
    result = CliRunner().invoke(dkvctl, args, env={variable: f"{PASSWORD * 2}\udcff"})
    assert f"{variable} is not valid UTF-8" in result.output
    assert result.exit_code == Exit.USAGE
    assert PASSWORD not in result.output


def test_redaction_is_not_quadratic() -> None:
    """Crash dumps redact client data. Rescanning from every BEGIN would take minutes here."""
    message = "SECRET KEY" + "-----BEGIN" * 200_000
    assert redact(message) == message


def test_every_kind_of_key_is_removed_from_log_lines(
    certs: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for key_file in certs.rglob("*.key"):
        for secret in mangle(key_file.read_text(), read_key_body(key_file)):
            configure_logging("n1", "info")
            log_event("error", "fatal", f"{secret.text!r} does not exist")
            line = capsys.readouterr().err
            assert not secret.is_in(line), key_file.name
            assert line.endswith(" does not exist\n")


def test_crash_dump_has_no_key_and_no_password_hash(secrets: list[Secret]) -> None:
    password_hash = Secret("$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$aGFzaGhhc2g", "aGFzaGhhc2g")
    for number, secret in enumerate([password_hash, *secrets]):
        batch = [Entry(1, 1, EntryKind.NOOP, 0, 0, pack(("put", secret.text)), b"harmless")]
        dump = write_crash_dump(
            Path(), "n1", f"log{number}", batch, ValueError(secret.text)
        ).read_text()
        assert not secret.is_in(dump)
        assert "harmless" in dump


@pytest.mark.parametrize(
    "message", ["/var/lib/SomeApplication/secret/key", "user:bob@example.com", "https://n1:2379/v3"]
)
def test_ordinary_messages_are_not_redacted(message: str) -> None:
    assert redact(message) == message


def test_every_marker_is_found_at_every_position() -> None:
    for marker in redaction._encoded_markers():
        for offset in range(2 * redaction._PIECE_CHARS):
            assert redaction.contains_secret_key("?" * offset + marker), (marker, offset)
