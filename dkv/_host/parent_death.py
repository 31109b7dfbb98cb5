"""Kills a child process when its parent dies, even if the parent gets no chance to clean up.

On Linux the child asks the kernel for this. Elsewhere a small watchdog process does it.
"""

import ctypes
import os
import signal
import subprocess
import sys
from contextlib import suppress

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_prctl = None if sys.platform == "win32" else getattr(ctypes.CDLL(None), "prctl", None)
# The second `read` fails at end of file, which means that the parent has died. The watchdog runs in
# the background, so that it is not among the children that the parent waits for.
_WATCHDOG_SCRIPT = 'exec 3<&0; (read -r pid && { read -r line || kill -KILL "$pid"; }) <&3 &'


def die_with_parent() -> None:
    """Have Linux kill this process when its parent dies."""
    _set_option(_PR_SET_PDEATHSIG, signal.SIGKILL)


def adopt_orphans() -> bool:
    """Replace init as the new parent of orphaned descendants. Return whether that is supported."""
    return _set_option(_PR_SET_CHILD_SUBREAPER, 1)


def _set_option(option: int, value: int) -> bool:
    if _prctl is None:
        return False
    if _prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
        os.write(2, b"warning: this system refuses prctl(2), so processes may be left running\n")
        return False
    return True


class ParentWatchdog:
    """Kills one child when this process dies. Create it before the child.

    Pass `register_self` as the child's `preexec_fn`. A multithreaded parent cannot, so it calls
    `register`, and its child calls `die_with_parent`.
    """

    def __init__(self) -> None:
        self._parent_pid = os.getpid()
        self._pipe: int | None = None
        if _prctl is not None:
            return
        # Keeping the read end open spares the child a SIGPIPE if the watchdog has been killed.
        self._reader, self._pipe = os.pipe()
        with suppress(OSError):  # If no process can be started, the child's start reports that.
            subprocess.run(
                ["/bin/sh", "-c", _WATCHDOG_SCRIPT],
                stdin=self._reader,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )

    def register(self, pid: int) -> None:
        """Tell the watchdog which process to kill."""
        if self._pipe is not None:
            os.write(self._pipe, b"%d\n" % pid)

    def register_self(self) -> None:
        """Register the calling child, between fork and exec."""
        die_with_parent()
        if os.getppid() != self._parent_pid:  # The parent has already died.
            os._exit(1)
        self.register(os.getpid())

    def close(self) -> None:
        """Stop the watchdog. Call this once the child has exited, because its pid may be reused."""
        if self._pipe is not None:
            os.write(self._pipe, b"\n\n")  # Two lines, in case no child was registered.
            os.close(self._pipe)
            os.close(self._reader)
            self._pipe = None
