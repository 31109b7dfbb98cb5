"""Detects the signals that are sent to this process's whole process group.

The terminal, timeout(1), `kill -- -PGID` and systemd signal both `dkvctl` and the command that it
runs. If `dkvctl` forwarded such a signal, the command would receive it twice, and many programs
skip their cleanup on the second signal. The kernel does not reveal who else received a signal, so
an idle process in the same group serves as a detector.
"""

import os
import signal
import subprocess
import sys
from contextlib import suppress

_REPORT_SCRIPT = "import os, signal; os.read(0, 1); os.write(1, bytes(signal.sigpending()))"


class GroupSignalDetector:
    """An idle child process, in which the blocked signals sent to the process group stay pending.

    On Linux the process is `cat`, so that `pkill python` does not match it. Without `cat`, no group
    signal is detected. macOS does not reveal another process's pending signals, so there the child
    is a Python process that reports its own.
    """

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._has_proc = _read_pending_signals(os.getpid()) is not None
        command = ["cat"] if self._has_proc else [sys.executable, "-ISc", _REPORT_SCRIPT]
        with suppress(OSError):
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
            )

    def stop(self) -> set[int]:
        """Stop the process, and return the signals that it received."""
        signums: set[int] = set()
        if self._process is None:
            return signums
        if self._has_proc:
            signums = _read_pending_signals(self._process.pid) or signums
        else:
            self._process.send_signal(signal.SIGCONT)  # A stopped child could not respond.
            signums = set(self._process.communicate()[0])
        self.close()
        return signums

    def close(self) -> None:
        """Kill the process."""
        if self._process is not None:
            with self._process as process:
                process.kill()
            self._process = None


def _read_pending_signals(pid: int) -> set[int] | None:
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            bits = int(file.read().partition(b"ShdPnd:")[2].split()[0], 16)
    except FileNotFoundError, PermissionError:
        return None
    return {signum for signum in range(1, signal.NSIG) if bits >> (signum - 1) & 1}
