"""Builds and runs the programs in `go/` and `jetcd/`, which behave alike.

Their arguments are the endpoints, a user and a password. They log in, read a key, print "ready",
and then execute each line of their input:

    watch   watches app/watched from that read on, and prints "event VALUE" for each event
    lease   puts app/leased with a lease of 30 s, and prints "renewed" after each renewal

They print "ended" when the library gives up a watch or a lease, and errors to standard error.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from threading import Thread

import pytest

from tests.support.waiting import wait_until

_SOURCES = Path(__file__).parent
_COPY_DEPENDENCIES = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
_TIMEOUT_S = 90


def build_go(directory: Path) -> list[str]:
    """Build the Go program in `directory`, and return its command. Skips the test without Go."""
    _require("Go 1.27", "go")
    program = str(directory / "client")
    # A read-only module cache could not be removed with the tests' home directory.
    command = ["go", "build", "-buildvcs=false", "-modcacherw", "-o", program]
    subprocess.run(command, cwd=_SOURCES / "go", env=os.environ | {"CGO_ENABLED": "0"}, check=True)
    return [program]


def build_jetcd(directory: Path) -> list[str]:
    """Like `build_go`, but for jetcd. Skips the test without Maven and a JDK."""
    _require("Maven 3.10", "mvn")
    _require("JDK 25", "javac", "java")
    shutil.copytree(_SOURCES / "jetcd", directory, dirs_exist_ok=True)
    class_path = f"--class-path={directory}:{directory}/target/dependency/*"
    for command in (
        ["mvn", "--batch-mode", "--quiet", _COPY_DEPENDENCIES],
        ["javac", "--release=25", class_path, "Main.java"],
    ):
        subprocess.run(command, cwd=directory, check=True)
    return ["java", class_path, "Main"]


def _require(tool: str, *programs: str) -> None:
    for name in programs:
        if not shutil.which(name):
            pytest.skip(f"needs {name} from {tool}; see CONTRIBUTING.md#etcd-clients")


class Program:
    """A running program.

    Attributes:
        lines: What it has printed so far.
    """

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.lines: list[str] = []
        self._process = process

    def collect_output(self) -> None:
        for line in self._process.stdout:
            self.lines.append(line.strip())

    def send(self, line: str) -> None:
        print(line, file=self._process.stdin, flush=True)

    def wait_for(self, line: str, count: int = 1) -> None:
        """Wait until the program has printed a line this often. Fail if it gives up."""

        def has_printed() -> bool:
            assert self._process.poll() is None, "the program has exited"
            assert "ended" not in self.lines, "the client has given up"
            return self.lines.count(line) >= count

        wait_until(has_printed, f"the client prints {line!r}", timeout_s=_TIMEOUT_S)


@contextmanager
def run_program(command: Sequence[str]) -> Iterator[Program]:
    """Yield a program once it is ready, and kill it afterwards."""
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        program = Program(process)
        reader = Thread(target=program.collect_output)
        reader.start()
        try:
            program.wait_for("ready")
            yield program
        finally:
            process.kill()
            reader.join()
