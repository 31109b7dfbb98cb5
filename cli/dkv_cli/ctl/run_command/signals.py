"""Receive signals in an event loop, and find out whether the whole job has got them.

The terminal, `timeout`, `kill -- -PGID` and systemd signal `dkvctl` and its command. If `dkvctl`
passed such a signal on, the command would get it twice, and many programs then skip their clean-up.
Linux does not tell a process who else was signalled, so a bystander in the same job shows that.
"""

import asyncio
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

from dkv_cli.ctl.run_command.guard import pending_signals

_ALL = signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2


def receive_signals(receiver: Callable[[int], None]) -> None:
    """Call `receiver(number)` for each signal, until the process ends. No other thread may exist
    yet. Signals that are ignored, as under `nohup`, stay so. The others are blocked, also in
    processes that are started later."""
    loop = asyncio.get_running_loop()
    numbers = [number for number in _ALL if signal.getsignal(number) is not signal.SIG_IGN]
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def wait() -> None:
        with suppress(RuntimeError):  # the loop has ended
            while True:
                loop.call_soon_threadsafe(receiver, signal.sigwait(numbers))

    Thread(target=wait, daemon=True).start()


class Bystander:
    """An idle process in the job of `dkvctl`, in which blocked signals stay pending.

    It is `cat` and not Python, so that `pkill dkvctl` and `pkill python` do not reach it. On a
    system without `cat`, no signal counts as one for the job."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        with suppress(OSError):
            self._process = subprocess.Popen(["cat"], stdin=subprocess.PIPE)

    def leave(self) -> set[int]:
        """End the process. Returns the numbers of the signals that it has got."""
        if self._process is None:
            return set()
        with self._process as process:
            got = pending_signals(process.pid)
            process.kill()
        self._process = None
        return got
