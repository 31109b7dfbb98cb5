"""Receives the process's signals on a dedicated thread.

Python runs signal handlers only on the main thread, and a sleeping main thread is not woken if the
kernel delivers the signal to another thread. An ordinary handler could therefore miss SIGTERM.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable


class SignalThread(threading.Thread):
    """A thread that waits for signals.

    Create it on the main thread before starting other threads, so they inherit the signal mask.

    Args:
        signals: The signals to block and wait for.
        handle: Called on this thread with the number of each signal.
    """

    def __init__(self, signals: tuple[int, ...], handle: Callable[[int], None]) -> None:
        super().__init__(name="signals", daemon=True)
        self._signals = signals
        self._on_signal = handle
        self._keep_running = True
        signal.pthread_sigmask(signal.SIG_BLOCK, signals)

    def run(self) -> None:
        """Handle signals until `reexec` is called."""
        while self._keep_running:
            self._on_signal(signal.sigwait(self._signals))

    def reexec(self) -> None:
        """Replace the process with a new run of the same command line.

        No signal is lost: a signal that this thread has received is handled first, and a later
        signal stays pending until the new program waits for it. SIGHUP is used to wake the thread,
        so it must be among `signals` and harmless to handle.
        """
        self._keep_running = False
        os.kill(os.getpid(), signal.SIGHUP)
        self.join()
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def exit_with_signal(signum: int) -> None:
    """Terminate immediately through the signal's default action. Call this on the signal thread.

    Supervisors treat death by SIGTERM as a clean stop, but exit code 143 as a failure.
    """
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signum})
    signal.raise_signal(signum)
    os._exit(128 + signum)  # Reached for SIGINT, which Python's own handler catches.
