"""Runs the driver of a binding under test: a program that answers each line with one line.

docs/protocol.md has the contract. A program that breaks it fails the rule that is
being tested.
"""

import contextlib
import fcntl
import json
import os
import subprocess
from collections.abc import Sequence
from typing import Any

READY_TIMEOUT_S = 10.0
_MAX_LINE_BYTES = 64 * 1024 * 1024
_PIPE_BYTES = 1 << 20
_STDERR_BYTES = 2_000  # of its stderr, for people


class ConformanceError(Exception):
    """The binding or its driver broke the rule. The text says how."""


class BindingDriver:
    """A running driver, until `kill`. `env` is added to this process's environment."""

    def __init__(self, command: Sequence[str], env: dict[str, str]) -> None:
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("DKV_")}
        self._diagnostics = bytearray()
        try:
            self._process = subprocess.Popen(
                list(command),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env={**inherited, **env},
            )
        except OSError as error:
            raise ConformanceError(f"{command[0]} cannot be started: {error.strerror}") from error
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        self._stdin = process.stdin
        self._stdout = process.stdout
        self._stderr = process.stderr
        self.stdout_fd, self.stderr_fd = self._stdout.fileno(), self._stderr.fileno()
        for descriptor in (self.stdout_fd, self.stderr_fd):
            os.set_blocking(descriptor, False)
        if hasattr(fcntl, "F_SETPIPE_SZ"):  # otherwise a line of megabytes needs a turn per 64 KiB
            with contextlib.suppress(OSError):
                fcntl.fcntl(self.stdout_fd, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        self._buffer = bytearray()
        self.stdout_closed = False  # whether its stdout has ended
        self._is_ready = False

    def send(self, line: dict[str, Any]) -> None:
        """Send a line. Raises `ConformanceError` if the driver has ended."""
        try:
            self._stdin.write(json.dumps(line).encode() + b"\n")
            self._stdin.flush()
        except OSError as error:
            raise ConformanceError("the driver accepts no more lines: it has ended") from error

    def read_lines(self) -> list[dict[str, Any]]:
        """Return the lines that have arrived since the last call. What comes before the first of
        them is kept for people, like its stderr."""
        try:
            data = os.read(self.stdout_fd, 1 << 20)
        except BlockingIOError:
            return []
        if not data:
            self.stdout_closed = True
            return []
        self._buffer += data
        if len(self._buffer) > _MAX_LINE_BYTES:
            raise ConformanceError("the driver wrote a line without an end")
        *lines, self._buffer = self._buffer.split(b"\n")
        messages = []
        for line in lines:
            if self._is_ready or line.startswith(b"{"):
                messages += [_parse_line(bytes(line))] if line.strip() else []
                self._is_ready = True
            else:
                self._diagnostics += line + b"\n"
        return messages

    def read_stderr(self) -> bool:
        """Read what it wrote to stderr. Returns False once stderr has ended."""
        try:
            data = os.read(self.stderr_fd, 1 << 16)
        except BlockingIOError:
            return True
        self._diagnostics = (self._diagnostics + data)[-_STDERR_BYTES:]
        return bool(data)

    @property
    def stderr(self) -> str:
        return self._diagnostics.decode(errors="replace").strip()

    def close_stdin(self) -> None:
        with contextlib.suppress(OSError):
            self._stdin.close()

    def exit_code(self) -> int | None:
        """Return its exit code, or None while it runs."""
        return self._process.poll()

    def kill(self) -> None:
        self.close_stdin()
        if self._process.poll() is None:
            self._process.kill()
        self._process.wait()
        self._stdout.close()
        self._stderr.close()


def _parse_line(line: bytes) -> dict[str, Any]:
    try:
        message = json.loads(line)
    except ValueError as error:
        raise ConformanceError(f"the driver wrote a line that is not JSON: {line[:80]!r}") from error
    if type(message) is not dict:
        raise ConformanceError(f"the driver wrote a line that is not an object: {line[:80]!r}")
    return message
