"""Disk pressure relative to the low-water mark, and the reserve file.

The reserve file holds space that the node releases when the disk is almost full.

`space.mark` is the low-water mark: with fewer free bytes, the pressure is LOW.
"""

import os
from pathlib import Path

import pytest

from dkv._limits import MIB
from dkv_actors.core.limits import LOW_WATER_DIVISOR, MAX_LOW_WATER_BYTES
from dkv_actors.core.log_store import DiskSpace
from dkv_actors.core.messages.messages import DiskPressure, LogLine
from dkv_actors.runtime.storage.disk_space import FileDiskSpace, low_water_mark
from tests.support.stores import MemoryDiskSpace, SimDisk


@pytest.mark.parametrize("kind", ["memory", "file"])
def test_disk_with_free_space_has_no_pressure(tmp_path: Path, kind: str) -> None:
    space: DiskSpace = MemoryDiskSpace(SimDisk()) if kind == "memory" else FileDiskSpace(tmp_path)
    assert space.measure() == DiskPressure.NONE


@pytest.mark.parametrize("uncapped_mark", [4_096, MAX_LOW_WATER_BYTES, 2 * MAX_LOW_WATER_BYTES])
def test_low_water_mark_is_capped_fraction_of_disk(uncapped_mark: int) -> None:
    disk = os.statvfs_result(
        (512, 512, uncapped_mark * LOW_WATER_DIVISOR // 512, 0, 0, 0, 0, 0, 0, 255)
    )
    assert low_water_mark(disk) == min(uncapped_mark, MAX_LOW_WATER_BYTES)


def test_simulated_disk_reports_configured_pressure() -> None:
    disk = SimDisk()
    for pressure in (DiskPressure.NONE, DiskPressure.LOW, DiskPressure.CRITICAL):
        disk.pressure = pressure
        assert MemoryDiskSpace(disk).measure() == pressure


def test_failed_reserve_creation_warns_and_retries(tmp_path: Path) -> None:
    reserve = tmp_path / "reserve"
    warnings = list[LogLine]()
    reserve.symlink_to(tmp_path / "missing" / "reserve")
    space = FileDiskSpace(tmp_path, log=warnings.append)
    assert space.measure() == DiskPressure.NONE
    assert reserve.is_file()
    (warning,) = warnings
    assert f"disk space in {reserve}: No such file or directory" in warning.message


def test_pressure_changes_are_logged_once_and_rate_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = list[LogLine]()
    space = FileDiskSpace(tmp_path, log=lines.append)
    free = _free_bytes(tmp_path)

    def logged_reasons(now_s: float, mark: int) -> list[str]:
        monkeypatch.setattr("time.monotonic", lambda: now_s)
        lines.clear()
        space.mark = mark
        space.measure()
        return [line.reason for line in lines]

    assert logged_reasons(0, free * 2) == ["disk_low"]
    assert "disk is nearly full" in lines[0].message
    assert str(tmp_path) in lines[0].message
    assert logged_reasons(1, free * 8) == []
    assert logged_reasons(10, free * 8) == ["disk_low"]
    assert "disk is full" in lines[0].message
    assert logged_reasons(20, free * 8) == []
    assert logged_reasons(20, 4_096) == ["disk_ok"]


def test_reserve_file_is_reused(tmp_path: Path) -> None:
    space = FileDiskSpace(tmp_path)
    reserve = tmp_path / "reserve"
    assert space.mark <= MAX_LOW_WATER_BYTES
    assert reserve.stat().st_size == space.mark // 4
    mtime_ns = reserve.stat().st_mtime_ns
    assert FileDiskSpace(tmp_path).measure() == DiskPressure.NONE
    assert reserve.stat().st_mtime_ns == mtime_ns


def test_space_below_the_mark_is_low_and_the_reserve_stays(tmp_path: Path) -> None:
    space = FileDiskSpace(tmp_path)
    space.mark = _free_bytes(tmp_path) * 2
    assert space.measure() == DiskPressure.LOW
    assert (tmp_path / "reserve").exists()


def test_tiny_disk_is_low_when_leases_cannot_expire(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stats = os.statvfs_result((MIB, MIB, 40, 4, 4, 0, 0, 0, 0, 255))
    monkeypatch.setattr("os.statvfs", lambda _path: stats)
    space = FileDiskSpace(tmp_path)
    assert (space.mark, space.measure()) == (2 * MIB, DiskPressure.LOW)


def test_critical_pressure_releases_reserve(tmp_path: Path) -> None:
    space = FileDiskSpace(tmp_path)
    mark = space.mark
    space.mark = _free_bytes(tmp_path) * 8
    assert space.measure() == DiskPressure.CRITICAL
    assert not (tmp_path / "reserve").exists()
    space.mark = mark
    assert space.measure() == DiskPressure.NONE
    assert (tmp_path / "reserve").exists()


def test_preallocated_bytes_count_as_free_until_critical(tmp_path: Path) -> None:
    free = _free_bytes(tmp_path)
    # Preallocated bytes already belong to the node's files, but are still available for entries.
    space = FileDiskSpace(tmp_path, preallocated_bytes=lambda: free)
    space.mark = free * 3 // 2
    assert space.measure() == DiskPressure.NONE
    space.mark = free * 3
    assert space.measure() == DiskPressure.LOW
    space.mark = free * 6
    assert space.measure() == DiskPressure.CRITICAL


def test_preallocation_is_limited_by_disk_size_and_free_space(tmp_path: Path) -> None:
    space = FileDiskSpace(tmp_path)
    assert space.limit_preallocation(100) == 100
    space.mark = 80
    assert space.limit_preallocation(100) == 20
    # Pending bytes are the space that the files will need for data that is already accepted.
    full = FileDiskSpace(tmp_path, pending_bytes=lambda: _free_bytes(tmp_path))
    assert full.limit_preallocation(100) == 0


def _free_bytes(directory: Path) -> int:
    disk = os.statvfs(directory)
    return disk.f_bavail * disk.f_frsize
