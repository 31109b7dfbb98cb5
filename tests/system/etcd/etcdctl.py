"""Runs etcdctl and other command-line clients, in the foreground or the background."""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from threading import Timer

from tests.support.etcd.programs import require_etcd
from tests.support.waiting import WAIT_TIMEOUT_S


class BackgroundProcess:
    """A running process with line-based access to its stdin and stdout."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def write_line(self, line: str) -> None:
        assert self.process.stdin is not None
        print(line, file=self.process.stdin, flush=True)

    def read_lines(self, count: int = 1) -> list[str]:
        """Wait for `count` lines of output. After the process has exited, they are empty."""
        assert self.process.stdout is not None
        return [self.process.stdout.readline().rstrip("\n") for _ in range(count)]


@contextmanager
def run_in_background(command: Sequence[str]) -> Iterator[BackgroundProcess]:
    """Run a process during the block, then send SIGTERM. It is killed if the test hangs."""
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        watchdog = Timer(3 * WAIT_TIMEOUT_S, process.kill)
        watchdog.start()
        try:
            yield BackgroundProcess(process)
        finally:
            process.terminate()
            process.wait()
            watchdog.cancel()


class Etcdctl:
    """Runs etcdctl commands against one address, with `options` added to each command.

    Skips the test without etcdctl 3.5 to 3.7.
    """

    def __init__(self, address: str, *options: str) -> None:
        require_etcd("etcdctl")
        self.address = address
        self.options = options

    def command(self, line: str) -> list[str]:
        timeouts = [f"--{phase}-timeout={WAIT_TIMEOUT_S}s" for phase in ("dial", "command")]
        return ["etcdctl", f"--endpoints={self.address}", *timeouts, *self.options, *line.split()]

    def __call__(self, line: str, stdin: str = "", *, fails: bool = False) -> list[str]:
        """Run a command such as "get k", and return its output split at whitespace.

        With `fails`, the command must fail, and the result includes its stderr.
        """
        result = subprocess.run(
            self.command(line), input=stdin, capture_output=True, text=True, timeout=300
        )
        assert bool(result.returncode) == fails, result.stdout + result.stderr
        output = result.stdout + result.stderr if fails else result.stdout
        return output.split()
