"""Describes this machine, and reads the kernel's counters of disks and processes."""

import json
import os
import platform
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
_TICKS_S = os.sysconf("SC_CLK_TCK")
_FLUSHES = 18  # of /proc/diskstats: flush requests completed (Linux 5.5 and newer)
_IN_MEMORY = ("tmpfs", "ramfs")


class Unfit(Exception):
    """Nothing can be measured here. The text says what is missing."""


def facts(directory: Path) -> dict[str, Any]:
    """Describe the machine for later readers of the figures. `directory` is where the data goes."""
    kind, device = _filesystem(directory)
    return {
        "cpu": _cpu_model(),
        "cores": os.cpu_count(),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30, 1),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "filesystem": kind,
        "disk": device,
        "flushes_counted": flushes(directory) is not None,
        "load_before": round(os.getloadavg()[0], 2),
    }


def commit() -> str:
    """Return this tree's commit, with `+` if it has changes; empty without git or a repository."""

    def git(*words: str) -> str:
        try:
            done = subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True)
        except FileNotFoundError:
            return ""
        return done.stdout.strip() if done.returncode == 0 else ""

    return git("rev-parse", "--short=12", "HEAD") + ("+" if git("status", "--porcelain") else "")


def check_disk(directory: Path) -> None:
    """Raise Unfit if `directory` is in memory, where a sync costs nothing and figures would
    mislead."""
    kind, _ = _filesystem(directory)
    if kind in _IN_MEMORY:
        raise Unfit(
            f"{directory} is on {kind}, where a sync costs nothing: set TMPDIR to a folder on a disk"
        )


def save(file: Path, told: dict[str, Any]) -> None:
    """Write a report, as a whole or not at all."""
    file.parent.mkdir(parents=True, exist_ok=True)
    fresh = file.with_suffix(".part")
    fresh.write_text(json.dumps(told, indent=1) + "\n")
    fresh.replace(file)


def _filesystem(directory: Path) -> tuple[str, str]:
    """Return type and device of the mount that holds `directory`."""
    best = ("", "unknown", "unknown")
    for line in Path("/proc/mounts").read_text().splitlines():
        device, mount, kind, *_ = line.split()
        if Path(mount) in (directory.resolve(), *directory.resolve().parents) and len(mount) > len(
            best[0]
        ):
            best = (mount, kind, device)
    return best[1], best[2]


def _cpu_model() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def flushes(directory: Path) -> int | None:
    """Return the flushes of the disk under `directory` since the machine's start, or None if they are
    not counted (an older kernel, a disk without a volatile cache, or no disk of its own)."""
    device = directory.stat().st_dev
    wanted = [str(os.major(device)), str(os.minor(device))]
    for line in Path("/proc/diskstats").read_text().splitlines():
        fields = line.split()
        if fields[:2] == wanted:
            return (int(fields[_FLUSHES]) or None) if len(fields) > _FLUSHES else None
    return None


def cpu_s(pid: int) -> float:
    """Return user and system time of a process with its ended children; 0 after it has ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return sum(map(int, fields[11:15])) / _TICKS_S


def busy_s() -> float:
    """Return the CPU time of all cores together. Waiting for a disk counts as idle."""
    fields = [int(f) for f in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    return (sum(fields) - fields[3] - fields[4]) / _TICKS_S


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
        except OSError:  # deleted meanwhile
            continue
    return round(blocks * 512 / 2**20, 1)
