"""Fixtures that run `dkvctl` in the background against an in-memory cluster."""

import os
import shlex
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from dkv.client import Client
from dkv.testing import MemoryCluster
from tests.support.processes.shell import Shell
from tests.support.waiting import WAIT_TIMEOUT_S
from tests.system.cli.background import BackgroundCommand, Start


@pytest.fixture
def memory() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(memory: MemoryCluster) -> Client:
    return memory.client(timeout=WAIT_TIMEOUT_S)


@pytest.fixture
def standalone_shell(tmp_path: Path) -> Shell:
    """A shell that, unlike the `shell` fixture, is not set up for any cluster."""
    return Shell(tmp_path)


@pytest.fixture
def start(memory: MemoryCluster, standalone_shell: Shell) -> Iterator[Start]:
    """A function that starts `dkvctl`. Processes that outlive the test are killed."""
    processes: list[subprocess.Popen[bytes]] = []
    standalone_shell.environment.pop("PYTHONUNBUFFERED", None)

    def start_command(
        command_line: str,
        script: str = "",
        preexec: Callable[[], object] | None = None,
        **popen_options: Any,
    ) -> BackgroundCommand:
        """Start `dkvctl` in a new session.

        Args:
            command_line: The subcommand and its arguments.
            script: A shell script to pass as the subcommand's COMMAND argument.
            preexec: A function to call in the child process before it executes `dkvctl`.
            **popen_options: Further arguments for `subprocess.Popen`.
        """

        def prepare_child() -> None:
            # These signals are ignored if the tests run under `nohup` or in the background.
            for signum in (signal.SIGINT, signal.SIGHUP):
                signal.signal(signum, signal.SIG_DFL)
            if preexec is not None:
                preexec()

        args = shlex.split(f"--endpoint {memory.endpoint} --insecure --timeout 30s {command_line}")
        if script:
            args += ["--", "sh", "-c", script]
        process = standalone_shell.start(
            "dkvctl",
            *args,
            bufsize=0,
            start_new_session=True,
            preexec_fn=prepare_child,
            **popen_options,
        )
        processes.append(process)
        return BackgroundCommand(process)

    yield start_command
    for process in processes:
        with process, suppress(ProcessLookupError, PermissionError):  # macOS denies it for zombies.
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
