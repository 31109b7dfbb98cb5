"""Describes this machine, and reads the kernel's counters of disks and processes."""

import ctypes
import glob
import json
import os
import platform
import resource
import subprocess
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
_LIBC = ctypes.CDLL(None)
_FLUSHES_COLUMN = 18  # Completed flush requests in /proc/diskstats (Linux 5.5 and newer).
_MEMORY_FILESYSTEMS = ("tmpfs", "ramfs")


class SetupError(Exception):
    """A prerequisite of the benchmark is missing."""


def describe(directory: Path) -> dict[str, Any]:
    """Describe the machine, and the disk that holds `directory`, for the report."""
    fs_type, device = _filesystem(directory)
    return {
        "cpu": _cpu_model(),
        "cores": os.cpu_count(),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30, 1),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "filesystem": fs_type,
        "disk": device,
        "flushes_counted": flushes(directory) is not None,
        "load_before": round(os.getloadavg()[0], 2),
    }


def commit() -> str:
    """Return this tree's commit, with `+` if it has changes; empty without git or a repository."""

    def git(*args: str) -> str:
        try:
            result = subprocess.run(["git", *args], cwd=ROOT, capture_output=True, text=True)
        except FileNotFoundError:
            return ""
        return result.stdout.strip() if result.returncode == 0 else ""

    return git("rev-parse", "--short=12", "HEAD") + ("+" if git("status", "--porcelain") else "")


def check_disk(directory: Path) -> None:
    """Raise SetupError if `directory` is in memory, where fsync is unrealistically fast."""
    fs_type, _ = _filesystem(directory)
    if fs_type in _MEMORY_FILESYSTEMS:
        raise SetupError(
            f"{directory} is on {fs_type}, where fsync does nothing; set TMPDIR to a directory on "
            "a disk"
        )


def save(file: Path, report: dict[str, Any]) -> None:
    """Write a JSON report atomically."""
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_suffix(".part")
    temporary.write_text(json.dumps(report, indent=1) + "\n")
    temporary.replace(file)


def _filesystem(directory: Path) -> tuple[str, str]:
    """Return type and device of the mount that holds `directory`."""
    longest_mount = ""
    filesystem = ("unknown", "unknown")
    for line in Path("/proc/mounts").read_text().splitlines():
        device, mount, fs_type, *_ = line.split()
        if directory.resolve().is_relative_to(mount) and len(mount) > len(longest_mount):
            longest_mount = mount
            filesystem = (fs_type, device)
    return filesystem


def _cpu_model() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def flushes(directory: Path) -> int | None:
    """Return the number of flushes since boot of the disk that holds `directory`.

    The result is None if there is no counter: on an old kernel, on a disk without a volatile cache,
    or on a file system without a block device.
    """
    device = directory.stat().st_dev
    device_numbers = [str(os.major(device)), str(os.minor(device))]
    for line in Path("/proc/diskstats").read_text().splitlines():
        fields = line.split()
        if fields[:2] == device_numbers:
            return (int(fields[_FLUSHES_COLUMN]) or None) if len(fields) > _FLUSHES_COLUMN else None
    return None


def cpu_s(*pids: int) -> float:
    """Return the total CPU time of these processes. A process that is gone counts as 0."""
    total_s = 0.0
    # The counters in /proc advance in steps of 10 ms, which is too coarse for short runs.
    clock = ctypes.c_int()
    for pid in pids:
        if _LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)) == 0:
            with suppress(OSError):
                total_s += time.clock_gettime(clock.value)
    return total_s


def with_descendants(pids: Iterable[int]) -> set[int]:
    """Return these processes, their children, and so on."""
    found = set()
    for pid in pids:
        found.add(pid)
        for thread in glob.glob(f"/proc/{pid}/task/*"):
            with suppress(FileNotFoundError, ProcessLookupError):  # The thread has just exited.
                found |= with_descendants(map(int, Path(thread, "children").read_text().split()))
    return found


def is_running(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return not _read_status(pid, "State").startswith("Z")
    except OSError:
        return False


def anonymous_memory_mib(pid: int) -> float:
    """Return a process's resident memory (MiB) without mapped files, which the kernel can evict."""
    return round(int(_read_status(pid, "RssAnon").removesuffix("kB")) / 1024, 1)


def peak_memory_mib(pid: int) -> float:
    """Return the highest resident memory (MiB) that a process has had."""
    return round(int(_read_status(pid, "VmHWM").removesuffix("kB")) / 1024, 1)


def _read_status(pid: int, name: str) -> str:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return dict(line.split(":", 1) for line in lines)[name].strip()


def raise_open_file_limit() -> None:
    """Allow this process and its future children as many connections as possible."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def memory_mib(pids: Iterable[int]) -> list[float]:
    """Return the resident memory (MiB) of each process."""
    pages = (int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return [round(p * os.sysconf("SC_PAGE_SIZE") / 2**20, 1) for p in pages]


def disk_mib(directory: Path) -> float:
    """Return the space (MiB) that the files under `directory` occupy."""
    blocks = 0
    for path in directory.rglob("*"):
        try:
            blocks += path.lstat().st_blocks
        except OSError:  # The file was deleted in the meantime.
            continue
    return round(blocks * 512 / 2**20, 1)
