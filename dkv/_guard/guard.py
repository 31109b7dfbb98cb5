"""The guard: a watchdog that runs a command and kills its process tree at a deadline.

The owner extends the deadline each time it renews its lease, so the command is also terminated if
the owner is killed, stopped or stuck. On Linux, processes cannot escape through `setsid` or a
double fork. Without a deadline (`dkvctl watch`), the command may leave processes running, such as a
service that it has started.

The command stays in the process group in which the guard starts, and so keeps the terminal. The
guard leaves the owner's group, so that neither Ctrl-Z nor a signal to the whole group reaches it.

The guard runs without site-packages, and must import only the standard library and `dkv._host`.

A process group of the command's own would not hold children that leave it, and would take the
terminal from the rest of a pipeline. A cgroup takes privileges that users and containers lack.
"""

import math
import os
import select
import signal
import struct
import subprocess
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from dkv._host.clock import lease_clock
from dkv._host.original_environment import read_original_environment
from dkv._host.parent_death import ParentWatchdog
from dkv._host.process_tree import ProcessTree

# From the owner to the guard: the deadline, a signal to forward (0 for none), and whether the whole
# process group has already received that signal.
CONTROL_FORMAT = struct.Struct("di?")
# From the guard to the owner: the fields of `CommandOutcome`.
REPORT_FORMAT = struct.Struct("i??i")
# Waits are kept short, because their timeouts do not advance while the machine is suspended.
POLL_INTERVAL_S = 0.1
# After the command exits, children such as `tee` get this long to finish.
_LINGER_S = 0.5
# As in shells, a process killed by signal N has the exit code 128 + N.
_SIGNAL_EXIT_BASE = 128


class CommandOutcome(NamedTuple):
    """The outcome of a command.

    Attributes:
        exit_code: The command's exit code, or the negated errno if it could not be started.
        timed_out: Whether the deadline passed before the command exited.
        killed_processes: Whether the guard had to terminate any process.
        signum: The signal that ended the command, or 0.
    """

    exit_code: int
    timed_out: bool = False
    killed_processes: bool = False
    signum: int = 0


def send_signal(signum: int, *pids: int) -> None:
    """Signal processes, ignoring those that have exited or belong to another user."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


class Guard:
    """Runs one command and enforces its deadline.

    Args:
        control_fd: The pipe on which the owner sends control messages.
        grace_s: The time between SIGTERM and SIGKILL.
        deadline: When to send SIGTERM, on `lease_clock`. May be infinite.
    """

    def __init__(self, control_fd: int, grace_s: float, deadline: float) -> None:
        self._control_fd = control_fd
        self._grace_s = grace_s
        self._deadline = deadline
        self._command_pid = 0  # 0 while the command is not running.
        self._outcome = CommandOutcome(exit_code=0)
        # Each signal to forward, and whether the whole group has received it.
        self._pending_signals: list[tuple[int, bool]] = []
        self._linger_deadline = math.inf
        self._owner_pgid = os.getpgrp()
        # Whether the owner has given the guard a session of its own, as a process worker does.
        self._is_detached = self._owner_pgid == os.getpid()
        self._watchdog = ParentWatchdog()
        self._tree = ProcessTree()
        wakeup_read_fd, wakeup_write_fd = os.pipe()
        os.set_blocking(wakeup_write_fd, False)
        os.set_blocking(control_fd, False)
        self._poll = select.poll()
        for fd in (control_fd, wakeup_read_fd):
            self._poll.register(fd, select.POLLIN)
        signal.set_wakeup_fd(wakeup_write_fd, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})

    def run(self, command: list[str]) -> CommandOutcome:
        """Run the command. If there is a deadline, return only when all its processes are gone."""
        self._read_control()
        if self._must_terminate():
            return CommandOutcome(exit_code=0, timed_out=True)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
        try:
            process = _start_command(command, self._watchdog)
        except OSError as error:
            self._watchdog.close()
            return CommandOutcome(exit_code=-(error.errno or 1))
        self._command_pid = process.pid
        if not self._is_detached:
            os.setsid()
        while self._reap():
            self._forward_signals()
            if self._must_terminate():
                # Without a deadline, leftover processes may keep running. After Ctrl-C they must
                # not, so dkvctl then sets a deadline. But Ctrl-C also reaches the command, which
                # may exit first. Deciding only after `_LINGER_S` gives dkvctl time to react.
                if self._deadline == math.inf:
                    break
                timed_out = bool(self._command_pid)
                self._terminate_all(kill_at=self._terminate_at + self._grace_s)
                return self._outcome._replace(timed_out=timed_out, killed_processes=True)
            self._tree.track()
            self._wait(self._terminate_at)
        return self._outcome

    @property
    def _terminate_at(self) -> float:
        return min(self._deadline, self._linger_deadline)

    def _must_terminate(self) -> bool:
        # If this process was slow to start or to run, later deadlines are waiting in the pipe.
        while lease_clock() >= self._terminate_at:
            if not self._read_control():
                return True
        return False

    def _terminate_all(self, kill_at: float) -> None:
        if self._grace_s:
            self._signal_all(signal.SIGTERM)
        while self._reap() and lease_clock() < kill_at:
            self._tree.track()  # The command's cleanup may start processes and orphan them.
            self._wait(kill_at)
        # Repeat SIGKILL, because a process may fork between the scan and the signal.
        while self._reap():
            self._signal_all(signal.SIGKILL)
            self._wait(math.inf)

    def _signal_all(self, signum: int) -> None:
        # Even if the processes cannot be listed, the command itself must get the signal.
        pids = self._tree.scan() or filter(None, [self._command_pid])
        send_signal(signum, *pids)

    def _reap(self) -> bool:
        """Reap the children that have exited, and return whether any descendants remain."""
        try:
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if not pid:
                    return True
                if pid == self._command_pid:
                    self._record_exit(os.waitstatus_to_exitcode(status))
        except ChildProcessError:
            # Only helpers such as ps(1) can still send SIGCHLD, which would cause a busy loop.
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            return self._tree.has_orphans()

    def _record_exit(self, code: int) -> None:
        self._watchdog.close()
        if self._is_detached:
            # A worker's child leads a process group. That holds the orphans which macOS hands to
            # init before a scan has seen them.
            send_signal(signal.SIGKILL, -self._command_pid)
        self._command_pid = 0
        self._linger_deadline = lease_clock() + _LINGER_S
        signum = max(-code, 0)
        exit_code = _SIGNAL_EXIT_BASE + signum if signum else code
        self._outcome = CommandOutcome(exit_code, signum=signum)

    def _wait(self, until: float) -> None:
        """Wait up to one poll interval for a child to exit, and handle control messages."""
        timeout_s = min(max(until - lease_clock(), 0), POLL_INTERVAL_S)
        for fd, _event in self._poll.poll(1_000 * timeout_s):
            if fd == self._control_fd:
                self._read_control()
            else:
                os.read(fd, 1_024)
        self._forward_signals()

    def _read_control(self) -> bool:
        """Read all control messages that have arrived, and return whether there were any."""
        has_read = False
        with suppress(BlockingIOError):
            while data := os.read(self._control_fd, 1_024 * CONTROL_FORMAT.size):
                has_read = True
                for deadline, signum, sent_to_group in CONTROL_FORMAT.iter_unpack(data):
                    self._deadline = deadline
                    if signum:
                        self._pending_signals.append((signum, sent_to_group))
            # End of file means that the owner was killed, or wants the command to end.
            self._deadline = min(self._deadline, lease_clock())
            with suppress(KeyError):
                self._poll.unregister(self._control_fd)
        return has_read

    def _forward_signals(self) -> None:
        while self._pending_signals and self._command_pid:
            self._forward_signal(*self._pending_signals.pop(0))

    def _forward_signal(self, signum: int, sent_to_group: bool) -> None:
        self._tree.track(force=True)  # The signal may kill the command and orphan its children.
        # Some commands, such as timeout(1), leave the process group and so miss its signals.
        with suppress(ProcessLookupError):  # On macOS, a zombie has no process group.
            if not sent_to_group or os.getpgid(self._command_pid) != self._owner_pgid:
                send_signal(signum, self._command_pid)


def _start_command(command: list[str], watchdog: ParentWatchdog) -> subprocess.Popen[bytes]:
    """Start the command. Call this only once per process.

    The process group may have been signalled before the command's process existed. The guard blocks
    such signals, so they are still pending here. It passes them on through a pipe right after the
    fork, from when on the command receives the group's signals itself.
    """
    reader, writer = os.pipe()

    def send_pending_signals() -> None:
        os.write(writer, bytes(signal.sigpending()))
        os.close(writer)

    os.register_at_fork(
        after_in_parent=send_pending_signals, after_in_child=partial(os.close, writer)
    )
    return subprocess.Popen(
        command,
        close_fds=False,
        env=read_original_environment(),
        preexec_fn=partial(_prepare_command, watchdog, reader),
    )


def _prepare_command(watchdog: ParentWatchdog, pending_signals_fd: int) -> None:
    """Set up the command's process between fork and exec."""
    # The command must not survive if the owner and the guard are killed together.
    watchdog.register_self()
    for signum in os.read(pending_signals_fd, signal.NSIG):
        os.kill(os.getpid(), signum)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def main(control_fd: str, report_fd: str, grace_s: str, deadline: str, *command: str) -> None:
    """Run the guard with the command-line arguments from `control`, and send the report."""
    for fd in (control_fd, report_fd):
        os.set_inheritable(int(fd), False)
    report = Guard(int(control_fd), float(grace_s), float(deadline)).run(list(command))
    with suppress(BrokenPipeError):
        os.write(int(report_fd), REPORT_FORMAT.pack(*report))
