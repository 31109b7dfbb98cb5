"""The scratch folder of a measurement, and cleaning up however it ends."""

import signal
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness import machine

_INTERRUPTED = 128 + signal.SIGINT


def scratch(stack: ExitStack) -> Path:
    """Create a folder on a disk that is removed when the stack closes. Unfit: it would be in
    memory."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dkv-bench-")))
    machine.check_disk(directory)
    return directory


def run(main: Callable[[], None]) -> None:
    """Run `main`. Ctrl-C and SIGTERM leave through all its contexts, which end nodes and delete
    data."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        main()
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(_INTERRUPTED)
