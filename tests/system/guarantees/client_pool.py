"""Client processes that a test can start, pause and kill.

The processes report to the test by writing JSON lines to a shared pipe. Short writes to a pipe are
atomic, so the reports are totally ordered.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

WAIT_TIMEOUT_S = 120.0
_ROOT = Path(__file__).parents[3]
_PYTHON = sys.executable, "-m"


def report(method: str, *args: object) -> None:
    """From a client process, call `method` on the test's listener."""
    os.write(1, json.dumps([method, *args]).encode() + b"\n")


def read_arguments() -> Any:
    """In a client process, return its name, client options and task, as set by `start`."""
    return json.loads(sys.argv[1])


class ClientPool:
    """Processes that run `module`. A thread passes their reports to `listener`."""

    def __init__(self, cluster: Cluster, module: str, listener: object) -> None:
        self._cluster = cluster
        self._module = module
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._stderr_path = cluster.directory / "clients.out"
        read_fd, self._write_fd = os.pipe()
        self._executor = ThreadPoolExecutor(1)
        self._listener_future = self._executor.submit(_listen, read_fd, listener)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        for name in list(self._processes):
            self.kill(name)
        os.close(self._write_fd)
        self._executor.shutdown()
        self._listener_future.result()

    def start(
        self, name: str, task: object, *nodes: str, launcher: Iterable[str] = _PYTHON
    ) -> None:
        """Start a client process.

        Args:
            name: Identifies the process in reports and in later calls.
            task: Any JSON-serializable parameters for the process.
            *nodes: The only nodes that the client may use. Default: all.
            launcher: The command that runs a module, like `python -m`.
        """
        options = self._cluster.client_options("writer")
        # "pin" keeps the client from discovering other nodes.
        options |= {"endpoints": self._cluster.endpoints(*nodes), "pin": bool(nodes)}
        argument = json.dumps([name, options, task], default=str)
        with self._stderr_path.open("ab") as errors:
            self._processes[name] = subprocess.Popen(
                [*launcher, self._module, argument],
                stdin=subprocess.DEVNULL,
                stdout=self._write_fd,
                stderr=errors,
                cwd=_ROOT,
            )

    def kill(self, name: str) -> None:
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def pause(self, name: str) -> None:
        self._processes[name].send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self._processes[name].send_signal(signal.SIGCONT)

    def wait_until(self, condition: Callable[[], object], description: str) -> None:
        """Wait for a condition, but fail immediately if a client or a node has crashed."""

        def check() -> bool:
            if condition():
                return True
            for name, process in self._processes.items():
                assert not process.poll(), f"{name}: {self._stderr_path.read_text()}"
            for name, process in self._cluster.processes.items():
                assert process.poll() is None, self._cluster.read_log(name)
            return False

        wait_until(check, description, timeout_s=WAIT_TIMEOUT_S)
        assert not self._stderr_path.read_text(), self._stderr_path.read_text()


def _listen(read_fd: int, listener: object) -> None:
    with open(read_fd, "rb") as lines:
        for line in lines:
            method, *args = json.loads(line)
            getattr(listener, method)(*args)
