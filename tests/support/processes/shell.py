"""`dkv` and `dkvctl` as a person types them: the installed programs, in a folder of the test.

The environment has no variables of dkv, except those that a test sets.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.waiting import WAIT_TIMEOUT_S

CommandResult = subprocess.CompletedProcess[bytes]


class Shell:
    """Runs commands. `options` are inserted before each command of `dkvctl`."""

    def __init__(self, directory: Path, *options: str) -> None:
        self.directory = directory
        self.options = options
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith("DKV")}
        self.environment["XDG_CONFIG_HOME"] = str(directory / "config")

    def start(
        self, program: str, *words: str, env: dict[str, str] | None = None, **how: Any
    ) -> subprocess.Popen[bytes]:
        command = [str(Path(sys.executable).with_name(program)), *words]
        streams = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.PIPE,
        }
        return subprocess.Popen(
            command, cwd=self.directory, env=self.environment | (env or {}), **(streams | how)
        )

    def run(
        self, program: str, *words: str, input_data: bytes | None = None, **how: Any
    ) -> CommandResult:
        """Run a program to its end. `given` is its standard input, through a pipe."""
        if input_data is not None:
            how["stdin"] = subprocess.PIPE
        with self.start(program, *words, **how) as process:
            out, err = process.communicate(input_data, timeout=2 * WAIT_TIMEOUT_S)
        assert b"Traceback" not in (err or b""), err.decode()
        return CommandResult(words, process.returncode, out, err)

    def ctl(self, *words: str, **how: Any) -> CommandResult:
        return self.run("dkvctl", *self.options, *words, **how)
