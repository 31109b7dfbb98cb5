"""`Child`: the parent's side of one child process, and of its guard."""

import asyncio
import math
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

from dkv._errors import Misconfigured
from dkv._guard.control import IMPORT_PREAMBLE, GuardProcess, to_deadline
from dkv._guard.guard import CommandOutcome
from dkv._host.clock import lease_clock
from dkv._host.platforms import defer_signals
from dkv._host.process_tree import ProcessTree
from dkv.recipes._work_queue.processes.messages import (
    Ready,
    Run,
    Start,
    StartFailed,
    encode,
    pop_message,
)

# The packages around `child_main` export the whole library, so a child makes their imports lazy.
# Elsewhere they are eager, because a test may be faking the time or the files at a first use.
_SCRIPT = f"""{IMPORT_PREAMBLE}
import dkv._security.errors
mode = sys.get_lazy_imports()
sys.set_lazy_imports("all")
sys.set_lazy_imports_filter(lambda importer, name, names: name not in sys.modules)
__import__("dkv.client"), __import__("dkv.recipes._work_queue.processes")
sys.set_lazy_imports_filter(None)
sys.set_lazy_imports(mode)
from dkv.recipes._work_queue.processes.child_main import main
main(int(sys.argv.pop()))
"""
# Under an infinite deadline, the guard would spare the processes that outlive the child.
_NO_DEADLINE = sys.float_info.max
# Two readings of the same deadline differ by less, so the guard is told only of real changes.
_DEADLINE_PRECISION_S = 0.001
# A child that is told to exit has this long for its threads and exit handlers.
_EXIT_TIMEOUT_S = 5.0
_READ_BYTES = 2**16


class Child(asyncio.BufferedProtocol):
    """Starts a child under a guard. Call `wait_until_ready` next.

    Args:
        start: The child's first message.
        tree: This process's descendants.

    Attributes:
        is_usable: Whether the child is ready, and is not known to be dead or ending.
        has_ended: Set once it and all its descendants are gone.

    Raises:
        OSError: No process could be started.
    """

    def __init__(self, start: Start, tree: ProcessTree) -> None:
        self.is_usable = False
        self.has_ended = asyncio.Event()
        self._is_ending = False
        self._outcome: CommandOutcome | None = None
        self._has_unread_job = False
        self._has_answered = False
        self._is_garbled = False
        self._deadline = _NO_DEADLINE
        self._get_remaining_s: Callable[[], float] | None = None
        self._transport: asyncio.Transport | None = None
        self._buffer = memoryview(bytearray(_READ_BYTES))
        self._received = bytearray()
        self._messages: asyncio.Queue[object] = asyncio.Queue()
        self._is_disconnected = asyncio.Event()
        ours, theirs = socket.socketpair()
        try:
            with defer_signals():  # The guard keeps them blocked.
                self._guard = GuardProcess(
                    [sys.executable, "-P", "-c", _SCRIPT, str(theirs.fileno())],
                    {os.fsencode(name): os.fsencode(text) for name, text in os.environ.items()},
                    deadline=self._deadline,
                    grace_s=0,
                    tree=tree,
                    stdin=subprocess.DEVNULL,
                    only_fds=[theirs.fileno()],
                )
        except OSError:
            ours.close()
            theirs.close()
            raise
        self._task = asyncio.create_task(self._supervise(ours, theirs, start))

    async def wait_until_ready(self) -> None:
        """Wait until the child has imported the application, or raise `Misconfigured`."""
        message = await self.receive()
        if isinstance(message, Ready):
            self.is_usable = not self._is_ending
            return
        self.kill()
        await self.has_ended.wait()
        if isinstance(message, StartFailed):
            raise Misconfigured(message.message)
        raise Misconfigured(f"a child process ended while it was starting: {self.describe_end()}")

    def start_job(self, run: Run, get_remaining_s: Callable[[], float]) -> None:
        """Send a job, which is killed once the seconds that a function returns have run out."""
        self._get_remaining_s = get_remaining_s
        self._has_answered = False
        self.renew()
        if not self._is_ending:
            self.send(run)
        else:
            self._has_unread_job = True

    def end_job(self) -> None:
        """Let the next `renew` lift the deadline, unless another job has come by then."""
        self._get_remaining_s = None

    def renew(self) -> None:
        """Bring the guard's deadline up to date. Call this several times per renewal of a lease."""
        deadline = to_deadline(self._get_remaining_s) if self._get_remaining_s else math.inf
        deadline = min(deadline, _NO_DEADLINE)
        if abs(deadline - self._deadline) > _DEADLINE_PRECISION_S and not self._is_ending:
            self._deadline = deadline
            self._guard.send(deadline)

    def send(self, message: object) -> None:
        """Send a message, unless the child has ended."""
        if self._transport and not self._transport.is_closing():
            self._transport.write(encode(message))

    async def receive(self) -> object | None:
        """Return the child's next message, or None once `has_ended` is set and none is left."""
        with suppress(asyncio.QueueShutDown):
            return await self._messages.get()
        return None

    def kill(self) -> None:
        """Kill the child and its descendants. Wait for `has_ended` to know that they are gone."""
        self._mark_as_ending()
        self._guard.expire()

    def retire(self) -> None:
        """Let a child without a job exit, and kill it if that takes long."""
        if self.is_usable and self._transport:
            self._mark_as_ending()
            self._transport.write_eof()
            self._guard.send(lease_clock() + _EXIT_TIMEOUT_S)
        elif not self._is_ending:
            self.kill()

    @property
    def has_missed_job(self) -> bool:
        """Whether the child has ended without reading its last job, which thus has not started."""
        return self._has_unread_job and not self._has_answered

    @property
    def was_killed_by_guard(self) -> bool:
        """Whether the child has ended because of `kill` or its deadline."""
        return bool(self._outcome and self._outcome.timed_out and not self._is_garbled)

    def describe_end(self) -> str:
        """Say how the child has ended, as in "killed by SIGKILL"."""
        if self._is_garbled:
            return "killed because its message to the worker was unreadable"
        if self._outcome is None:
            return "killed because its guard died"
        if self._outcome.timed_out:
            return "killed because the worker did not confirm its claim in time"
        if signum := self._outcome.signum:
            with suppress(ValueError):
                return f"killed by {signal.Signals(signum).name}"
            return f"killed by signal {signum}"
        if self._outcome.exit_code < 0:
            return f"not started: {os.strerror(-self._outcome.exit_code)}"
        return f"exited with code {self._outcome.exit_code}"

    def get_buffer(self, sizehint: int) -> memoryview:
        """Tell the transport where to put what it reads."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Collect the messages that are complete."""
        self._has_answered = True
        self._received += self._buffer[:nbytes]
        try:
            while (message := pop_message(self._received)) is not None:
                self._messages.put_nowait(message)
        except Exception:  # A handler has written to a descriptor that is not its own.
            self._is_garbled = True
            self.kill()

    def connection_lost(self, exc: Exception | None) -> None:
        """Note that all messages have been read, and end a child that has not ended yet."""
        self._is_disconnected.set()
        self.kill()

    def _mark_as_ending(self) -> None:
        self.is_usable = False
        self._is_ending = True

    async def _supervise(self, ours: socket.socket, theirs: socket.socket, start: Start) -> None:
        # The parent keeps the child's socket open too, to see what the child has left unread.
        with theirs:
            loop = asyncio.get_running_loop()
            self._transport, _ = await loop.create_connection(lambda: self, sock=ours)
            self.send(start)
            self._outcome = await self._guard.wait()
            self._mark_as_ending()
            self._has_unread_job |= _has_unread_data(theirs)
            with suppress(OSError):
                theirs.shutdown(socket.SHUT_RDWR)
            await self._is_disconnected.wait()
        self.has_ended.set()
        self._messages.shutdown()


def _has_unread_data(connection: socket.socket) -> bool:
    """Return whether a socket that nobody else uses any more has something to read."""
    connection.setblocking(False)
    try:
        return bool(connection.recv(1, socket.MSG_PEEK))
    except OSError:
        return False
