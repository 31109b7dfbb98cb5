"""Receives signals to the process on a thread of its own.

Python runs signal handlers on the main thread, which goes on sleeping if the kernel delivers the
signal to another thread. So a node sometimes ignored SIGTERM: this happened when the thread of a
health probe ended at the same moment.
"""

import os
import signal
import threading
from collections.abc import Callable


class SignalThread(threading.Thread):
    """The thread. Create it on the main thread before any other thread: all later threads inherit
    the signals that it blocks."""

    def __init__(self, numbers: tuple[int, ...], handle: Callable[[int], None]) -> None:
        """`handle` is called on this thread, with the number of each signal."""
        super().__init__(name="signals", daemon=True)
        self._numbers, self._handle = numbers, handle
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def run(self) -> None:
        while True:
            self._handle(signal.sigwait(self._numbers))


def end_by(number: int) -> None:
    """End the process at once, as if by this signal. Supervisors accept that as an orderly end, but
    take exit code 143 for a failure. Call this on the signals' thread."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
    signal.raise_signal(number)
    os._exit(128 + number)  # for SIGINT, which Python handles itself without ending
