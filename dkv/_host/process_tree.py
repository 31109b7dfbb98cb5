"""Finds this process's descendants, including those whose parents have exited.

On Linux, the process adopts such orphans, so none can escape. macOS hands them to init. There the
tree is scanned periodically and its members are remembered, which misses a process that is started
and orphaned between two scans.
"""

import os
import subprocess
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import NamedTuple

from dkv._host.clock import monotonic_s
from dkv._host.parent_death import adopt_orphans

_FIRST_SCAN_DELAY_S = 0.1
_SCAN_INTERVAL_S = 1.0  # Each scan runs ps(1).
_PS_COMMAND = ("/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "state=", "-o", "lstart=")


class _Process(NamedTuple):
    pid: int
    parent_pid: int
    start_time: bytes  # Distinguishes the process from a later one with the same pid.


class ProcessTree:
    """The descendants of this process."""

    def __init__(self) -> None:
        self._adopts_orphans = adopt_orphans()
        self._excluded_pids: list[int] = []
        self._descendants: dict[int, _Process] = {}  # The result of the last scan, by pid.
        self._next_scan_s = monotonic_s() + _FIRST_SCAN_DELAY_S

    def exclude_existing(self) -> None:
        """Leave the current descendants, and their future children, out of all later scans."""
        self._excluded_pids = self.scan()
        self._descendants = {}

    def scan(self, sparing: Collection[int] = ()) -> list[int]:
        """Return the pids of the descendants, or the last result if processes cannot be listed.

        Args:
            sparing: Descendants to leave out of the result, with their own descendants.
        """
        self._next_scan_s = monotonic_s() + _SCAN_INTERVAL_S
        with suppress(OSError):
            self._descendants = self._find_descendants(_list_processes())
        spared = set(sparing)
        for process in self._descendants.values():
            if process.parent_pid in spared:
                spared.add(process.pid)
        return [pid for pid in self._descendants if pid not in spared]

    def track(self, *, force: bool = False) -> None:
        """Note new descendants before they can be orphaned. Call this several times a second.

        Args:
            force: Whether to scan even if the last scan was recent.
        """
        if not self._adopts_orphans and (force or monotonic_s() >= self._next_scan_s):
            self.scan()

    def has_orphans(self) -> bool:
        """Return whether descendants remain, given that this process has no children left."""
        return not self._adopts_orphans and bool(self._descendants and self.scan())

    def _find_descendants(self, processes: list[_Process]) -> dict[int, _Process]:
        """Return the descendants by pid, parents first."""
        start_times = {pid: process.start_time for pid, process in self._descendants.items()}
        known = {p.pid for p in processes if start_times.get(p.pid) == p.start_time}
        children: dict[int, list[_Process]] = {}
        for process in processes:
            is_root = process.pid in known and process.parent_pid not in known
            if process.pid not in self._excluded_pids:
                parent_pid = os.getpid() if is_root else process.parent_pid
                children.setdefault(parent_pid, []).append(process)
        descendants = children.pop(os.getpid(), [])
        for process in descendants:
            descendants.extend(children.pop(process.pid, ()))
        return {process.pid: process for process in descendants}


def _list_processes() -> list[_Process]:
    try:
        return list(_read_proc()) or list(_run_ps())
    except FileNotFoundError, PermissionError:
        return list(_run_ps())


def _read_proc() -> Iterator[_Process]:
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            # The file starts with "pid (name) state ppid", and the name may contain anything.
            fields = file.read().rpartition(b")")[2].split()
            yield _Process(int(name), parent_pid=int(fields[1]), start_time=fields[19])


def _run_ps() -> Iterator[_Process]:
    with subprocess.Popen(
        _PS_COMMAND,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        env={"TZ": "UTC0"},  # Start times must not change when a laptop changes its time zone.
        start_new_session=True,
    ) as ps:
        output, _ = ps.communicate()
    if ps.returncode:
        raise ChildProcessError(f"ps exited with code {ps.returncode}")
    for line in output.splitlines():
        pid, parent_pid, state, *start_time = line.split()
        if int(pid) != ps.pid and not state.startswith(b"Z"):  # A zombie has already exited.
            yield _Process(int(pid), int(parent_pid), b" ".join(start_time))
