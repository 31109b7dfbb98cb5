"""How `dkvctl` selects a cluster: from options, environment variables or a saved context.

Tests run without Linux capabilities, except in a `privileges()` block.
"""

import errno
import os
import subprocess
import sys
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest

from dkv_cli.exit_codes import Exit
from tests.support.host.privileges import privileges
from tests.support.processes.cluster import Cluster
from tests.support.processes.shell import Shell

UNKNOWN_UID = 54_321  # This user is not in /etc/passwd, and so has no home directory.
CONFIG_ERRORS = {
    "corrupt": "production.json",
    "a file": os.strerror(errno.ENOTDIR),
    "no home": "home directory",
}


@pytest.fixture(params=CONFIG_ERRORS)
def broken_config(request: pytest.FixtureRequest, shell: Shell) -> tuple[Shell, str]:
    """A shell whose configuration directory is unusable, and what the error must name."""
    kind = request.param
    config = Path(shell.environment["XDG_CONFIG_HOME"])
    if kind == "corrupt":
        assert shell.ctl("context", "save", "production").returncode == Exit.OK
        (config / "dkv" / "contexts" / "production.json").write_text("{")
    elif kind == "a file":
        config.write_text("")
    else:
        shell.environment = {"PATH": os.environ["PATH"]}
    return shell, CONFIG_ERRORS[kind]


def can_start_as(user: int) -> bool:
    """Return whether the tests may switch to `user`, and that user can read the checkout."""
    with privileges(), suppress(PermissionError):
        command = (sys.executable, "-c", "import dkv_cli")
        return subprocess.run(command, user=user, cwd="/", capture_output=True).returncode == 0
    return False


def test_contexts_are_not_read_if_all_options_are_given(broken_config: tuple[Shell, str]) -> None:
    shell, message = broken_config
    needs_unknown_user = message == CONFIG_ERRORS["no home"]
    run_as = {"user": UNKNOWN_UID} if needs_unknown_user and can_start_as(UNKNOWN_UID) else {}
    with privileges() if run_as else nullcontext():
        assert shell.ctl("put", "k", "v", **run_as).returncode == Exit.OK
        shell.options = ()
        result = shell.ctl("get", "k", **run_as)
    if run_as or not needs_unknown_user:
        assert message in result.stderr.decode()
    assert (result.returncode, result.stderr.count(b"Error: ")) == (Exit.USAGE, 1)


def test_reading_a_saved_context_changes_no_file(shell: Shell) -> None:
    def modification_times() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in shell.directory.rglob("*")}

    assert shell.ctl("context", "save", "here").returncode == Exit.OK
    before = modification_times()
    shell.options = ()
    assert shell.ctl("put", "k", "v").returncode == Exit.OK
    assert shell.ctl("context", "list").returncode == Exit.OK
    assert modification_times() == before


def test_options_override_variables_and_variables_override_contexts(
    shell: Shell, insecure_node: Cluster
) -> None:
    endpoint = insecure_node.endpoints()[0]
    assert shell.ctl("context", "save", "here").returncode == Exit.OK
    shell.options = ()
    bad_env = {"DKVCTL_ENDPOINT": "127.0.0.1:1"}
    assert b"use --insecure" in shell.ctl("put", "k", "v", env=bad_env).stderr
    result = shell.ctl("put", "k", "v", "--insecure", "--timeout=0.2s", env=bad_env)
    assert result.returncode == Exit.UNAVAILABLE
    assert shell.ctl("put", "k", "v", "--context=here", env=bad_env).returncode == Exit.OK
    assert shell.ctl("put", "k", "v", f"--endpoint={endpoint}", env=bad_env).returncode == Exit.OK
    certificates = {"DKVCTL_CERT": "a", "DKVCTL_KEY": "b", "DKVCTL_CACERT": "c"}
    assert shell.ctl("put", "k", "v", "--insecure", env=certificates).returncode == Exit.OK
    result = shell.ctl("put", "k", "v", "--cert=none", env={"DKVCTL_INSECURE": "1"})
    assert b"--key, --cacert" in result.stderr
