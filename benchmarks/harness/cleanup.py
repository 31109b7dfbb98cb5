"""Ensures that a benchmark stops its nodes and deletes its data, even when interrupted."""

import signal
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness import machine

_EXIT_INTERRUPTED = 128 + signal.SIGINT


def create_scratch_directory(stack: ExitStack) -> Path:
    """Create a directory that is removed when `stack` closes.

    Raises:
        SetupError: The directory is on an in-memory file system.
    """
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dkv-bench-")))
    machine.check_disk(directory)
    return directory


def run(main: Callable[[], None]) -> None:
    """Run `main` so that Ctrl-C and SIGTERM both unwind its context managers."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        main()
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(_EXIT_INTERRUPTED)
