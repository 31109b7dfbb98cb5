"""Short-lived commands import only the modules that they need, so that they start quickly.

Timing the startup would mostly measure the load on the machine, so the tests inspect the imported
modules instead.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv_cli.exit_codes import Exit
from tests.support.processes.shell import Shell

# Each of these takes milliseconds to load, or loads many others.
SLOW_MODULES = {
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
    "dkv_services.admin.import_export.export_format",
    "dkv_cli.progress",
    "dkv_services.check.linearizability",
    "dkv_services.check.bench",
}
CLIENT_MODULES = {"dkv.client", "dkv._security.identity", "nacl", "zmq"}


def _trace_imports(shell: Shell, program: str, *args: str, **env: str) -> set[str]:
    """Run a command, and return the modules that it imports, including their parent packages."""
    result = shell.run(program, *args, env={"PYTHONPROFILEIMPORTTIME": "1", **env})
    assert result.returncode == Exit.OK, result.stderr.decode()
    return set(_parse_import_log(result.stderr.decode()))


def _parse_import_log(lines: str) -> Iterator[str]:
    for module in re.findall(r"^import time: .*\| +(\S+)$", lines, re.MULTILINE):
        while module:
            yield module
            module = module.rpartition(".")[0]


def test_get_with_a_saved_context_loads_only_what_it_needs(shell: Shell) -> None:
    assert shell.ctl("context", "save", "here").returncode == Exit.OK
    assert shell.ctl("put", "k", "v").returncode == Exit.OK
    modules = _trace_imports(shell, "dkvctl", "get", "k")
    assert modules >= {"dkv.client", "dkv.client._config.contexts"}
    assert modules & SLOW_MODULES == set()


def test_import_without_queues_loads_no_recipes(shell: Shell, tmp_path: Path) -> None:
    assert shell.ctl("context", "save", "here").returncode == Exit.OK
    file = tmp_path / "keys.jsonl"
    file.write_text('{"key": "app/name", "value": "a shop"}')
    assert "dkv.recipes" not in _trace_imports(shell, "dkvctl", "import", str(file))


@pytest.mark.parametrize(
    ("args", "env"),
    [
        (("--help",), {}),
        (("--version",), {}),
        ((), {"_DKVCTL_COMPLETE": "zsh_complete", "COMP_WORDS": "dkvctl g", "COMP_CWORD": "1"}),
    ],
    ids=["help", "version", "completion"],
)
def test_help_and_completion_load_no_client(
    shell: Shell, args: tuple[str, ...], env: dict[str, str]
) -> None:
    modules = _trace_imports(shell, "dkvctl", *args, **env)
    assert "click" in modules
    # click needs shutil to find the terminal width.
    assert modules & ((SLOW_MODULES | CLIENT_MODULES) - {"shutil"}) == set()


def test_node_modules_are_not_loaded_for_help(shell: Shell) -> None:
    for args in ((), ("--help",), ("restore", "--help")):
        assert (
            _trace_imports(shell, "dkv", *args) & {"dkv_actors.runtime.process.node", "rich", "zmq"}
            == set()
        )
