"""The guard: a program that runs a command, and ends it with all its descendants at a deadline.

`dkvctl` moves the deadline after each renewal of its lock. So the command also ends if `dkvctl` is
killed, stopped or stuck. The guard adopts orphans, so a process cannot escape by `setsid` or by a
double fork. A command that ends while there is no deadline (`dkvctl watch`) may leave processes
behind, such as a service that it has started.

The command stays in the process group of `dkvctl`, and so keeps the terminal. The guard leaves that
group, so that Ctrl-Z and a kill of the whole job do not reach it.

This file is run by its path, and imports only the standard library.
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

# From dkvctl: the time for SIGTERM, a signal for the command (0: none), and whether the whole job
# has got that signal.
ORDER = struct.Struct("di?")
# To dkvctl: the exit code (below 0: the errno of a failed start), whether the deadline has ended
# the command, and whether processes had to be ended.
REPORT = struct.Struct("i??")
POLL_S = 0.1  # timeouts stand still while the machine is suspended
_LINGER_S = 0.5  # after the command's end, for children such as `tee` to finish
# prctl(2)
_SET_PDEATHSIG = 1
_SET_CHILD_SUBREAPER = 36
_SIGNALLED = 128  # plus the signal is the exit code, as in shells


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def given_environment() -> dict[bytes, bytes]:
    """Return the variables that this process was started with. `os.environ` may also have a locale
    that Python has chosen (PEP 538)."""
    with open("/proc/self/environ", "rb") as file:
        return dict(each.partition(b"=")[::2] for each in file.read().split(b"\0") if each)


# -- the tree of processes -----------------------------------------------------------------------
def adopt_orphans() -> None:
    _prctl(_SET_CHILD_SUBREAPER, 1)


def descendants(spared: Collection[int] = ()) -> list[int]:
    """Return the processes below this one, parents first, without `spared` and their children."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            parent = int(file.read().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(name))
    found = [os.getpid()]
    for parent in found:
        found.extend([pid for pid in children.pop(parent, ()) if pid not in spared])
    return found[1:]


def send(number: int, *pids: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def pending_signals(pid: int) -> set[int]:
    """Return the signals that were sent to a process which blocks them."""
    with open(f"/proc/{pid}/status", "rb") as file:
        bits = int(file.read().partition(b"ShdPnd:")[2].split()[0], 16)
    return {number for number in range(1, signal.NSIG) if bits >> (number - 1) & 1}


def _prctl(option: int, value: int) -> None:
    if ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
        os.write(2, b"dkvctl: this system refuses prctl(2), so processes may outlive the lock\n")


# -- the program ---------------------------------------------------------------------------------
class Guard:
    """`orders` is the pipe from dkvctl. `grace` is the time between SIGTERM and SIGKILL."""

    def __init__(self, orders: int, grace: float, deadline: float) -> None:
        self._orders = orders
        self._grace = grace
        self._deadline = deadline
        self._command = 0  # its process, until that has ended
        self._code = 0
        self._linger = math.inf
        self._job = os.getpgrp()
        woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._poll = select.poll()
        for pipe in (orders, woken):
            self._poll.register(pipe, select.POLLIN)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def run(self, command: list[str]) -> tuple[int, bool, bool]:
        """Run the command until none of its processes is left. Returns the report."""
        if now() >= self._deadline:
            return 0, True, False
        adopt_orphans()
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
        try:
            prepare = partial(_prepare_command, os.getpid())
            variables = given_environment()
            process = subprocess.Popen(command, close_fds=False, env=variables, preexec_fn=prepare)
        except OSError as error:
            return -(error.errno or 1), False, False
        self._command = process.pid
        os.setsid()
        while self._reap():
            end = min(self._deadline, self._linger)
            if now() >= end:
                if self._deadline == math.inf:  # not earlier: the command may hear Ctrl-C first
                    break
                is_cut_short = bool(self._command)
                self._end_all(end + self._grace)
                return self._code, is_cut_short, True
            self._wait(end)
        return self._code, False, False

    def _end_all(self, kill_at: float) -> None:
        send(signal.SIGTERM, *descendants())
        while self._reap() and now() < kill_at:
            self._wait(kill_at)
        while self._reap():  # again and again, because a process may have forked meanwhile
            send(signal.SIGKILL, *descendants())
            self._wait(math.inf)

    def _reap(self) -> bool:
        """Collect the processes that have ended. Returns whether others are left."""
        with suppress(ChildProcessError):
            while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG):
                if ended.si_pid == self._command:
                    self._command = 0
                    self._linger = now() + _LINGER_S
                    self._code = ended.si_status + _SIGNALLED * (ended.si_code != os.CLD_EXITED)
            return True
        return False

    def _wait(self, until: float) -> None:
        """Wait a moment for the end of a process or for orders, and follow these."""
        for pipe, _event in self._poll.poll(1_000 * min(max(until - now(), 0), POLL_S)):
            data = os.read(pipe, 1_024 * ORDER.size)
            if not data:  # dkvctl was killed
                self._poll.unregister(pipe)
                self._deadline = min(self._deadline, now())
            elif pipe == self._orders:
                for deadline, number, is_for_job in ORDER.iter_unpack(data):
                    self._deadline = deadline
                    if number and self._command and not (is_for_job and self._is_in_job()):
                        send(number, self._command)

    def _is_in_job(self) -> bool:
        """Whether the command is still in the process group of dkvctl; `timeout` leaves it."""
        return os.getpgid(self._command) == self._job


def _prepare_command(guard: int) -> None:
    _prctl(_SET_PDEATHSIG, signal.SIGKILL)  # in case dkvctl and the guard are killed together
    if os.getppid() != guard:  # that has happened already
        os._exit(1)
    for number in pending_signals(guard):  # the job got them before this process was there
        os.kill(os.getpid(), number)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def main(orders: str, reports: str, grace: str, deadline: str, *command: str) -> None:
    for pipe in (orders, reports):
        os.set_inheritable(int(pipe), False)
    report = Guard(int(orders), float(grace), float(deadline)).run([*command])
    with suppress(BrokenPipeError):
        os.write(int(reports), REPORT.pack(*report))


if __name__ == "__main__":
    main(*sys.argv[1:])
