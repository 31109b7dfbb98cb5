"""Runs `dkvctl` as an administrator of a cluster whose membership changes."""

import json
import subprocess
import sys
from typing import Any, NamedTuple

from click.testing import CliRunner

from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

COMMAND_TIMEOUT_S = 40.0


class AdminResult(NamedTuple):
    """A command's exit code, its parsed JSON output (or None) and its standard error."""

    code: int
    json: Any
    stderr: str


class AdminShell:
    """Runs `dkvctl -o json` with the admin certificate, against the nodes that are running."""

    def __init__(self, cluster: Cluster) -> None:
        files = cluster.client_options()
        cert_options = [
            f"--{option}={path}" for option, path in files.items() if option != "insecure"
        ]
        self._cluster = cluster
        self._options = cert_options or ["--insecure"]

    def _arguments(self, *args: str) -> list[str]:
        running_nodes = [n for n in self._cluster.names if n in self._cluster.processes]
        endpoints = ",".join(self._cluster.endpoints(*running_nodes))
        global_options = [f"--endpoint={endpoints}", *self._options, "-o", "json"]
        return [*global_options, f"--timeout={self._cluster.wait_timeout_s}s", *args]

    def command(self, *args: str) -> list[str]:
        return [sys.executable, "-m", "dkv_cli.ctl.main", *self._arguments(*args)]

    def run(self, *args: str) -> AdminResult:
        """Run a command in this process, which saves the time for its imports."""
        result = CliRunner().invoke(cli, self._arguments(*args), catch_exceptions=False)
        output = json.loads(result.stdout) if result.stdout else None
        return AdminResult(result.exit_code, output, result.stderr)

    def roles(self) -> dict[str, str]:
        code, members, _ = self.run("member", "list")
        assert code == Exit.OK
        return {m["name"]: m["role"] for m in members}

    def run_and_start_node(self, name: str, *args: str) -> AdminResult:
        """Run a command that waits for a new member, and start that node once it is listed."""
        process = subprocess.Popen(self.command(*args), stderr=subprocess.PIPE, text=True)
        try:
            wait_until(
                lambda: name in self.roles(), f"{name} is listed", timeout_s=COMMAND_TIMEOUT_S
            )
            self._cluster.prepare_join(name)
            self._cluster.start(name)
            _, stderr = process.communicate(timeout=COMMAND_TIMEOUT_S)
            return AdminResult(process.returncode, None, stderr)
        finally:
            process.kill()
