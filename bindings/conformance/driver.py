"""Runs a driver: a program that wraps the client library (language binding) under test.

The driver reads one JSON command per line from stdin, and writes one JSON outcome per line to
stdout, as README.md specifies. A driver that deviates from this fails the current test case.
"""

import contextlib
import json
import os
import subprocess
from collections.abc import Sequence
from typing import Any

from dkv._host.resources import request_pipe_size

READY_TIMEOUT_S = 10.0
_MAX_LINE_BYTES = 64 * 1024 * 1024
_PIPE_BYTES = 1 << 20
_STDERR_BYTES = 2_000  # Only the end of the driver's stderr is retained for the report.


class ConformanceError(Exception):
    """The client or its driver violated the rule under test."""


class DriverProcess:
    """A driver subprocess. `env` replaces the DKV_* variables of the inherited environment."""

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
            raise ConformanceError(f"cannot start driver {command[0]}: {error.strerror}") from error
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        self._stdin = process.stdin
        self._stdout = process.stdout
        self._stderr = process.stderr
        self.stdout_fd = self._stdout.fileno()
        self.stderr_fd = self._stderr.fileno()
        for descriptor in (self.stdout_fd, self.stderr_fd):
            os.set_blocking(descriptor, False)
        # With the default pipe size, a line of several megabytes would need one poll per 64 KiB.
        request_pipe_size(self.stdout_fd, _PIPE_BYTES)
        self._buffer = bytearray()
        self.stdout_closed = False
        self._is_ready = False  # Whether the driver has written its first JSON line.

    def send(self, line: dict[str, Any]) -> None:
        """Send a command. Raises `ConformanceError` if the driver has exited."""
        try:
            self._stdin.write(json.dumps(line).encode() + b"\n")
            self._stdin.flush()
        except OSError as error:
            raise ConformanceError(
                "cannot send a command to the driver: it has exited or closed its stdin"
            ) from error

    def read_lines(self) -> list[dict[str, Any]]:
        """Return the JSON objects that have arrived since the last call, without blocking.

        Any output before the first JSON line is treated like stderr.
        """
        try:
            data = os.read(self.stdout_fd, 1 << 20)
        except BlockingIOError:
            return []
        if not data:
            self.stdout_closed = True
            return []
        self._buffer += data
        if len(self._buffer) > _MAX_LINE_BYTES:
            raise ConformanceError(
                f"the driver printed more than {_MAX_LINE_BYTES:,} bytes without a newline"
            )
        *lines, self._buffer = self._buffer.split(b"\n")
        messages = []
        for line in lines:
            if self._is_ready or line.startswith(b"{"):
                if line.strip():
                    messages.append(_parse_line(bytes(line)))
                self._is_ready = True
            else:
                self._diagnostics += line + b"\n"
        return messages

    def read_stderr(self) -> bool:
        """Collect the available stderr output. Returns False at end of file."""
        try:
            data = os.read(self.stderr_fd, 1 << 16)
        except BlockingIOError:
            return True
        self._diagnostics = (self._diagnostics + data)[-_STDERR_BYTES:]
        return bool(data)

    @property
    def stderr(self) -> str:
        """The driver's most recent diagnostic output."""
        return self._diagnostics.decode(errors="replace").strip()

    def close_stdin(self) -> None:
        """Close the driver's stdin, which signals it to exit."""
        with contextlib.suppress(OSError):
            self._stdin.close()

    def exit_code(self) -> int | None:
        """Return the driver's exit code, or None if it is still running."""
        return self._process.poll()

    def kill(self) -> None:
        """Kill the driver and close its pipes."""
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
        raise ConformanceError(
            f"the driver printed a line that is not valid JSON: {line[:80]!r}"
        ) from error
    if type(message) is not dict:
        raise ConformanceError(
            f"the driver printed a line that is not a JSON object: {line[:80]!r}"
        )
    return message
