"""Short commands load only the libraries that they need.

People type them, and scripts run them in loops. Measured times would mostly show how busy this
machine is, so the tests look at the loaded modules instead.
"""

import re
from collections.abc import Iterator

import pytest

from dkv_cli.exit_codes import Exit
from tests.support.processes.shell import Shell

# Each of these takes milliseconds to load, or loads many others.
HEAVY = {
    "asyncio",
    "concurrent",
    "dataclasses",
    "dotenv",
    "hashlib",
    "logging",
    "prometheus_client",
    "rich",
    "shutil",
    "sqlite3",
    "sqlitedict",
    "ssl",
    "subprocess",
    "tempfile",
    "dkv_actors",
    "dkv.import_export.export_format",
    "dkv_cli.progress",
    "dkv.linearizability",
    "dkv.kv",
    "dkv.bench",
    "dkv.raft",
}
CLIENT = {"dkv.client", "dkv.security.identity", "nacl", "zmq"}


def _loaded(shell: Shell, program: str, *words: str, **env: str) -> set[str]:
    """The loaded modules, and the packages that contain them."""
    done = shell.run(program, *words, env={"PYTHONPROFILEIMPORTTIME": "1", **env})
    assert done.returncode == Exit.DONE, done.stderr.decode()
    return set(_names(done.stderr.decode()))


def _names(lines: str) -> Iterator[str]:
    for module in re.findall(r"^import time: .*\| +(\S+)$", lines, re.MULTILINE):
        while module:
            yield module
            module = module.rpartition(".")[0]


def test_a_get_with_a_saved_context_loads_only_what_it_needs(shell: Shell) -> None:
    assert shell.ctl("context", "save", "here").returncode == Exit.DONE
    assert shell.ctl("put", "k", "v").returncode == Exit.DONE
    found = _loaded(shell, "dkvctl", "get", "k")
    assert found >= {"dkv.client", "dkv.client.contexts"}
    assert found & HEAVY == set()


@pytest.mark.parametrize(
    ("words", "env"),
    [
        (("--help",), {}),
        (("--version",), {}),
        ((), {"_DKVCTL_COMPLETE": "zsh_complete", "COMP_WORDS": "dkvctl g", "COMP_CWORD": "1"}),
    ],
    ids=["help", "version", "completion"],
)
def test_help_and_completion_load_no_client(
    shell: Shell, words: tuple[str, ...], env: dict[str, str]
) -> None:
    found = _loaded(shell, "dkvctl", *words, **env)
    assert "click" in found
    assert (
        found & ((HEAVY | CLIENT) - {"shutil", "textwrap"}) == set()
    )  # click wraps help with them


def test_the_modules_of_a_node_are_loaded_only_to_run_one(shell: Shell) -> None:
    for words in ((), ("--help",), ("restore", "--help")):
        assert _loaded(shell, "dkv", *words) & {"dkv_actors.process.node", "rich", "zmq"} == set()
