"""Receive signals in an event loop."""

import asyncio
import signal
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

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
