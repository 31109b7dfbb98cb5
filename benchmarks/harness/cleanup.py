"""Ensures that a benchmark stops its nodes and deletes its data, even when interrupted."""

import signal
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness import machine
from tests.support.host.isolation import isolated

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def create_scratch_directory(stack: ExitStack) -> Path:
    """Create a directory that is removed when `stack` closes.

    Raises:
        SetupError: The directory is on an in-memory file system.
    """
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dkv-bench-")))
    machine.check_disk(directory)
    return directory


def _exit_on_signal(signal_number: int, _frame: object) -> None:
    # A second Ctrl-C must not interrupt the cleanup.
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    sys.exit(128 + signal_number)


def run(main: Callable[[], None]) -> None:
    """Run `main` in isolation. Ctrl-C, SIGTERM and a hangup all unwind its context managers."""
    for number in _STOP_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # For example, under `nohup`.
            signal.signal(number, _exit_on_signal)
    with isolated():
        main()
