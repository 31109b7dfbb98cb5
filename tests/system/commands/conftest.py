"""`start` starts `dkvctl`. The end of its output shows that all its descendants have ended, because
they inherit the pipe."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from dkv.client import Client
from dkv.testing import MemoryCluster
from tests.support.processes.shell import Shell
from tests.support.waiting import WAIT_TIMEOUT_S


class Running:
    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process

    def line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().decode().rstrip()

    def end(self, code: int, number: int = 0) -> str:
        """Send a signal, if any, and expect this exit code. Returns the rest of both outputs."""
        self.process.send_signal(number)
        rest = b"".join(filter(None, self.process.communicate(timeout=WAIT_TIMEOUT_S))).decode()
        assert self.process.returncode == code, rest
        assert "Traceback" not in rest
        return rest


Start = Callable[..., Running]


def counting(first: str = "print()") -> str:
    """A command that runs `first`, and prints each signal that it gets. SIGUSR2 ends it."""
    program = f"""
import os
from signal import *
numbers = SIGHUP, SIGINT, SIGUSR1, SIGUSR2, SIGTERM
pthread_sigmask(SIG_BLOCK, numbers)
{first}
while (number := sigwait(numbers)) != SIGUSR2:
    print(number.name)
while left := sigtimedwait(numbers, 0):
    print(Signals(left.si_signo).name)
"""
    return shlex.join((sys.executable, "-Suc", program))


@pytest.fixture
def memory() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(memory: MemoryCluster) -> Client:
    return memory.client(timeout=WAIT_TIMEOUT_S)


@pytest.fixture
def shell(tmp_path: Path) -> Shell:
    return Shell(tmp_path)


@pytest.fixture
def start(memory: MemoryCluster, shell: Shell) -> Iterator[Start]:
    started: list[subprocess.Popen[bytes]] = []
    shell.environment.pop("PYTHONUNBUFFERED", None)

    def go(line: str, script: str = "", first: Callable[[], object] = int, **how: Any) -> Running:
        """`script` is a COMMAND for the shell. The new process calls `first`."""

        def prepare() -> None:
            for number in (signal.SIGINT, signal.SIGHUP):  # the tests may run under `nohup … &`
                signal.signal(number, signal.SIG_DFL)
            first()

        words = shlex.split(f"--endpoint {memory.endpoint} --insecure --timeout 30 {line}")
        words += ["--", "sh", "-c", script] if script else []
        started.append(
            shell.start(
                "dkvctl", *words, bufsize=0, start_new_session=True, preexec_fn=prepare, **how
            )
        )
        return Running(started[-1])

    yield go
    for process in started:
        with process, suppress(ProcessLookupError):
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
