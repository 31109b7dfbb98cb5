"""Running `dkvctl` as a subprocess against a test cluster."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from dkv_services.formatting.json_values import JsonObject
from tests.support.processes.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S

_COMMAND_TIMEOUT_S = 4 * WAIT_TIMEOUT_S


class CtlResult(NamedTuple):
    """The result of a finished command.

    Attributes:
        code: The exit code.
        output: Standard output, followed by standard error.
    """

    code: int
    output: str


class Ctl:
    """Runs `dkvctl` with the endpoints and certificates of a cluster.

    Args:
        cluster: The cluster to connect to.
        directory: The working directory, which also holds any saved connection settings.
        principal: The name of the client certificate to use.
    """

    def __init__(self, cluster: Cluster, directory: Path, principal: str = "admin") -> None:
        files = [f"--{name}={path}" for name, path in cluster.client_options(principal).items()]
        self._options = [f"--endpoint={','.join(cluster.endpoints())}", *files]
        self._directory = directory
        self._environment = os.environ | {"XDG_CONFIG_HOME": str(directory)}

    def start(self, *args: str) -> subprocess.Popen[str]:
        """Start a command with piped output, without waiting for it."""
        return subprocess.Popen(
            [sys.executable, "-m", "dkv_cli.ctl.main", *self._options, *args],
            cwd=self._directory,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *args: str) -> CtlResult:
        """Run a command to completion."""
        with self.start(*args) as process:
            stdout, stderr = process.communicate(timeout=_COMMAND_TIMEOUT_S)
        return CtlResult(process.returncode, stdout + stderr)


def read_json_until(
    process: subprocess.Popen[str], predicate: Callable[[JsonObject], bool]
) -> list[JsonObject]:
    """Read JSON lines from a process, up to and including the first that matches `predicate`."""
    assert process.stdout is not None
    records = []
    watchdog = threading.Timer(_COMMAND_TIMEOUT_S, process.kill)
    watchdog.start()
    try:
        for line in process.stdout:
            records.append(json.loads(line))
            if predicate(records[-1]):
                return records
    finally:
        watchdog.cancel()
    raise AssertionError(f"the process exited with {process.communicate()} after {records[-3:]}")


def is_put(key: str) -> Callable[[JsonObject], bool]:
    """Return a predicate that matches the record that `dkvctl tail` prints for a put of `key`."""
    return lambda record: bool(record.get("op") == "put" and record["key"] == key)
