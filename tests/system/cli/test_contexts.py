"""Which cluster a command uses: from options, variables or a saved context.

The folder of contexts may be damaged.
"""

import os
import subprocess
import sys
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest

from dkv_cli.exit_codes import Exit
from tests.support.privileges import privileges
from tests.support.processes.cluster import Cluster
from tests.support.processes.shell import Shell

HOMELESS = 54_321  # a user that /etc/passwd does not know
UNUSABLE = {
    "damaged": "production.json is damaged",
    "a file": "cannot be read: Not a directory",
    "no home": "there is no home directory",
}


@pytest.fixture(params=UNUSABLE)
def unusable(request: pytest.FixtureRequest, shell: Shell) -> tuple[Shell, str]:
    """A shell whose config folder cannot be used, and the expected error."""
    kind = request.param
    config = Path(shell.environment["XDG_CONFIG_HOME"])
    if kind == "damaged":
        assert shell.ctl("context", "save", "production").returncode == Exit.DONE
        (config / "dkv" / "contexts" / "production.json").write_text("{")
    elif kind == "a file":
        config.write_text("")
    else:
        shell.environment = {"PATH": os.environ["PATH"]}
    return shell, UNUSABLE[kind]


def can_start_as(user: int) -> bool:
    """Whether the tests may change to this user, and it can read the checkout."""
    with privileges(), suppress(PermissionError):
        line = (sys.executable, "-c", "import cli")
        return subprocess.run(line, user=user, cwd="/", capture_output=True).returncode == 0
    return False


def test_contexts_are_not_read_if_all_options_are_typed(unusable: tuple[Shell, str]) -> None:
    shell, words = unusable
    how = (
        {"user": HOMELESS}
        if words.startswith("there is no home") and can_start_as(HOMELESS)
        else {}
    )
    with privileges() if how else nullcontext():
        assert shell.ctl("put", "k", "v", **how).returncode == Exit.DONE
        shell.options = ()
        done = shell.ctl("get", "k", **how)
    if how or not words.startswith("there is no home"):
        assert words in done.stderr.decode()
    assert (done.returncode, done.stderr.count(b"Error: ")) == (Exit.USAGE, 1)


def test_reading_a_saved_context_changes_no_file(shell: Shell) -> None:
    def traces() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in shell.directory.rglob("*")}

    assert shell.ctl("context", "save", "here").returncode == Exit.DONE
    before = traces()
    shell.options = ()
    assert shell.ctl("put", "k", "v").returncode == Exit.DONE
    assert shell.ctl("context", "list").returncode == Exit.DONE
    assert traces() == before


def test_options_win_over_variables_and_variables_over_contexts(
    shell: Shell, insecure_node: Cluster
) -> None:
    here = insecure_node.endpoints()[0]
    assert shell.ctl("context", "save", "here").returncode == Exit.DONE
    shell.options = ("--timeout=0.2",)
    nowhere = {"DKVCTL_ENDPOINT": "127.0.0.1:1"}
    assert shell.ctl("put", "k", "v", env=nowhere).returncode == Exit.UNAVAILABLE
    assert shell.ctl("put", "k", "v", "--context=here", env=nowhere).returncode == Exit.DONE
    assert shell.ctl("put", "k", "v", f"--endpoint={here}", env=nowhere).returncode == Exit.DONE
    certificates = {"DKVCTL_CERT": "a", "DKVCTL_KEY": "b", "DKVCTL_CACERT": "c"}
    assert shell.ctl("put", "k", "v", "--insecure", env=certificates).returncode == Exit.DONE
    done = shell.ctl("put", "k", "v", "--cert=none", env={"DKVCTL_INSECURE": "1"})
    assert b"--key, --cacert missing" in done.stderr
