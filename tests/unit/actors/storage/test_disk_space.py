"""Disk space: the reserve file, and the level that is reported for a real folder."""

import os
from pathlib import Path

import pytest

from dkv.limits import LOW_WATER_DIVISOR, MAX_LOW_WATER_BYTES
from dkv.messages.messages import DiskPressure
from dkv_actors.storage.disk_space import FileDiskSpace, low_water_mark
from dkv_actors.storage.interfaces import DiskSpace
from tests.support.stores import MemoryDiskSpace, SimDisk


@pytest.mark.parametrize("kind", ["memory", "folder"])
def test_a_disk_with_room_has_enough_space(tmp_path: Path, kind: str) -> None:
    space: DiskSpace = MemoryDiskSpace(SimDisk()) if kind == "memory" else FileDiskSpace(tmp_path)
    assert space.measure() == DiskPressure.NONE


@pytest.mark.parametrize("share", [4_096, MAX_LOW_WATER_BYTES, 2 * MAX_LOW_WATER_BYTES])
def test_the_mark_is_a_share_of_the_disk_up_to_a_limit(share: int) -> None:
    disk = os.statvfs_result((512, 512, share * LOW_WATER_DIVISOR // 512, 0, 0, 0, 0, 0, 0, 255))
    assert low_water_mark(disk) == min(share, MAX_LOW_WATER_BYTES)


def test_the_levels_match_those_of_the_simulated_disk() -> None:
    disk = SimDisk()
    for level in (DiskPressure.NONE, DiskPressure.LOW, DiskPressure.CRITICAL):
        disk.pressure = level
        assert MemoryDiskSpace(disk).measure() == level


def test_a_reserve_file_that_cannot_be_made_is_reported_and_tried_again(tmp_path: Path) -> None:
    reserve = tmp_path / "reserve"
    said = list[str]()
    reserve.symlink_to(tmp_path / "missing" / "reserve")
    space = FileDiskSpace(tmp_path, warn=said.append)
    assert space.measure() == DiskPressure.NONE
    assert reserve.is_file()
    (words,) = said
    assert "reserve cannot be made (No such file or directory)" in words


def test_the_reserve_file_is_kept_and_found_again(tmp_path: Path) -> None:
    space = FileDiskSpace(tmp_path)
    reserve = tmp_path / "reserve"
    assert space.mark <= MAX_LOW_WATER_BYTES
    assert reserve.stat().st_size == space.mark // 4
    made = reserve.stat().st_mtime_ns
    assert FileDiskSpace(tmp_path).measure() == DiskPressure.NONE
    assert reserve.stat().st_mtime_ns == made


def test_space_below_the_mark_is_low_and_the_reserve_stays(tmp_path: Path) -> None:
    space = FileDiskSpace(tmp_path)
    space.mark = _free(tmp_path) * 2
    assert space.measure() == DiskPressure.LOW
    assert (tmp_path / "reserve").exists()


def test_space_far_below_the_mark_is_critical_and_the_reserve_is_given_up(tmp_path: Path) -> None:
    space = FileDiskSpace(tmp_path)
    mark = space.mark
    space.mark = _free(tmp_path) * 8
    assert space.measure() == DiskPressure.CRITICAL
    assert not (tmp_path / "reserve").exists()
    space.mark = mark
    assert space.measure() == DiskPressure.NONE
    assert (tmp_path / "reserve").exists()


def test_prepared_bytes_count_as_free_until_space_is_critical(tmp_path: Path) -> None:
    free = _free(tmp_path)
    space = FileDiskSpace(tmp_path, preallocated_bytes=lambda: free)
    space.mark = free * 3 // 2
    assert space.measure() == DiskPressure.NONE
    space.mark = free * 3
    assert space.measure() == DiskPressure.LOW
    space.mark = free * 6
    assert space.measure() == DiskPressure.CRITICAL


def test_little_is_prepared_on_a_small_disk_and_nothing_on_a_full_one(tmp_path: Path) -> None:
    space = FileDiskSpace(tmp_path)
    assert space.limit_preallocation(100) == 100
    space.mark = 80
    assert space.limit_preallocation(100) == 20
    full = FileDiskSpace(tmp_path, pending_bytes=lambda: _free(tmp_path))
    assert full.limit_preallocation(100) == 0


def _free(directory: Path) -> int:
    disk = os.statvfs(directory)
    return disk.f_bavail * disk.f_frsize
