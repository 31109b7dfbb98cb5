"""Signal handling that also works on Windows, which has few signals and no signal masks."""

import os
import signal
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from threading import Thread
from typing import Any
lazy from asyncio import AbstractEventLoop

_USER_SIGNALS = ("SIGINT", "SIGQUIT", "SIGBREAK", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2")


def existing_signals(*names: str) -> list[signal.Signals]:
    """Return the signals with these names, such as "SIGHUP", that this platform has."""
    return [signal.Signals[name] for name in names if hasattr(signal, name)]


def add_signal_handlers(
    loop: AbstractEventLoop, signums: Iterable[int], handler: Callable[[int], object]
) -> None:
    """Call `handler(signum)` on the loop for each of these signals, until the loop is closed."""

    def forward(signum: int, _frame: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(handler, signum)

    for signum in signums:
        try:
            loop.add_signal_handler(signum, handler, signum)
        except NotImplementedError:
            signal.signal(signum, forward)


def leave_stopping_to_parent() -> None:
    """Keep the signals that stop a worker from this child, whose parent decides when it ends.

    The child gets a session of its own, and outlasts a SIGTERM that is sent to every process. Its
    own children react to signals as usual, which they would not if it ignored them.
    """

    def outlast(_signum: int, _frame: object) -> None:
        pass

    def restore(previous: dict[signal.Signals, Any]) -> None:
        for signum, handler in previous.items():
            if signal.getsignal(signum) is outlast:
                signal.signal(signum, handler)

    if sys.platform != "win32":
        os.setsid()
        signums = (signal.SIGTERM, signal.SIGINT)
        previous = {signum: signal.signal(signum, outlast) for signum in signums}
        for signum in signums:
            signal.siginterrupt(signum, False)
        os.register_at_fork(after_in_child=lambda: restore(previous))


def receive_signals(loop: AbstractEventLoop, handler: Callable[[int], None]) -> None:
    """Call `handler(signum)` on the loop for each signal from a user, until the process exits.

    Must be called before any other thread is started. Ignored signals, as under `nohup`, stay
    ignored. The other signals are blocked, and child processes inherit that mask.
    """
    signums = [
        signum
        for signum in existing_signals(*_USER_SIGNALS)
        if signal.getsignal(signum) is not signal.SIG_IGN
    ]
    if sys.platform == "win32":
        add_signal_handlers(loop, signums, handler)
    else:
        signal.pthread_sigmask(signal.SIG_BLOCK, signums)

        def wait() -> None:
            with suppress(RuntimeError):  # The event loop has been closed.
                while True:
                    loop.call_soon_threadsafe(handler, signal.sigwait(signums))

        Thread(target=wait, daemon=True).start()
