"""Runs etcdctl and other programs beside a test."""

import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from threading import Timer

import pytest

from tests.support.waiting import WAIT_TIMEOUT_S

needs_etcdctl = pytest.mark.skipif(
    not shutil.which("etcdctl"), reason="install etcdctl (Debian: etcd-client)"
)


class Running:
    """A program whose input and output are pipes."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self.process = process

    def type(self, line: str) -> None:
        assert self.process.stdin is not None
        print(line, file=self.process.stdin, flush=True)

    def lines(self, count: int = 1) -> list[str]:
        """Wait for so many lines. They are empty once the program has ended."""
        assert self.process.stdout is not None
        return [self.process.stdout.readline().rstrip("\n") for _ in range(count)]


@contextmanager
def running(command: Sequence[str]) -> Iterator[Running]:
    """Run a program during the block. It is killed if the test hangs, and ends at SIGTERM."""
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        watchdog = Timer(3 * WAIT_TIMEOUT_S, process.kill)
        watchdog.start()
        try:
            yield Running(process)
        finally:
            process.terminate()
            process.wait()
            watchdog.cancel()


class Etcdctl:
    """`etcdctl("get k")` returns the words of the output. `options` are given to each command."""

    def __init__(self, address: str, *options: str) -> None:
        self.address = address
        self.options = options

    def command(self, line: str) -> list[str]:
        patience = [f"--{what}-timeout={WAIT_TIMEOUT_S}s" for what in ("dial", "command")]
        return ["etcdctl", f"--endpoints={self.address}", *patience, *self.options, *line.split()]

    def __call__(self, line: str, typed: str = "", *, fails: bool = False) -> list[str]:
        """With `fails`, the command must fail, and its error is returned too."""
        done = subprocess.run(
            self.command(line), input=typed, capture_output=True, text=True, timeout=300
        )
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return (done.stdout + done.stderr * fails).split()
