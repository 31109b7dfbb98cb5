"""The guard: a watchdog that runs a command and kills its process tree at a deadline.

`dkvctl` extends the deadline each time it renews its lock, so the command is also terminated if
`dkvctl` is killed, stopped or stuck. The guard is a subreaper (see prctl(2)), so processes cannot
escape through `setsid` or a double fork. Without a deadline (`dkvctl watch`), the command may leave
processes running, such as a service that it has started.

The command stays in the process group of `dkvctl`, and so keeps the terminal. The guard leaves that
group, so that neither Ctrl-Z nor a signal to the whole group reaches the guard.

This file is run as a script, and must import only the standard library.
"""

import ctypes
import math
import os
import select
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import NamedTuple

# From dkvctl to the guard: the deadline, a signal to forward (0 for none), and whether the whole
# process group has already received that signal.
CONTROL_FORMAT = struct.Struct("di?")
# From the guard to dkvctl: the fields of `Report`.
REPORT_FORMAT = struct.Struct("i??")
# Waits are kept short, because their timeouts do not advance while the machine is suspended.
POLL_INTERVAL_S = 0.1
# After the command exits, children such as `tee` get this long to finish.
_LINGER_S = 0.5
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# As in shells, a process killed by signal N has the exit code 128 + N.
_SIGNAL_EXIT_BASE = 128


class Report(NamedTuple):
    """The outcome of a command.

    Attributes:
        exit_code: The command's exit code, or the negated errno if it could not be started.
        timed_out: Whether the deadline passed before the command exited.
        killed_processes: Whether the guard had to terminate any process.
    """

    exit_code: int
    timed_out: bool = False
    killed_processes: bool = False


def now() -> float:
    """Return the time in seconds, on a monotonic clock that also counts system suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def read_original_environment() -> dict[bytes, bytes]:
    """Return the environment that this process was started with.

    `os.environ` can differ, because Python may add a locale to it (PEP 538).
    """
    environment = {}
    with open("/proc/self/environ", "rb") as file:
        for entry in filter(None, file.read().split(b"\0")):
            name, _, value = entry.partition(b"=")
            environment[name] = value
    return environment


# -- the tree of processes -----------------------------------------------------------------------
def adopt_orphans() -> None:
    """Make this process, instead of init, the new parent of its orphaned descendants."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def list_descendants(exclude: Collection[int] = ()) -> list[int]:
    """Return the pids below this process, parents first, skipping the subtrees in `exclude`."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            # The file starts with "pid (name) state ppid", and the name may contain anything.
            parent = int(file.read().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(name))
    pids = [os.getpid()]
    for parent in pids:
        pids.extend([pid for pid in children.pop(parent, ()) if pid not in exclude])
    return pids[1:]


def send_signal(signum: int, *pids: int) -> None:
    """Signal processes, ignoring those that have exited or belong to another user."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


def pending_signals(pid: int) -> set[int]:
    """Return the signals that were sent to a process which blocks them."""
    with open(f"/proc/{pid}/status", "rb") as file:
        bits = int(file.read().partition(b"ShdPnd:")[2].split()[0], 16)
    return {signum for signum in range(1, signal.NSIG) if bits >> (signum - 1) & 1}


def _prctl(option: int, value: int) -> None:
    if ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
        os.write(2, b"dkvctl: this system refuses prctl(2), so processes may outlive the lock\n")


# -- the program ---------------------------------------------------------------------------------
class Guard:
    """Runs one command and enforces its deadline.

    Args:
        control_fd: The pipe on which dkvctl sends control messages.
        grace_s: The time between SIGTERM and SIGKILL.
        deadline: When to send SIGTERM, on the clock of `now`. May be infinite.
    """

    def __init__(self, control_fd: int, grace_s: float, deadline: float) -> None:
        self._control_fd = control_fd
        self._grace_s = grace_s
        self._deadline = deadline
        self._command_pid = 0  # 0 while the command is not running.
        self._exit_code = 0
        self._linger_deadline = math.inf
        self._dkvctl_pgid = os.getpgrp()
        wakeup_read_fd, wakeup_write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._poll = select.poll()
        for fd in (control_fd, wakeup_read_fd):
            self._poll.register(fd, select.POLLIN)
        signal.set_wakeup_fd(wakeup_write_fd, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def run(self, command: list[str]) -> Report:
        """Run the command. If there is a deadline, return only when all its processes are gone."""
        if now() >= self._deadline:
            return Report(exit_code=0, timed_out=True)
        adopt_orphans()
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
        try:
            process = subprocess.Popen(
                command,
                close_fds=False,
                env=read_original_environment(),
                preexec_fn=partial(_prepare_command, os.getpid()),
            )
        except OSError as error:
            return Report(exit_code=-(error.errno or 1))
        self._command_pid = process.pid
        os.setsid()
        while self._reap():
            terminate_at = min(self._deadline, self._linger_deadline)
            if now() >= terminate_at:
                # Without a deadline, leftover processes may keep running. After Ctrl-C they must
                # not, so dkvctl then sets a deadline. But Ctrl-C also reaches the command, which
                # may exit first. Deciding only after `_LINGER_S` gives dkvctl time to react.
                if self._deadline == math.inf:
                    break
                timed_out = bool(self._command_pid)
                self._terminate_all(kill_at=terminate_at + self._grace_s)
                return Report(self._exit_code, timed_out, killed_processes=True)
            self._wait(terminate_at)
        return Report(self._exit_code)

    def _terminate_all(self, kill_at: float) -> None:
        send_signal(signal.SIGTERM, *list_descendants())
        while self._reap() and now() < kill_at:
            self._wait(kill_at)
        # Repeat SIGKILL, because a process may fork between the scan and the signal.
        while self._reap():
            send_signal(signal.SIGKILL, *list_descendants())
            self._wait(math.inf)

    def _reap(self) -> bool:
        """Reap the children that have exited, and return whether any remain."""
        with suppress(ChildProcessError):
            while child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG):
                if child.si_pid == self._command_pid:
                    self._command_pid = 0
                    self._linger_deadline = now() + _LINGER_S
                    self._exit_code = child.si_status
                    if child.si_code != os.CLD_EXITED:
                        self._exit_code += _SIGNAL_EXIT_BASE
            return True
        return False

    def _wait(self, until: float) -> None:
        """Wait up to one poll interval for a child to exit, and handle control messages."""
        timeout_s = min(max(until - now(), 0), POLL_INTERVAL_S)
        for fd, _event in self._poll.poll(1_000 * timeout_s):
            data = os.read(fd, 1_024 * CONTROL_FORMAT.size)
            if not data:  # End of file means that dkvctl was killed.
                self._poll.unregister(fd)
                self._deadline = min(self._deadline, now())
            elif fd == self._control_fd:
                for deadline, signum, sent_to_group in CONTROL_FORMAT.iter_unpack(data):
                    self._deadline = deadline
                    if signum and self._command_pid:
                        self._forward_signal(signum, sent_to_group)

    def _forward_signal(self, signum: int, sent_to_group: bool) -> None:
        # Some commands, such as timeout(1), leave the process group and so miss its signals.
        if not sent_to_group or os.getpgid(self._command_pid) != self._dkvctl_pgid:
            send_signal(signum, self._command_pid)


def _prepare_command(guard_pid: int) -> None:
    """Set up the command's process between fork and exec."""
    # The command must not survive if dkvctl and the guard are killed together.
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != guard_pid:  # The guard died before the prctl call.
        os._exit(1)
    # The process group may have been signaled before this process existed. The guard blocks such
    # signals, so they are still pending there. Deliver them to this process too.
    for signum in pending_signals(guard_pid):
        os.kill(os.getpid(), signum)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def main(control_fd: str, report_fd: str, grace_s: str, deadline: str, *command: str) -> None:
    """Run the guard with the command-line arguments from `guard_control`, and send the report."""
    for fd in (control_fd, report_fd):
        os.set_inheritable(int(fd), False)
    report = Guard(int(control_fd), float(grace_s), float(deadline)).run(list(command))
    with suppress(BrokenPipeError):
        os.write(int(report_fd), REPORT_FORMAT.pack(*report))


if __name__ == "__main__":
    main(*sys.argv[1:])
