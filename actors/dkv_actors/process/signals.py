"""Receives signals to the process on a thread of its own.

Python runs signal handlers on the main thread, which goes on sleeping if the kernel delivers the
signal to another thread. So a node sometimes ignored SIGTERM: this happened when the thread of a
health probe ended at the same moment.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable


class SignalThread(threading.Thread):
    """The thread. Create it on the main thread before any other thread: all later threads inherit
    the signals that it blocks."""

    def __init__(self, numbers: tuple[int, ...], handle: Callable[[int], None]) -> None:
        """`handle` is called on this thread, with the number of each signal."""
        super().__init__(name="signals", daemon=True)
        self._numbers = numbers
        self._on_signal = handle
        self._is_wanted = True
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def run(self) -> None:
        while self._is_wanted:
            self._on_signal(signal.sigwait(self._numbers))

    def reexec(self) -> None:
        """Replace the process by `exec` of its own command line. No signal is lost: one that this
        thread has taken is handled first, and a later one stays blocked until the new program
        waits for it. SIGHUP wakes the thread, so it must be one of its signals, and harmless."""
        self._is_wanted = False
        os.kill(os.getpid(), signal.SIGHUP)
        self.join()
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def exit_with_signal(number: int) -> None:
    """End the process at once, as if by this signal. Supervisors accept that as an orderly end, but
    take exit code 143 for a failure. Call this on the signals' thread."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
    signal.raise_signal(number)
    os._exit(128 + number)  # for SIGINT, which Python handles itself without ending
