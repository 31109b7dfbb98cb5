"""Signal handling that also works on Windows, which has few signals and no signal masks."""

import signal
import sys
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

T = TypeVar("T")


def existing_signals(*names: str) -> list[signal.Signals]:
    """Return the signals with these names, such as "SIGHUP", that this platform has."""
    return [signal.Signals[name] for name in names if hasattr(signal, name)]


def call_with_signals_blocked(function: Callable[[], T]) -> T:
    """Call a function while all signals are blocked. Threads that it starts keep them blocked."""
    if sys.platform == "win32":
        result = function()
    else:
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            result = function()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
    return result


def add_signal_handlers(
    loop: "AbstractEventLoop", signums: Iterable[int], handler: Callable[[int], object]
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
