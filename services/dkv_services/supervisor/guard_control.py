"""Start a command under the watchdog in `guard`, extend its deadline, and collect its result.

The guard is a separate process, so it enforces the deadline even if this process hangs.
"""

import asyncio
import math
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import dkv
import dkv_services
from dkv._host.clock import lease_clock
from dkv._host.group_signals import GroupSignalDetector
from dkv._host.memory_file import create_memory_file
from dkv._host.original_environment import read_original_environment
from dkv._host.process_tree import ProcessTree
from dkv_services.supervisor import guard
from dkv_services.supervisor.programs import make_start_error
from dkv_services.tool_errors import OutcomeUnknownError

# A signal that went to the whole process group has already reached the command, and must not be
# delivered again. But timeout(1) and systemd signal processes one by one, so the others may get the
# signal slightly later. Wait this long before deciding whether the whole group got it.
_FORWARD_DELAY_S = 0.05
# These differ in an editable installation.
_PACKAGE_ROOTS = [str(Path(package.__path__[0]).parent) for package in (dkv, dkv_services)]
# The guard starts without site-packages, whose startup hooks take time and may start threads.
_GUARD_SCRIPT = (
    f"import sys; sys.path += {_PACKAGE_ROOTS!a}; "
    "from dkv_services.supervisor.guard import main; main(*sys.argv[1:])"
)


class GuardedCommand:
    """A running command that is terminated when its time runs out.

    Args:
        command: The program and its arguments.
        variables: Additional environment variables.
        get_remaining_s: Returns the seconds until the command must receive SIGTERM. If the result
            is infinite, there is no deadline, and processes that outlive the command are spared.
        grace_s: The time between SIGTERM and SIGKILL.
        stdin: The command's input, or None to inherit standard input.
    """

    def __init__(
        self,
        command: list[str],
        variables: dict[str, str],
        get_remaining_s: Callable[[], float],
        grace_s: float,
        stdin: bytes | None = None,
    ) -> None:
        self._program = command[0]
        self._get_remaining_s = get_remaining_s
        # The processes to kill if the guard dies.
        self._tree = ProcessTree() if get_remaining_s() < math.inf else None
        if self._tree:
            # If a shell started this process with `exec`, the shell's background jobs are now
            # children of this process. They do not belong to the command, so never kill them.
            self._tree.exclude_existing()

        guard_control_fd, self._control_fd = os.pipe()
        self._report_fd, guard_report_fd = os.pipe()
        os.set_blocking(self._control_fd, False)
        for fd in (guard_control_fd, guard_report_fd):
            os.set_inheritable(fd, True)
        guard_args = map(str, (guard_control_fd, guard_report_fd, grace_s, self._deadline()))
        stdin_fd = None if stdin is None else create_memory_file(stdin)
        environment = read_original_environment()
        for name, value in variables.items():
            environment[os.fsencode(name)] = os.fsencode(value)
        try:
            self._guard = subprocess.Popen(
                [sys.executable, "-P", "-S", "-c", _GUARD_SCRIPT, *guard_args, *command],
                stdin=stdin_fd,
                env=environment,
                # The arguments may refer to inherited descriptors, as with <(...).
                close_fds=False,
            )
        except OSError:
            os.close(self._control_fd)
            os.close(self._report_fd)
            raise
        finally:
            for fd in filter(None, (guard_control_fd, guard_report_fd, stdin_fd)):
                os.close(fd)

        # Detects signals that were sent to the whole process group, not just to this process.
        self._detector = GroupSignalDetector()
        self._forward_timers: dict[int, asyncio.TimerHandle] = {}  # Keyed by signal number.
        self._group_signals: set[int] = set()

    def send_deadline(self) -> None:
        """Send the current deadline to the guard."""
        self._send_control(signum=0, sent_to_group=False)

    def forward_signal(self, signum: int) -> None:
        """Ensure that a signal which this process received reaches the command exactly once."""

        def forward() -> None:
            del self._forward_timers[signum]
            old_detector = self._detector
            self._detector = GroupSignalDetector()
            self._group_signals |= old_detector.stop()
            self._send_control(signum, sent_to_group=signum in self._group_signals)
            self._group_signals.discard(signum)

        if signum not in self._forward_timers and self._guard.returncode is None:
            self.send_deadline()
            loop = asyncio.get_running_loop()
            self._forward_timers[signum] = loop.call_later(_FORWARD_DELAY_S, forward)

    async def wait(self) -> guard.CommandOutcome:
        """Keep the guard's deadline up to date until the command finishes, and return the outcome.

        Raises:
            ProgramStartError: The command could not be started.
            OutcomeUnknownError: The guard died, so the command was killed.
        """
        read_task = asyncio.create_task(
            asyncio.to_thread(os.read, self._report_fd, guard.REPORT_FORMAT.size)
        )
        while not read_task.done():
            self.send_deadline()
            if self._tree:
                self._tree.track()
            await asyncio.wait([read_task], timeout=guard.POLL_INTERVAL_S)
        for timer in self._forward_timers.values():
            timer.cancel()
        self._detector.close()
        self._guard.wait()
        os.close(self._control_fd)
        os.close(self._report_fd)
        if not read_task.result():
            await self._kill_orphans()
            message = f"{self._program} was killed because its watchdog process died"
            raise OutcomeUnknownError(f"{message}; its work may be incomplete")
        report = guard.CommandOutcome(*guard.REPORT_FORMAT.unpack(read_task.result()))
        if report.exit_code < 0:
            raise make_start_error(self._program, os.strerror(-report.exit_code))
        return report

    def _send_control(self, signum: int, *, sent_to_group: bool) -> None:
        if self._guard.returncode is None:
            message = guard.CONTROL_FORMAT.pack(self._deadline(), signum, sent_to_group)
            with suppress(BrokenPipeError, BlockingIOError):
                os.write(self._control_fd, message)

    def _deadline(self) -> float:
        # Read the clock first. If this process is paused between the two calls, the deadline then
        # comes out too early, which is safe. In the other order it would be too late.
        return lease_clock() + self._get_remaining_s()

    async def _kill_orphans(self) -> None:
        while self._tree and (pids := self._tree.scan()):
            guard.send_signal(signal.SIGKILL, *pids)
            await asyncio.sleep(guard.POLL_INTERVAL_S)
            for pid in pids:
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)
