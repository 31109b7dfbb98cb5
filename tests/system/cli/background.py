"""Helpers for long-running `dkvctl` commands, such as `lock` and `watch`."""

import shlex
import subprocess
import sys
from collections.abc import Callable

from tests.support.waiting import WAIT_TIMEOUT_S


class BackgroundCommand:
    """A running `dkvctl` process with piped output."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process

    def read_line(self) -> str:
        """Wait for the next line of standard output."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().decode().rstrip()

    def finish(self, expected_code: int, signum: int = 0) -> str:
        """Optionally send a signal, then wait for the process and check its exit code.

        Descendants inherit the output pipes, so reaching EOF proves that they have exited too.

        Returns:
            The unread standard output, followed by standard error.
        """
        self.process.send_signal(signum)
        streams = self.process.communicate(timeout=WAIT_TIMEOUT_S)
        output = b"".join(filter(None, streams)).decode()
        assert self.process.returncode == expected_code, output
        assert "Traceback" not in output
        return output


# The type of the `start` fixture.
Start = Callable[..., BackgroundCommand]


def signal_printer(setup: str = "print()") -> str:
    """Return a command that runs the Python code `setup`, then prints signals until SIGUSR2."""
    program = f"""
import os
from signal import *
signals = SIGHUP, SIGINT, SIGUSR1, SIGUSR2, SIGTERM
pthread_sigmask(SIG_BLOCK, signals)
{setup}
while (signum := sigwait(signals)) != SIGUSR2:
    print(signum.name)
for signum in sigpending():
    print(signum.name)
"""
    return shlex.join((sys.executable, "-Suc", program))
