"""Commands write their output files atomically, and detect truncated input files.

The cluster may be down during an export, a backup may be interrupted, two backups may overlap, or
the disk may be full. In each case the previous file must survive, and no partial file may remain.
"""

import json
import os
import resource
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from dkv.errors import ExitCode
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster
from tests.support.processes.file_sizes import total_file_size
from tests.support.processes.shell import Shell
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

UNREACHABLE_OPTIONS = ("--insecure", "--timeout=0.2", "--endpoint=127.0.0.1:1")
FILE_WRITING_COMMANDS = (
    ("export", "new"),
    ("snapshot", "save", "new"),
    ("check", "linearizable", "--history=new"),
)


@pytest.fixture(scope="module", autouse=True)
def _populate_store(insecure_node: Cluster) -> None:
    """Store 12 MB, so that writing a file takes a moment."""
    with insecure_node.client(timeout=WAIT_TIMEOUT_S) as kv:
        for index in range(12):
            kv.put(f"big/{index:02}", os.urandom(500_000).hex())


def _list_files(shell: Shell) -> list[str]:
    return sorted(p.name for p in shell.directory.iterdir())


# Failures while writing


@pytest.mark.parametrize("command", FILE_WRITING_COMMANDS, ids=lambda args: args[0])
def test_unreachable_cluster_keeps_the_previous_file(
    shell: Shell, command: tuple[str, ...]
) -> None:
    shell.options = UNREACHABLE_OPTIONS
    assert shell.ctl(*command).returncode == Exit.UNAVAILABLE
    assert _list_files(shell) == []
    (shell.directory / "new").write_bytes(b"good")
    assert b"--force" in shell.ctl(*command).stderr
    assert shell.ctl(*command, "--force").returncode == Exit.UNAVAILABLE
    assert (shell.directory / "new").read_bytes() == b"good"
    assert _list_files(shell) == ["new"]


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_interrupted_command_keeps_the_previous_file(shell: Shell, signum: int) -> None:
    for _ in range(9):  # Retry if the export finishes before the signal arrives.
        (shell.directory / "all").write_bytes(b"good")
        with shell.start("dkvctl", *shell.options, "export", "--force", "all") as process:
            wait_until(
                lambda: total_file_size(shell.directory) > 100,
                "the export starts",
                interval_s=0.001,
            )
            process.send_signal(signum)
            process.communicate()
        # A signal that arrives between the rename and the exit is also too late.
        if (shell.directory / "all").read_bytes() == b"good":
            break
    assert process.returncode == (-signum if signum == signal.SIGKILL else Exit.INTERRUPTED)
    assert (shell.directory / "all").read_bytes() == b"good"
    if signum == signal.SIGKILL:  # The next run removes the leftover temporary file.
        assert len(_list_files(shell)) == 2
        assert shell.ctl("export", "--force", "all").returncode == Exit.DONE
    assert _list_files(shell) == ["all"]


def _limit_file_size() -> None:
    """Simulate a full disk by making every write beyond the first megabyte fail."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, 1_000_000))


def test_full_disk_keeps_the_previous_file(shell: Shell) -> None:
    (shell.directory / "all").write_bytes(b"good")
    for command in (("export", "--force", "all"), ("snapshot", "save", "--force", "all")):
        result = shell.ctl(*command, preexec_fn=_limit_file_size)
        assert result.returncode == Exit.USAGE
        assert b"all: File too large" in result.stderr
        assert (shell.directory / "all").read_bytes() == b"good"
        assert _list_files(shell) == ["all"]
    with Path("/dev/full").open("wb") as full:
        result = shell.ctl("list", stdout=full)
    assert (result.returncode, result.stderr) == (Exit.USAGE, b"Error: No space left on device\n")


def test_overlapping_saves_leave_a_valid_backup(shell: Shell) -> None:
    """The second save starts during the first, and is killed after the first has finished."""
    save = ("dkvctl", *shell.options, "snapshot", "save", "--force", "backup")
    with shell.start(*save) as first, _paused(shell, first), shell.start(*save) as second:  # noqa: SIM117
        with _paused(shell, second):
            first.send_signal(signal.SIGCONT)
            assert first.wait(WAIT_TIMEOUT_S) == Exit.DONE
            assert shell.ctl("snapshot", "inspect", "backup").returncode == Exit.DONE
            second.kill()
    assert shell.ctl("snapshot", "inspect", "backup").returncode == Exit.DONE


@contextmanager
def _paused(shell: Shell, process: subprocess.Popen[bytes]) -> Iterator[None]:
    """Pause a backup that has begun to write its file."""
    files = Path(f"/proc/{process.pid}/fd")

    def has_written_data() -> bool:
        try:
            open_files = [file.resolve() for file in files.iterdir()]
            return any(f.parent == shell.directory and f.stat().st_size > 0 for f in open_files)
        except FileNotFoundError:  # A file was closed or renamed during the scan.
            return False

    wait_until(has_written_data, "the backup starts", interval_s=0.001)
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def test_broken_pipe_is_not_an_error(shell: Shell) -> None:
    for command in (("list", "big/"), ("export", "-"), ("snapshot", "save", "-")):
        with shell.start("dkvctl", *shell.options, *command) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            assert process.stdout.read(1)
            process.stdout.close()
            assert process.stderr.read() == b""
        assert process.returncode == Exit.DONE


# Standard streams


def test_dash_means_a_standard_stream_wherever_a_file_is_expected(
    shell: Shell, insecure_node: Cluster
) -> None:
    """When data goes to standard output, status messages go to standard error."""
    for name in ("-", "/dev/stdout"):
        backup = shell.ctl("snapshot", "save", name)
        assert backup.stdout.startswith(b"dkv-backup 2\n")
        assert b"hash" in backup.stderr
    assert b"Checksum OK" in shell.ctl("snapshot", "inspect", "-", input_data=backup.stdout).stdout
    restore = ("restore", "-", "--name=n1", "--initial-cluster=n1=127.0.0.1:9", "--insecure")
    assert shell.run("dkv", *restore, input_data=backup.stdout).returncode == 0
    assert shell.run("dkv", "inspect", "n1.dkv").returncode == 0
    recovery = shell.run("dkv", "recover", "n1.dkv", "--save", "-")
    assert recovery.stdout.startswith(b"dkv-backup 2\n")
    assert b"Most up-to-date directory: n1.dkv" in recovery.stderr
    assert shell.ctl("put", "k", "--file", "-", input_data=b"value").returncode == Exit.DONE
    assert shell.ctl("get", "k").stdout == b"value"
    history = shell.ctl("check", "linearizable", "--seconds=0.2", "--history=-")
    assert shell.ctl("check", "history", "-", input_data=history.stdout).returncode == Exit.DONE
    assert _list_files(shell) == ["n1.dkv"]


def test_certificate_can_be_read_from_a_pipe(shell: Shell) -> None:
    assert shell.run("dkvctl", "certs", "init").returncode == 0
    assert shell.run("dkvctl", "certs", "node", "n1").returncode == 0
    text = (shell.directory / "certs" / "n1.cert").read_bytes()
    result = shell.run("dkvctl", "certs", "verify", "-", "--cacert=certs/trust", input_data=text)
    assert b"OK, name n1, role node" in result.stdout


def test_descriptor_of_a_closed_standard_stream_is_not_reused(shell: Shell) -> None:
    """Otherwise a file or socket would reuse the descriptor, and receive the printed text."""
    for fd in (0, 1, 2):
        close_stream = partial(os.close, fd)
        result = shell.ctl("export", "all", "--force", preexec_fn=close_stream)
        assert result.returncode == Exit.DONE
        assert (shell.directory / "all").read_bytes().startswith(b'{"dkv_export": 1')
        assert shell.ctl("put", "k", "v", preexec_fn=close_stream).returncode == 0


# Truncated files


def test_export_is_imported_completely_or_not_at_all(shell: Shell, insecure_node: Cluster) -> None:
    with insecure_node.client() as kv:
        for key in ("a", "b", "c"):
            kv.put(f"small/{key}", key)
    export = shell.ctl("export", "-", "--prefix=small/")
    lines = export.stdout.splitlines(keepends=True)
    assert [json.loads(line).get("key") for line in lines[1:-1]] == [
        "small/a",
        "small/b",
        "small/c",
    ]
    expected_errors = {
        b"".join(lines[:-1]): "the export is truncated (its final checksum line is missing)",
        b"".join(lines)[:-30]: "the export is truncated (its final checksum line is missing)",
        b"".join(lines[:2] + lines[3:]): "the export is incomplete or has been modified",
        b"".join(lines[1:]): "its header line is missing",
        b"": "the input is empty",
    }
    for text, message in expected_errors.items():
        (shell.directory / "cut").write_bytes(text)
        result = shell.ctl("import", "cut", "--prefix=new/")
        assert result.returncode == Exit.USAGE
        assert message in result.stderr.decode()
        assert b"No keys were imported" in result.stderr
    assert shell.ctl("list", "new/", "--count-only").stdout == b"0\n"
    pipe_result = shell.ctl("import", "-", "--prefix=new/", input_data=b"".join(lines[:-1]))
    assert pipe_result.returncode == Exit.FAILED
    assert b"standard input: the export is truncated" in pipe_result.stderr
    assert b"Imported 3 keys before" in pipe_result.stderr
    # Two concatenated exports with Windows line endings are valid input.
    concatenation = b"".join(lines + lines).replace(b"\n", b"\r\n")
    assert (
        shell.ctl("import", "-", "--prefix=whole/", input_data=concatenation).returncode
        == Exit.DONE
    )
    assert shell.ctl("get", "whole/small/b").stdout == b"b"


def test_import_accepts_list_output_and_rejects_an_empty_directory(shell: Shell) -> None:
    listing = shell.ctl("list", "big/00", "-o", "jsonl").stdout
    assert shell.ctl("import", "-", "--prefix=again/", input_data=listing).returncode == Exit.DONE
    (shell.directory / "empty").mkdir()
    result = shell.ctl("import", "empty")
    assert (result.returncode, b"contains no files" in result.stderr) == (Exit.USAGE, True)


def test_restore_that_fails_leaves_no_directory(shell: Shell) -> None:
    backup = shell.ctl("snapshot", "save", "-").stdout
    restore = ("restore", "-", "--name=n1", "--initial-cluster=n1=127.0.0.1:9", "--insecure")
    assert shell.run("dkv", *restore, input_data=backup[:-9]).returncode == ExitCode.MISCONFIGURED
    assert _list_files(shell) == []
    (shell.directory / "backup").write_bytes(backup)
    restore = ("restore", "backup", *restore[2:])
    assert (
        shell.run("dkv", *restore, preexec_fn=_limit_file_size).returncode
        == ExitCode.DISK_UNWRITABLE
    )
    assert _list_files(shell) == ["backup"]
    (shell.directory / "n1.dkv").mkdir()  # This could be a mount point, so it must not be removed.
    assert (
        shell.run("dkv", *restore, preexec_fn=_limit_file_size).returncode
        == ExitCode.DISK_UNWRITABLE
    )
    assert list((shell.directory / "n1.dkv").iterdir()) == []
    assert shell.run("dkv", *restore).returncode == 0
