"""Input from options, environment variables and .env files: control characters and precedence."""

from pathlib import Path

import pytest

from dkv._errors import ExitCode
from tests.support.processes.ports import free_ports
from tests.support.processes.shell import CommandResult, Shell

pytestmark = pytest.mark.ci


@pytest.fixture
def shell(tmp_path: Path) -> Shell:
    return Shell(tmp_path)


def _last_error_line(result: CommandResult) -> str:
    return result.stderr.decode().strip().splitlines()[-1]


def test_windows_line_endings_never_create_a_second_data_directory(shell: Shell) -> None:
    """A shell that sources such a file keeps the carriage returns, so dkv rejects the values.

    When dkv reads a .env file itself, it accepts Windows line endings.
    """
    peer, client = free_ports(2)
    data_dir = str(shell.directory / "n1")
    addresses = (f"--listen-peer-address=127.0.0.1:{peer}", f"--metrics-address=127.0.0.1:{peer}")
    result = shell.run("dkv", "--insecure", *addresses, env={"DKV_DATA_DIR": f"{data_dir}\r"})
    assert result.returncode == 2
    assert "is a carriage return" in _last_error_line(result)
    assert _last_error_line(result).endswith("(set by the environment variable DKV_DATA_DIR)")
    assert list(shell.directory.iterdir()) == []
    variables = f"\ufeffDKV_INSECURE=1\r\nDKV_LISTEN_CLIENT_ADDRESS=127.0.0.1:{client}\r\n"
    (shell.directory / ".env").write_text(
        f"{variables}DKV_NAME=n9\r\n", encoding="utf-8", newline=""
    )
    result = shell.run("dkv", "--env-file=.env", *addresses)
    assert result.returncode == ExitCode.MISCONFIGURED
    # The port conflict is checked last, so this error shows that the file was parsed.
    assert "conflicts with this node's client or peer address" in _last_error_line(result)


def test_error_messages_escape_terminal_control_sequences(shell: Shell) -> None:
    escape_sequence = "\x1b[2J\x1b]0;x\x07"
    for program, args in (
        ("dkvctl", (escape_sequence,)),
        ("dkvctl", ("context", "use", escape_sequence)),
        ("dkv", ("--initial-cluster", escape_sequence)),
        ("dkv", ("inspect", escape_sequence)),
        ("dkv", ("--insecure", f"--metrics-address={escape_sequence}")),
    ):
        result = shell.run(program, *args)
        assert result.returncode in (2, ExitCode.MISCONFIGURED)
        assert result.stderr.decode().replace("\n", "").isprintable()


def test_options_override_variables(shell: Shell) -> None:
    certificates = {f"DKV_{kind}_FILE": "none" for kind in ("PEER_CERT", "PEER_KEY", "CERT", "KEY")}
    port = free_ports(1)[0]
    conflicting_ports = (
        f"--listen-peer-address=127.0.0.1:{port}",
        f"--metrics-address=127.0.0.1:{port}",
    )
    result = shell.run("dkv", "--insecure", *conflicting_ports, env=certificates)
    # Reaching the port conflict shows that the certificate variables were ignored.
    assert "conflicts with this node's client or peer address" in _last_error_line(result)
    result = shell.run(
        "dkv", "--peer-cert-file=none", *conflicting_ports, env={"DKV_INSECURE": "1"}
    )
    assert result.returncode == ExitCode.CERTIFICATE
    assert "--peer-key-file" in _last_error_line(result)
    result = shell.run("dkv", "--insecure", "--peer-cert-file=none", *conflicting_ports)
    assert _last_error_line(result) == "dkv: --insecure cannot be used with --peer-cert-file"
    restore = ("restore", "none", "--name=n1", "--initial-cluster=n1=a:1", "--insecure")
    result = shell.run("dkv", *restore, env={"DKV_PEER_TRUSTED_CA_FILE": "other"})
    assert _last_error_line(result) == "dkv: none does not exist"


@pytest.mark.parametrize(
    ("content", "message"),
    [(b"\xff\xfeD\0K\0", "is not UTF-8 text"), (b"DKV_QUOTA=10GB", "(set in the file")],
)
def test_invalid_env_file_is_reported(shell: Shell, content: bytes, message: str) -> None:
    (shell.directory / ".env").write_bytes(content)
    assert message in _last_error_line(shell.run("dkv", "--insecure", "--env-file=.env"))
    # A file that merely lies in the working directory is not read.
    assert b"To get started" in shell.run("dkv").stdout


def test_unreadable_certificate_directory_is_reported(shell: Shell) -> None:
    (shell.directory / "private").mkdir(mode=0)
    result = shell.run("dkv", "--certs=private", "--listen-etcd=127.0.0.1:1")
    assert "private/" in _last_error_line(result)
    assert b"Traceback" not in result.stderr


def test_option_before_a_subcommand_is_rejected(shell: Shell) -> None:
    result = shell.run("dkv", "--data-dir=elsewhere", "restore", "backup")
    assert (
        result.returncode,
        "--data-dir has no effect before `restore`" in _last_error_line(result),
    ) == (2, True)


def test_subcommands_read_no_undocumented_variables(shell: Shell) -> None:
    result = shell.run("dkv", "inspect", ".", env={"DKV_INSPECT_OUTPUT_FORMAT": "invalid"})
    assert _last_error_line(result) == _last_error_line(shell.run("dkv", "inspect", "."))
