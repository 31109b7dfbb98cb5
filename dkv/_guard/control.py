"""Start a command under the watchdog in `guard`, extend its deadline, and collect its result.

The guard is a separate process, so it enforces the deadline even if this process hangs.
"""

import asyncio
import concurrent.futures.thread  # noqa: F401 (`to_thread` would import it while cleaning up)
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from dkv._compat import timers
from dkv._guard import guard
from dkv._guard.guard import CommandOutcome
from dkv._host.clock import lease_clock
from dkv._host.process_tree import ProcessTree

# Lets a script import this copy of dkv, even without site-packages.
IMPORT_PREAMBLE = f"import sys; sys.path.append({str(Path(__file__).parents[2])!a}); "
# The guard starts without site-packages, whose startup hooks take time and may start threads.
_GUARD_SCRIPT = IMPORT_PREAMBLE + "from dkv._guard.guard import main; main(*sys.argv[1:])"
# The guards that this process has started and not yet reaped.
_guard_pids: set[int] = set()


def to_deadline(get_remaining_s: Callable[[], float]) -> float:
    """Return the time on `lease_clock` at which the remaining seconds will have passed."""
    # Read the clock first. If this process is paused between the two calls, the deadline then
    # comes out too early, which is safe. In the other order it would be too late.
    return lease_clock() + get_remaining_s()


def track_descendants() -> ProcessTree:
    """Return the processes to kill if a guard dies. Call its `track` while guards run."""
    tree = ProcessTree()
    # If a shell started this process with `exec`, the shell's background jobs are now children of
    # this process. They do not belong to a command, so never kill them.
    tree.exclude_existing()
    return tree


class GuardProcess:
    """A running guard, with its command.

    Args:
        command: The program and its arguments.
        environment: Its environment variables.
        deadline: When it receives SIGTERM, on `lease_clock`. If that is infinite, processes that
            outlive the command are spared.
        grace_s: The time between SIGTERM and SIGKILL. With 0, only SIGKILL is sent.
        tree: The result of `track_descendants`, or None to kill nothing if the guard dies.
        stdin: The descriptor of the command's input, or None to inherit standard input.
        only_fds: If given, the command inherits no other descriptors than these and the standard
            ones, and is outside this process's session, so that the terminal sends it no signals.

    Raises:
        OSError: The guard could not be started.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[bytes, bytes],
        *,
        deadline: float,
        grace_s: float,
        tree: ProcessTree | None,
        stdin: int | None = None,
        only_fds: Sequence[int] = (),
    ) -> None:
        self._tree = tree
        guard_control_fd, control_fd = os.pipe()
        self._report_fd, guard_report_fd = os.pipe()
        os.set_blocking(control_fd, False)
        guard_fds = (guard_control_fd, guard_report_fd)
        for fd in guard_fds:
            os.set_inheritable(fd, True)
        guard_args = map(str, (*guard_fds, grace_s, deadline))
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-S", "-c", _GUARD_SCRIPT, *guard_args, *command],
                stdin=stdin,
                env=environment,
                # Otherwise the arguments may refer to inherited descriptors, as with <(...).
                close_fds=bool(only_fds),
                pass_fds=(*guard_fds, *only_fds) if only_fds else (),
                start_new_session=bool(only_fds),
            )
        except OSError:
            os.close(control_fd)
            os.close(self._report_fd)
            raise
        finally:
            for fd in guard_fds:
                os.close(fd)
        self._control_fd: int | None = control_fd
        _guard_pids.add(self._process.pid)

    @property
    def is_running(self) -> bool:
        """Whether `wait` has not yet seen the guard exit."""
        return self._process.returncode is None

    def send(self, deadline: float, signum: int = 0, *, sent_to_group: bool = False) -> None:
        """Replace the deadline, and forward a signal unless the command has received it."""
        if self._control_fd is not None:
            message = guard.CONTROL_FORMAT.pack(deadline, signum, sent_to_group)
            with suppress(BrokenPipeError, BlockingIOError):
                os.write(self._control_fd, message)

    def expire(self) -> None:
        """Let the deadline pass now, and for good."""
        if self._control_fd is not None:
            os.close(self._control_fd)
            self._control_fd = None
            if self.is_running:  # A guard that someone has stopped could not act.
                guard.send_signal(signal.SIGCONT, self._process.pid)

    async def wait(self) -> CommandOutcome | None:
        """Wait until the command and its descendants are gone. Call this once.

        Returns:
            The outcome, or None if the guard died, so that the command had to be killed.
        """
        loop = asyncio.get_running_loop()
        has_report = asyncio.Event()
        loop.add_reader(self._report_fd, has_report.set)
        try:
            await has_report.wait()
        finally:
            loop.remove_reader(self._report_fd)
        report = os.read(self._report_fd, guard.REPORT_FORMAT.size)
        os.close(self._report_fd)
        await asyncio.to_thread(self._process.wait)
        _guard_pids.discard(self._process.pid)
        self.expire()
        if not report:
            await self._kill_orphans()
            return None
        return CommandOutcome(*guard.REPORT_FORMAT.unpack(report))

    async def _kill_orphans(self) -> None:
        while self._tree and (pids := self._tree.scan(sparing=_guard_pids)):
            guard.send_signal(signal.SIGKILL, *pids)
            await timers.sleep(guard.POLL_INTERVAL_S)
            for pid in pids:
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)
