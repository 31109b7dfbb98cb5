"""Helpers for tests that drive slow external tools, such as Docker, kubectl and psql."""

import subprocess
from collections.abc import Callable
from typing import Any

from tests.support.waiting import wait_until

RETRY_TIMEOUT_S = 300


class MissingPrerequisiteError(Exception):
    """This machine lacks something that a test needs. The message is the reason for skipping."""


def run(*command: str, **options: Any) -> str:
    """Run a command and return its stripped standard output. `options` go to `subprocess.run`.

    Raises:
        AssertionError: The command failed. The message includes the end of its output.
    """
    options = {"capture_output": True, "check": False, "timeout": 900, **options}
    result = subprocess.run(command, **options)
    stdout: str = (result.stdout or b"").decode(errors="replace")
    stderr: str = (result.stderr or b"").decode(errors="replace")
    assert result.returncode == 0, (
        f"{' '.join(command)} exited with code {result.returncode}:\n"
        f"{stdout[-2000:]}{stderr[-2000:]}"
    )
    return stdout.strip()


def eventually[T](attempt: Callable[[], T | None], description: str) -> T:
    """Like `wait_until` with a long timeout, but also retry if a command or assertion fails."""
    last_error: AssertionError | None = None

    def try_once() -> T | None:
        nonlocal last_error
        try:
            return attempt()
        except AssertionError as error:
            last_error = error
            return None

    try:
        return wait_until(try_once, description, timeout_s=RETRY_TIMEOUT_S, interval_s=0.5)
    except AssertionError as timeout:
        raise timeout from last_error
