"""Runs the installed `dkv` and `dkvctl` executables, as a user's shell would.

Inherited DKV* environment variables are removed, so that they cannot affect a test.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.waiting import WAIT_TIMEOUT_S

CommandResult = subprocess.CompletedProcess[bytes]


class Shell:
    """Runs commands in `directory`. `options` are global options for every `ctl` call."""

    def __init__(self, directory: Path, *options: str) -> None:
        self.directory = directory
        self.options = options
        self.environment = os.environ | {"XDG_CONFIG_HOME": str(directory / "config")}

    def start(
        self, program: str, *args: str, env: dict[str, str] | None = None, **popen_options: Any
    ) -> subprocess.Popen[bytes]:
        command = [str(Path(sys.executable).with_name(program)), *args]
        streams: dict[str, Any] = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.PIPE,
        }
        return subprocess.Popen(
            command,
            cwd=self.directory,
            env=self.environment | (env or {}),
            **(streams | popen_options),
        )

    def run(
        self, program: str, *args: str, input_data: bytes | None = None, **popen_options: Any
    ) -> CommandResult:
        """Run a program to completion, piping `input_data` to its standard input."""
        if input_data is not None:
            popen_options["stdin"] = subprocess.PIPE
        with self.start(program, *args, **popen_options) as process:
            stdout, stderr = process.communicate(input_data, timeout=2 * WAIT_TIMEOUT_S)
        assert b"Traceback" not in (stderr or b""), stderr.decode()
        return CommandResult(args, process.returncode, stdout, stderr)

    def ctl(self, *args: str, **popen_options: Any) -> CommandResult:
        return self.run("dkvctl", *self.options, *args, **popen_options)
