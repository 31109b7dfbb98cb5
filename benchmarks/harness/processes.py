"""Starts, monitors and kills the server processes of a benchmarked system."""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

from tests.support.waiting import wait_until

_STARTUP_TIMEOUT_S = 60.0
_TAIL_LINES = 5


class StartupError(Exception):
    """A system failed to start. The message includes the end of its log."""


class Processes:
    """A group of named child processes that write their logs to `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True)
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def pids(self) -> list[int]:
        return [p.pid for p in self._running.values()]

    def start(self, name: str, argv: list[str], **environment: str) -> None:
        with self._log_path(name).open("ab") as log:
            self._running[name] = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env={**os.environ, **environment},
            )

    def wait_until(self, condition: Callable[[], bool], description: str) -> None:
        """Wait until `condition` returns true, retrying if it raises OSError.

        Raises:
            StartupError: A process exited or the timeout expired.
        """

        def is_ready() -> bool:
            for name, process in self._running.items():
                if (code := process.poll()) is not None:
                    raise StartupError(f"{name} exited with code {code}: {self._tail(name)}")
            try:
                return condition()
            except OSError:
                return False

        try:
            wait_until(is_ready, description, timeout_s=_STARTUP_TIMEOUT_S)
        except AssertionError as error:
            logs = "; ".join(f"{name}: {self._tail(name)}" for name in self._running)
            raise StartupError(f"{error}. {logs}") from error

    def pid(self, name: str) -> int:
        return self._running[name].pid

    def kill(self, *names: str) -> None:
        """Kill these processes, or all of them."""
        for name in names or list(self._running):
            self._running[name].kill()
            self._running.pop(name).wait()

    def _log_path(self, name: str) -> Path:
        return self.directory / f"{name}.out"

    def _tail(self, name: str) -> str:
        lines = self._log_path(name).read_text(errors="replace").splitlines()
        return " | ".join(lines[-_TAIL_LINES:]) or "no output"
