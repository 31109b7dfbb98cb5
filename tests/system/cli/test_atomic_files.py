"""Files that commands write are complete or absent, and a truncated file is noticed.

The cluster may be down during a nightly export, a backup may be stopped, two may overlap, or the
disk may be full: the last good file stays, and no partial file is left.
"""

import json
import os
import resource
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dkv.errors import ExitCode
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster
from tests.support.processes.file_sizes import total_file_size
from tests.support.processes.shell import Shell
from tests.support.waiting import WAIT_TIMEOUT_S

NOWHERE = ("--insecure", "--timeout=0.2", "--endpoint=127.0.0.1:1")
FILES = ("export", "new"), ("snapshot", "save", "new"), ("check", "linearizable", "--history=new")


@pytest.fixture(scope="module", autouse=True)
def _keys(insecure_node: Cluster) -> None:
    """Store 12 MB, so that writing a file takes a moment."""
    with insecure_node.client(timeout=WAIT_TIMEOUT_S) as kv:
        for number in range(12):
            kv.put(f"big/{number:02}", os.urandom(500_000).hex())


def _wait(holds: Callable[[], object]) -> None:
    give_up = time.monotonic() + WAIT_TIMEOUT_S
    while not holds():
        assert time.monotonic() < give_up
        time.sleep(0.001)


def _names(shell: Shell) -> list[str]:
    return sorted(p.name for p in shell.directory.iterdir())


# -- failures --------------------------------------------------------------------------------------
@pytest.mark.parametrize("command", FILES, ids=lambda words: words[0])
def test_a_command_without_a_cluster_leaves_the_last_good_file(
    shell: Shell, command: tuple[str, ...]
) -> None:
    shell.options = NOWHERE
    assert shell.ctl(*command).returncode == Exit.UNAVAILABLE
    assert _names(shell) == []
    (shell.directory / "new").write_bytes(b"good")
    assert b"--force" in shell.ctl(*command).stderr
    assert shell.ctl(*command, "--force").returncode == Exit.UNAVAILABLE
    assert (shell.directory / "new").read_bytes() == b"good"
    assert _names(shell) == ["new"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_a_stopped_command_leaves_the_last_good_file(shell: Shell, number: int) -> None:
    for _ in range(9):  # until it is stopped before its end
        (shell.directory / "all").write_bytes(b"good")
        with shell.start("dkvctl", *shell.options, "export", "--force", "all") as process:
            _wait(lambda: total_file_size(shell.directory) > 100)
            process.send_signal(number)
            process.communicate()
        if process.returncode != Exit.DONE:
            break
    assert process.returncode == (-number if number == signal.SIGKILL else Exit.INTERRUPTED)
    assert (shell.directory / "all").read_bytes() == b"good"
    if number == signal.SIGKILL:  # it could not clean up; the next run does
        assert len(_names(shell)) == 2
        assert shell.ctl("export", "--force", "all").returncode == Exit.DONE
    assert _names(shell) == ["all"]


def _a_megabyte() -> None:
    """Act like a full disk: after a megabyte every write fails."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, 1_000_000))


def test_a_full_disk_leaves_the_last_good_file(shell: Shell) -> None:
    (shell.directory / "all").write_bytes(b"good")
    for command in (("export", "--force", "all"), ("snapshot", "save", "--force", "all")):
        done = shell.ctl(*command, preexec_fn=_a_megabyte)
        assert done.returncode == Exit.USAGE
        assert b"all cannot be written: File too large" in done.stderr
        assert (shell.directory / "all").read_bytes() == b"good"
        assert _names(shell) == ["all"]
    with Path("/dev/full").open("wb") as full:
        done = shell.ctl("list", stdout=full)
    assert (done.returncode, done.stderr) == (Exit.USAGE, b"Error: No space left on device\n")


def test_two_overlapping_backups_are_both_sound(shell: Shell) -> None:
    """The second begins while the first is under way, and is killed after the first has ended."""
    save = ("dkvctl", *shell.options, "snapshot", "save", "--force", "backup")
    with shell.start(*save) as first, _paused(shell, first), shell.start(*save) as second:  # noqa: SIM117
        with _paused(shell, second):
            first.send_signal(signal.SIGCONT)
            assert first.wait(WAIT_TIMEOUT_S) == Exit.DONE
            assert shell.ctl("snapshot", "inspect", "backup").returncode == Exit.DONE
            second.kill()
    assert shell.ctl("snapshot", "inspect", "backup").returncode == Exit.DONE


@contextmanager
def _paused(shell: Shell, saving: subprocess.Popen[bytes]) -> Iterator[None]:
    """Pause a backup that has begun to write its file."""
    files = Path(f"/proc/{saving.pid}/fd")

    def has_begun() -> bool:
        try:
            found = [file.resolve() for file in files.iterdir()]
            return any(f.parent == shell.directory and f.stat().st_size > 0 for f in found)
        except FileNotFoundError:  # closed or renamed at this moment
            return False

    _wait(has_begun)
    saving.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        saving.send_signal(signal.SIGCONT)


def test_a_reader_that_stops_early_causes_no_error(shell: Shell) -> None:
    for command in (("list", "big/"), ("export", "-"), ("snapshot", "save", "-")):
        with shell.start("dkvctl", *shell.options, *command) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            assert process.stdout.read(1)
            process.stdout.close()
            assert process.stderr.read() == b""
        assert process.returncode == Exit.DONE


# -- standard streams ----------------------------------------------------------------------------
def test_a_dash_means_a_standard_stream_wherever_a_file_is_expected(
    shell: Shell, insecure_node: Cluster
) -> None:
    """Messages for people then go to standard error."""
    for name in ("-", "/dev/stdout"):
        saved = shell.ctl("snapshot", "save", name)
        assert saved.stdout.startswith(b"dkv-backup 2\n")
        assert b"hash" in saved.stderr
    assert b"Sound" in shell.ctl("snapshot", "inspect", "-", input_data=saved.stdout).stdout
    restore = ("restore", "-", "--name=n1", "--initial-cluster=n1=127.0.0.1:9", "--insecure")
    assert shell.run("dkv", *restore, input_data=saved.stdout).returncode == 0
    assert shell.run("dkv", "inspect", "n1.dkv").returncode == 0
    taken = shell.run("dkv", "recover", "n1.dkv", "--save", "-")
    assert taken.stdout.startswith(b"dkv-backup 2\n")
    assert b"The newest data: n1.dkv" in taken.stderr
    assert shell.ctl("put", "k", "--file", "-", input_data=b"value").returncode == Exit.DONE
    assert shell.ctl("get", "k").stdout == b"value"
    checked = shell.ctl("check", "linearizable", "--seconds=0.2", "--history=-")
    assert shell.ctl("check", "history", "-", input_data=checked.stdout).returncode == Exit.DONE
    assert _names(shell) == ["n1.dkv"]


def test_a_certificate_can_be_read_from_a_pipe(shell: Shell) -> None:
    assert shell.run("dkvctl", "certs", "init").returncode == 0
    assert shell.run("dkvctl", "certs", "node", "n1").returncode == 0
    text = (shell.directory / "certs" / "n1.cert").read_bytes()
    done = shell.run("dkvctl", "certs", "verify", "-", "--cacert=certs/trust", input_data=text)
    assert b"good, node n1" in done.stdout


def test_a_closed_standard_stream_receives_no_other_files_output(shell: Shell) -> None:
    """The next file or socket would get its number, and printed text would go there."""
    for number in (0, 1, 2):
        done = shell.ctl("export", "all", "--force", preexec_fn=lambda n=number: os.close(n))
        assert done.returncode == Exit.DONE
        assert (shell.directory / "all").read_bytes().startswith(b'{"dkv_export": 1')
        assert shell.ctl("put", "k", "v", preexec_fn=lambda n=number: os.close(n)).returncode == 0


# -- truncated files -------------------------------------------------------------------------------
def test_an_export_is_imported_completely_or_not_at_all(
    shell: Shell, insecure_node: Cluster
) -> None:
    with insecure_node.client() as kv:
        for key in ("a", "b", "c"):
            kv.put(f"small/{key}", key)
    exported = shell.ctl("export", "-", "--prefix=small/")
    lines = exported.stdout.splitlines(keepends=True)
    assert [json.loads(line).get("key") for line in lines[1:-1]] == [
        "small/a",
        "small/b",
        "small/c",
    ]
    flaws = {
        b"".join(lines[:-1]): "this export was cut short: its last line is missing",
        b"".join(lines)[:-30]: "this export was cut short: its last line is missing",
        b"".join(lines[:2] + lines[3:]): "lines of this export were changed",
        b"".join(lines[1:]): "its first lines are missing",
        b"": "it is empty",
    }
    for text, words in flaws.items():
        (shell.directory / "cut").write_bytes(text)
        done = shell.ctl("import", "cut", "--prefix=new/")
        assert done.returncode == Exit.USAGE
        assert words in done.stderr.decode()
        assert b"Nothing was put" in done.stderr
    assert shell.ctl("list", "new/", "--count-only").stdout == b"0\n"
    piped = shell.ctl("import", "-", "--prefix=new/", input_data=b"".join(lines[:-1]))
    assert piped.returncode == Exit.UNMET
    assert b"standard input: this export was cut short" in piped.stderr
    assert b"3 keys of it were put" in piped.stderr
    twice = b"".join(lines + lines).replace(
        b"\n", b"\r\n"
    )  # two files joined, with line ends of Windows
    assert shell.ctl("import", "-", "--prefix=whole/", input_data=twice).returncode == Exit.DONE
    assert shell.ctl("get", "whole/small/b").stdout == b"b"


def test_lines_from_other_sources_are_imported(shell: Shell) -> None:
    listed = shell.ctl("list", "big/00", "-o", "jsonl").stdout
    assert shell.ctl("import", "-", "--prefix=again/", input_data=listed).returncode == Exit.DONE
    (shell.directory / "empty").mkdir()
    done = shell.ctl("import", "empty")
    assert (done.returncode, b"there is no file in it" in done.stderr) == (Exit.USAGE, True)


def test_a_restore_that_fails_leaves_no_directory(shell: Shell) -> None:
    backup = shell.ctl("snapshot", "save", "-").stdout
    restore = ("restore", "-", "--name=n1", "--initial-cluster=n1=127.0.0.1:9", "--insecure")
    assert shell.run("dkv", *restore, input_data=backup[:-9]).returncode == ExitCode.MISCONFIGURED
    assert _names(shell) == []
    (shell.directory / "backup").write_bytes(backup)
    restore = ("restore", "backup", *restore[2:])
    assert shell.run("dkv", *restore, preexec_fn=_a_megabyte).returncode == ExitCode.DISK_UNWRITABLE
    assert _names(shell) == ["backup"]
    (shell.directory / "n1.dkv").mkdir()  # like the mount point of a volume, which has to stay
    assert shell.run("dkv", *restore, preexec_fn=_a_megabyte).returncode == ExitCode.DISK_UNWRITABLE
    assert list((shell.directory / "n1.dkv").iterdir()) == []
    assert shell.run("dkv", *restore).returncode == 0
