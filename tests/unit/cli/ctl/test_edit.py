"""`dkvctl edit` with real editors: lines of the shell, for which the file is "$0"."""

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

DKVCTL = [sys.executable, "-m", "dkv_cli.ctl.main"]
TYPE = 'echo mine > "$0"'


class Said(NamedTuple):
    code: int
    out: str
    err: str


class Desk:
    """A cluster, and a user whose temporary files are in `directory`."""

    def __init__(self, cluster: MemoryCluster, directory: Path) -> None:
        self.cluster = cluster
        self.kv = cluster.client(timeout=60)
        self.directory = directory

    def edit(self, script: str, *words: str, **more: str) -> Said:
        env = {
            "PATH": os.environ["PATH"],
            "TMPDIR": str(self.directory),
            "XDG_CONFIG_HOME": str(self.directory),
            "EDITOR": shlex.join(["sh", "-c", script]),
            "DKVCTL_ENDPOINT": self.cluster.endpoint,
            "DKVCTL_INSECURE": "1",
            "DKVCTL_TIMEOUT": "60",
        }
        line = [*DKVCTL, "edit", *(words or ["k"])]
        done = subprocess.run(line, env=env | more, input="", capture_output=True, text=True)
        return Said(done.returncode, done.stdout, done.stderr)

    def value(self) -> bytes | None:
        item = self.kv.get("k")
        return item and item.value

    def kept(self, said: Said) -> bytes:
        """The text in the file that the error names, which must be private."""
        file = Path(said.err.partition("Your text is in ")[2].strip())
        assert file.parent.parent == self.directory, said.err
        assert [stat.S_IMODE(x.stat().st_mode) for x in (file.parent, file)] == [0o700, 0o600]
        return file.read_bytes()

    def is_tidy(self) -> bool:
        return not any(self.directory.iterdir())


@pytest.fixture
def desk(tmp_path: Path) -> Iterator[Desk]:
    with MemoryCluster() as cluster:
        yield Desk(cluster, tmp_path)


def _rival(line: str) -> str:
    return f"{TYPE}; {shlex.join(DKVCTL)} {line}"


@pytest.mark.parametrize(
    ("old", "saved", "new"),
    [
        (None, r"b\n", b"b"),
        (b"a", r"b\n\n", b"b\n"),
        (b"a\n", r" \303\244\r\n\n", " ä\r\n\n".encode()),
        (b"a\r\nb", r"a\r\nc\r\n", b"a\r\nc"),
        (b"a", "", b""),
    ],
)
def test_only_the_editors_own_newline_is_dropped(
    desk: Desk, old: bytes | None, saved: str, new: bytes
) -> None:
    if old is not None:
        desk.kv.put("k", old)
    said = desk.edit(f"""printf '{saved}' > "$0"; cp "$0" "$0~" """)
    assert said == (Exit.DONE, f"k  revision {1 + bool(old)}\n", "")
    assert (desk.value(), desk.is_tidy()) == (new, True)


def test_the_editor_gets_the_value_and_the_key_keeps_its_lease(desk: Desk) -> None:
    key = "../a/my conf.json"
    lease = desk.kv.grant(60)
    desk.kv.put(key, "old ", lease=lease)
    visual = """sh -c 'basename "$0" | tee -a "$0"'"""
    said = desk.edit("false", key, "-ojsonl", VISUAL=visual)
    assert said.out == f'{{"key": "{key}", "key_revision": 2, "changed": true}}\n'
    item = desk.kv.get(key)
    assert (item.value, item.lease) == (b"old my_conf.json", lease)


def test_an_unchanged_text_is_not_written(desk: Desk) -> None:
    assert desk.edit("true").out == "k  not created\n"
    desk.kv.put("k", "a")
    assert desk.edit('echo >> "$0"').out == "k  unchanged\n"
    assert (desk.kv.get("k").key_revision, desk.is_tidy()) == (1, True)


@pytest.mark.parametrize("value", [b"\xff", b"a\0"])
def test_a_binary_value_is_refused(desk: Desk, value: bytes) -> None:
    desk.kv.put("k", value)
    said = desk.edit(TYPE)
    assert (said.code, "binary value" in said.err) == (Exit.USAGE, True)
    assert (desk.value(), desk.is_tidy()) == (value, True)


@pytest.mark.parametrize(
    ("old", "script", "code", "words", "left"),
    [
        (b"a", _rival("put k theirs"), Exit.UNMET, "--if-revision 2", b"theirs"),
        (b"a", _rival("delete k"), Exit.UNMET, "was deleted while", None),
        (None, _rival("put k theirs"), Exit.UNMET, "was created while", b"theirs"),
        (b"a", f"{TYPE}; exit 1", Exit.UNMET, "exit code 1", b"a"),
        (b"a", f"{TYPE}; kill -INT $PPID $$", Exit.INTERRUPTED, "interrupted", b"a"),
        (b"a", f"{TYPE}; kill -TERM $PPID", Exit.INTERRUPTED, "interrupted", b"a"),
    ],
    ids=["changed", "deleted", "created", "editor fails", "Ctrl-C", "SIGTERM"],
)
def test_a_text_that_is_not_written_is_kept(
    desk: Desk, old: bytes | None, script: str, code: Exit, words: str, left: bytes | None
) -> None:
    if old is not None:
        desk.kv.put("k", old)
    said = desk.edit(script)
    assert (said.code, words in said.err) == (code, True), said.err
    assert (desk.kept(said).strip(), desk.value()) == (b"mine", left)


def test_a_denied_text_is_kept_as_it_would_have_been_written(desk: Desk) -> None:
    cluster = desk.cluster
    with cluster._mutex:
        endpoint = cluster._listen(cluster._node.certificates.issue("anna", "reader"))
    said = desk.edit(TYPE, DKVCTL_ENDPOINT=endpoint, DKVCTL_PIN="1")
    assert (said.code, desk.kept(said)) == (Exit.DENIED, b"mine")


@pytest.mark.parametrize("name", ["INT", "QUIT"])
def test_an_editor_may_have_its_own_use_for_the_terminals_signals(desk: Desk, name: str) -> None:
    assert desk.edit(f"kill -{name} $PPID; {TYPE}").code == Exit.DONE
    assert desk.value() == b"mine"


def test_a_failed_editor_leaves_a_secret_only_beside_unsaved_text(desk: Desk) -> None:
    desk.kv.put("k", "secret")
    assert (desk.edit("false").code, desk.is_tidy()) == (Exit.UNMET, True)
    said = desk.edit('echo unsaved > "${0%k}.k.swp"; false')
    [swap] = desk.directory.glob("*/.k.swp")
    assert said.err.endswith(f"may have left unsaved text in {swap.parent}\n")


def test_a_signal_after_a_failure_deletes_no_text(desk: Desk) -> None:
    """A terminal that closes sends two. The pipe delays this one until the file is being read."""
    desk.edit('rm "$0"; mkfifo "$0"; (exec 3> "$0"; kill -TERM $PPID) & exit 1')
    assert not desk.is_tidy()


def test_a_long_key_fits_into_a_file_name(desk: Desk) -> None:
    assert desk.edit(TYPE, "k" * 300).code == Exit.DONE


@pytest.mark.parametrize(
    ("editor", "code", "words"),
    [
        ("no-such-editor", Exit.NO_PROGRAM, "name your editor"),
        ("'", Exit.USAGE, "is no command"),
        ("", Exit.USAGE, "no terminal"),
    ],
)
def test_a_missing_editor_is_explained(desk: Desk, editor: str, code: Exit, words: str) -> None:
    said = desk.edit("", EDITOR=editor)
    assert (said.code, words in said.err) == (code, True)
