"""`dkvctl edit`, with shell scripts as editors. Each script gets the file to edit as "$0".

The draft is the edited temporary file.
"""

import os
import shlex
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from dkv.testing import MemoryCluster
from dkv_cli.exit_codes import Exit

pytestmark = pytest.mark.posix("needs sh")

DKVCTL = [sys.executable, "-m", "dkv_cli.ctl.main"]
SAVE_SCRIPT = 'echo mine > "$0"'


class EditResult(NamedTuple):
    code: int
    stdout: str
    stderr: str


class EditHarness:
    """Runs `dkvctl edit` against a cluster, with its temporary files in `directory`."""

    def __init__(self, cluster: MemoryCluster, directory: Path) -> None:
        self.cluster = cluster
        self.kv = cluster.client(timeout=60)
        self.directory = directory

    def edit(self, script: str, *args: str, **extra_env: str) -> EditResult:
        env = {
            "PATH": os.environ["PATH"],
            "TMPDIR": str(self.directory),
            "XDG_CONFIG_HOME": str(self.directory),
            "EDITOR": shlex.join(["sh", "-c", script]),
            "DKVCTL_ENDPOINT": self.cluster.endpoint,
            "DKVCTL_INSECURE": "1",
            "DKVCTL_TIMEOUT": "60s",
        }
        command = [*DKVCTL, "edit", *(args or ["k"])]
        process = subprocess.run(
            command, env=env | extra_env, input="", capture_output=True, text=True
        )
        return EditResult(process.returncode, process.stdout, process.stderr)

    def value(self) -> bytes | None:
        item = self.kv.get("k")
        return item and item.value

    def read_draft(self, result: EditResult) -> bytes:
        """Return the draft that the error message points to, and check that it is private."""
        file = Path(result.stderr.partition("Your changes are saved in ")[2].strip())
        assert file.parent.parent == self.directory, result.stderr
        assert [stat.S_IMODE(path.stat().st_mode) for path in (file.parent, file)] == [0o700, 0o600]
        return file.read_bytes()

    def has_no_temp_files(self) -> bool:
        return not any(self.directory.iterdir())


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[EditHarness]:
    with MemoryCluster() as cluster:
        yield EditHarness(cluster, tmp_path)


def _edit_with_conflict(line: str) -> str:
    """Return an editor script that saves the file, then runs a conflicting `dkvctl` command."""
    return f"{SAVE_SCRIPT}; {shlex.join(DKVCTL)} {line}"


@pytest.mark.ci
@pytest.mark.parametrize(
    ("old", "editor_output", "new"),
    [
        (None, r"b\n", b"b"),
        (b"a", r"b\n\n", b"b\n"),
        (b"a\n", r" \303\244\r\n\n", " ä\r\n\n".encode()),
        (b"a\r\nb", r"a\r\nc\r\n", b"a\r\nc"),
        (b"a", "", b""),
    ],
)
def test_only_the_newline_added_by_the_editor_is_dropped(
    harness: EditHarness, old: bytes | None, editor_output: str, new: bytes
) -> None:
    if old is not None:
        harness.kv.put("k", old)
    result = harness.edit(f"""printf '{editor_output}' > "$0"; cp "$0" "$0~" """)
    assert result == (Exit.OK, f"k  revision {2 + bool(old)}\n", "")
    assert (harness.value(), harness.has_no_temp_files()) == (new, True)


@pytest.mark.ci
def test_editor_gets_the_value_and_the_key_keeps_its_lease(harness: EditHarness) -> None:
    key = "../a/my conf.json"
    lease = harness.kv.lease_grant(60)
    harness.kv.put(key, "old ", lease=lease)
    visual = """sh -c 'basename "$0" | tee -a "$0"'"""
    result = harness.edit("false", key, "-ojsonl", VISUAL=visual)
    assert result.stdout == f'{{"key": "{key}", "mod_revision": 3, "changed": true}}\n'
    item = harness.kv.get(key)
    assert (item.value, item.lease) == (b"old my_conf.json", lease)


@pytest.mark.ci
def test_unchanged_text_is_not_written(harness: EditHarness) -> None:
    assert harness.edit("true").stdout == "k  not created\n"
    harness.kv.put("k", "a")
    assert harness.edit('echo >> "$0"').stdout == "k  unchanged\n"
    assert (harness.kv.get("k").mod_revision, harness.has_no_temp_files()) == (2, True)


@pytest.mark.ci
@pytest.mark.parametrize("value", [b"\xff", b"a\0"])
def test_binary_value_is_rejected(harness: EditHarness, value: bytes) -> None:
    harness.kv.put("k", value)
    result = harness.edit(SAVE_SCRIPT)
    assert (result.code, "value is binary" in result.stderr) == (Exit.USAGE, True)
    assert (harness.value(), harness.has_no_temp_files()) == (value, True)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("old", "script", "code", "message", "final_value"),
    [
        (b"a", _edit_with_conflict("put k theirs"), Exit.FAILED, "--if-revision 3", b"theirs"),
        (b"a", _edit_with_conflict("delete k"), Exit.FAILED, "was deleted while", None),
        (None, _edit_with_conflict("put k theirs"), Exit.FAILED, "was created while", b"theirs"),
        (b"a", f"{SAVE_SCRIPT}; exit 1", Exit.FAILED, "exited with code 1", b"a"),
        (b"a", f"{SAVE_SCRIPT}; kill -INT $PPID $$", Exit.INTERRUPTED, "interrupted", b"a"),
        (b"a", f"{SAVE_SCRIPT}; kill -TERM $PPID", Exit.INTERRUPTED, "interrupted", b"a"),
    ],
    ids=["changed", "deleted", "created", "editor fails", "Ctrl-C", "SIGTERM"],
)
def test_draft_is_kept_if_it_is_not_written(
    harness: EditHarness,
    old: bytes | None,
    script: str,
    code: Exit,
    message: str,
    final_value: bytes | None,
) -> None:
    if old is not None:
        harness.kv.put("k", old)
    result = harness.edit(script)
    assert (result.code, message in result.stderr) == (code, True), result.stderr
    assert (harness.read_draft(result).strip(), harness.value()) == (b"mine", final_value)


@pytest.mark.ci
def test_draft_is_kept_if_the_write_is_denied(harness: EditHarness) -> None:
    cluster = harness.cluster
    # Open an endpoint whose clients are read-only. DKVCTL_PIN keeps `dkvctl` on that endpoint.
    with cluster._mutex:
        index = cluster._listen(cluster._node.certificates.issue("anna", "reader"))
        endpoint = cluster._addresses[index]
    result = harness.edit(SAVE_SCRIPT, DKVCTL_ENDPOINT=endpoint, DKVCTL_PIN="1")
    assert (result.code, harness.read_draft(result)) == (Exit.DENIED, b"mine")


@pytest.mark.ci
@pytest.mark.parametrize("name", ["INT", "QUIT"])
def test_terminal_signals_are_left_to_the_editor(harness: EditHarness, name: str) -> None:
    assert harness.edit(f"kill -{name} $PPID; {SAVE_SCRIPT}").code == Exit.OK
    assert harness.value() == b"mine"


@pytest.mark.ci
def test_failed_editor_leaves_files_only_if_there_is_unsaved_text(harness: EditHarness) -> None:
    harness.kv.put("k", "secret")
    assert (harness.edit("false").code, harness.has_no_temp_files()) == (Exit.FAILED, True)
    result = harness.edit('echo unsaved > "${0%k}.k.swp"; false')
    [swap] = harness.directory.glob("*/.k.swp")
    assert result.stderr.endswith(f"may have left unsaved text in {swap.parent}\n")


@pytest.mark.ci
def test_signal_after_a_failure_does_not_delete_the_draft(harness: EditHarness) -> None:
    """A closing terminal sends two signals. The FIFO delays one until `dkvctl` reads the file."""
    harness.edit('rm "$0"; mkfifo "$0"; (exec 3> "$0"; kill -TERM $PPID) & exit 1')
    assert not harness.has_no_temp_files()


@pytest.mark.ci
def test_long_key_fits_into_a_file_name(harness: EditHarness) -> None:
    assert harness.edit(SAVE_SCRIPT, "k" * 300).code == Exit.OK


@pytest.mark.ci
@pytest.mark.parametrize(
    ("editor", "code", "message"),
    [
        ("no-such-editor", Exit.COMMAND_NOT_FOUND, "set VISUAL or EDITOR"),
        ("'", Exit.USAGE, "cannot parse the editor command"),
        ("", Exit.USAGE, "without a terminal"),
    ],
)
def test_missing_editor_is_explained(
    harness: EditHarness, editor: str, code: Exit, message: str
) -> None:
    result = harness.edit("", EDITOR=editor)
    assert (result.code, message in result.stderr) == (code, True)
