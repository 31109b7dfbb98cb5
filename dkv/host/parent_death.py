"""Kills a child process when its parent dies, even if the parent gets no chance to clean up.

On Linux the child asks the kernel for this. Elsewhere the parent starts a watchdog. Portable code
does both: the child calls `die_with_parent`, and the parent creates a `ParentWatchdog`.
"""

import ctypes
import os
import signal
import subprocess
from contextlib import suppress

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_prctl = getattr(ctypes.CDLL(None), "prctl", None)
# `read` fails at end of file, which means that the parent has died. The watchdog runs in the
# background, so that it is not among the children that the parent waits for.
_WATCHDOG_SCRIPT = 'exec 3<&0; (read -r line <&3 || kill -KILL "$0") &'


def die_with_parent(parent_pid: int) -> None:
    """Have Linux kill this process when its parent dies. Exit if that has already happened."""
    _set_option(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent_pid:
        os._exit(1)


def adopt_orphans() -> bool:
    """Replace init as the new parent of orphaned descendants. Return whether that is supported."""
    return _set_option(_PR_SET_CHILD_SUBREAPER, 1)


def _set_option(option: int, value: int) -> bool:
    return _prctl is not None and _prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))) == 0


class ParentWatchdog:
    """Kills a child when this process dies. Does nothing on Linux, where the kernel does that."""

    def __init__(self, child_pid: int) -> None:
        self._pipe: int | None = None
        if _prctl is not None:
            return
        reader, self._pipe = os.pipe()
        # The child is already running, so the caller must go on even if no process can be started.
        with suppress(OSError):
            subprocess.run(
                ["/bin/sh", "-c", _WATCHDOG_SCRIPT, str(child_pid)],
                stdin=reader,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        os.close(reader)

    def close(self) -> None:
        """Stop the watchdog. Call this once the child has exited, because its pid may be reused."""
        if self._pipe is not None:
            with suppress(BrokenPipeError):
                os.write(self._pipe, b"\n")
            os.close(self._pipe)
            self._pipe = None
