"""Receive signals in an event loop, and detect whether they went to the whole process group.

The terminal, timeout(1), `kill -- -PGID` and systemd signal both `dkvctl` and the command that it
runs. If `dkvctl` forwarded such a signal, the command would receive it twice, and many programs
skip their cleanup on the second signal. Linux does not reveal who else received a signal, so an
idle process in the same group serves as a detector.
"""

import asyncio
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

from dkv.supervisor.guard import pending_signals

_HANDLED_SIGNALS = (
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
)


def receive_signals(handler: Callable[[int], None]) -> None:
    """Call `handler(signum)` in the running event loop for each signal, until the process exits.

    Must be called before any other thread is started. Ignored signals, as under `nohup`, stay
    ignored. The other signals are blocked, and child processes inherit that mask.
    """
    loop = asyncio.get_running_loop()
    signums = [
        signum for signum in _HANDLED_SIGNALS if signal.getsignal(signum) is not signal.SIG_IGN
    ]
    signal.pthread_sigmask(signal.SIG_BLOCK, signums)

    def wait() -> None:
        with suppress(RuntimeError):  # The event loop has been closed.
            while True:
                loop.call_soon_threadsafe(handler, signal.sigwait(signums))

    Thread(target=wait, daemon=True).start()


class GroupSignalDetector:
    """An idle child process, in which the blocked signals sent to the process group stay pending.

    The process is `cat` rather than Python, so that `pkill dkvctl` and `pkill python` do not match
    it. On a system without `cat`, no group signal is detected.
    """

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        with suppress(OSError):
            self._process = subprocess.Popen(["cat"], stdin=subprocess.PIPE)

    def stop(self) -> set[int]:
        """Kill the process, and return the signals that it received."""
        if self._process is None:
            return set()
        with self._process as process:
            signums = pending_signals(process.pid)
            process.kill()
        self._process = None
        return signums
