"""Text that people type or that a file of variables contains.

Invisible characters never select another place, and options win.
"""

from pathlib import Path

import pytest

from dkv.errors import ExitCode
from tests.support.processes.ports import free_ports
from tests.support.processes.shell import CommandResult, Shell


@pytest.fixture
def alone(tmp_path: Path) -> Shell:
    return Shell(tmp_path)


def _last(done: CommandResult) -> str:
    return done.stderr.decode().strip().splitlines()[-1]


def test_windows_line_ends_never_create_a_second_data_directory(alone: Shell) -> None:
    """A shell that reads an env file with such line ends passes on the carriage return.

    A file `.env` is read by dkv itself, which accepts them.
    """
    peer, client = free_ports(2)
    place = str(alone.directory / "n1")
    addresses = (f"--listen-peer-address=127.0.0.1:{peer}", f"--metrics-address=127.0.0.1:{peer}")
    done = alone.run("dkv", "--insecure", *addresses, env={"DKV_DATA_DIR": f"{place}\r"})
    assert done.returncode == 2
    assert "is a carriage return" in _last(done)
    assert _last(done).endswith("; it comes from the variable DKV_DATA_DIR")
    assert list(alone.directory.iterdir()) == []
    variables = f"\ufeffDKV_INSECURE=1\r\nDKV_LISTEN_CLIENT_ADDRESS=127.0.0.1:{client}\r\n"
    (alone.directory / ".env").write_text(
        f"{variables}DKV_NAME=n9\r\n", encoding="utf-8", newline=""
    )
    done = alone.run("dkv", *addresses)
    assert done.returncode == ExitCode.MISCONFIGURED
    assert "is also a listening address" in _last(
        done
    )  # everything up to this check was understood


def test_foreign_text_cannot_control_a_terminal(alone: Shell) -> None:
    hostile = "\x1b[2J\x1b]0;x\x07"
    for program, words in (
        ("dkvctl", (hostile,)),
        ("dkvctl", ("context", "use", hostile)),
        ("dkvctl", ("conformance", "client", "--", hostile)),
        ("dkv", ("--initial-cluster", hostile)),
        ("dkv", ("inspect", hostile)),
        ("dkv", ("--insecure", "--env-file", "/dev/null", f"--join={hostile}")),
    ):
        done = alone.run(program, *words)
        assert done.returncode in (2, ExitCode.MISCONFIGURED)
        assert done.stderr.decode().replace("\n", "").isprintable()


def test_options_win_over_variables(alone: Shell) -> None:
    certificates = {f"DKV_{kind}_FILE": "none" for kind in ("PEER_CERT", "PEER_KEY", "CERT", "KEY")}
    port = free_ports(1)[0]
    clash = (f"--listen-peer-address=127.0.0.1:{port}", f"--metrics-address=127.0.0.1:{port}")
    done = alone.run("dkv", "--insecure", *clash, env=certificates)
    assert "is also a listening address" in _last(done)  # not an error about certificates
    done = alone.run("dkv", "--peer-cert-file=none", *clash, env={"DKV_INSECURE": "1"})
    assert done.returncode == ExitCode.CERTIFICATE
    assert "--peer-key-file" in _last(done)
    done = alone.run("dkv", "--insecure", "--peer-cert-file=none", *clash)
    assert _last(done) == "dkv: --insecure excludes --peer-cert-file: give one or the other"
    restore = ("restore", "none", "--name=n1", "--initial-cluster=n1=a:1", "--insecure")
    done = alone.run("dkv", *restore, env={"DKV_PEER_TRUSTED_CA_FILE": "other"})
    assert _last(done) == "dkv: none does not exist"


@pytest.mark.parametrize(
    ("content", "words"),
    [(b"\xff\xfeD\0K\0", "is not UTF-8 text"), (b"DKV_QUOTA=10GB", "; it comes from the file of")],
)
def test_an_unusable_file_of_variables_is_named(alone: Shell, content: bytes, words: str) -> None:
    (alone.directory / ".env").write_bytes(content)
    assert words in _last(alone.run("dkv", "--insecure"))
    (alone.directory / ".env").unlink()
    (alone.directory / ".env").mkdir()  # some people keep a Python environment there
    assert b"Three ways to begin" in alone.run("dkv").stdout


def test_an_option_before_a_subcommand_is_refused(alone: Shell) -> None:
    done = alone.run("dkv", "--data-dir=elsewhere", "restore", "backup")
    assert (done.returncode, "--data-dir stands before `restore`" in _last(done)) == (2, True)
