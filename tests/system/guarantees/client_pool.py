"""Client processes that a test starts, stops and kills, and what they report to it.

All of them write lines to one pipe. A short write to a pipe is atomic, so the lines have one order.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

from tests.support.processes.cluster import Cluster

WAIT_TIMEOUT_S = 120.0
_ROOT = Path(__file__).parents[3]
_PYTHON = sys.executable, "-m"


def report(kind: str, *values: object) -> None:
    """In a client process: have the test call the method `kind` of its listener."""
    os.write(1, json.dumps([kind, *values]).encode() + b"\n")


def given() -> Any:
    """In a client process: return its name, the options of its client, and its task."""
    return json.loads(sys.argv[1])


class Crowd:
    """Processes that run `module`. A thread passes their reports to `listener`."""

    def __init__(self, cluster: Cluster, module: str, listener: object) -> None:
        self._cluster = cluster
        self._module = module
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._errors = cluster.directory / "clients.out"
        source, self._pipe = os.pipe()
        self._pool = ThreadPoolExecutor(1)
        self._listening = self._pool.submit(_listen, source, listener)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        for name in list(self._processes):
            self.kill(name)
        os.close(self._pipe)
        self._pool.shutdown()
        self._listening.result()

    def start(
        self, name: str, task: object, *nodes: str, launcher: Iterable[str] = _PYTHON
    ) -> None:
        """Start a process. If `nodes` are given, its client uses no others."""
        options = self._cluster.client_options("writer")
        options |= {"endpoints": self._cluster.endpoints(*nodes), "pin": bool(nodes)}
        argument = json.dumps([name, options, task], default=str)
        with self._errors.open("ab") as errors:
            self._processes[name] = subprocess.Popen(
                [*launcher, self._module, argument],
                stdin=subprocess.DEVNULL,
                stdout=self._pipe,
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

    def wait_until(self, holds: Callable[[], object], what: str) -> None:
        """Wait for a condition. Fails at once if a client or a node has failed."""
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while not holds():
            for name, process in self._processes.items():
                assert not process.poll(), f"{name}: {self._errors.read_text()}"
            for name, process in self._cluster.processes.items():
                assert process.poll() is None, self._cluster.read_log(name)
            assert time.monotonic() < give_up, f"not within {WAIT_TIMEOUT_S:.0f} s: {what}"
            time.sleep(0.02)
        assert not self._errors.read_text(), self._errors.read_text()


def _listen(source: int, listener: object) -> None:
    with open(source, "rb") as lines:
        for line in lines:
            kind, *values = json.loads(line)
            getattr(listener, kind)(*values)
