"""The files of a disowned disk are set aside whole, and only those."""

from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from dkv.ids import ClusterSeed
from dkv.limits import MAX_ARCHIVED_DIRECTORIES, ClusterLimits
from dkv.messages.entries import genesis
from dkv_actors.storage import archive
from dkv_actors.storage.data_dir import list_node_files
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState
from dkv_actors.storage.log_db import SqliteLogStore

FILES = ["log.db", "state.db", "watermark"]


def fill(directory: Path, disk: int, entries: int = 2) -> None:
    first = genesis(ClusterSeed(b"", "", ("n1",)), ClusterLimits())
    hard = HardState(DIRECTORY_FORMAT, "n1", disk, False, first.payload, first.checksum)
    with closing(SqliteLogStore(directory / "log.db")) as log:
        log.create(hard, [replace(first, index=index + 1) for index in range(entries)])
    for name in FILES[1:]:
        (directory / name).write_text(str(disk))


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


@pytest.mark.parametrize("moved", range(len(FILES) + 1))
def test_an_interrupted_move_is_finished(tmp_path: Path, moved: int) -> None:
    fill(tmp_path, 7)
    archive.mark_evicted(tmp_path, 7)
    for name in FILES[:moved]:
        (tmp_path / name).rename(tmp_path / "former/moving-7" / name)
    assert archive.archive_evicted(tmp_path) == tmp_path / "former/1"
    assert (names(tmp_path), names(tmp_path / "former/1")) == (["former"], FILES)


def test_only_the_latest_are_kept_and_empty_ones_displace_none(tmp_path: Path) -> None:
    for disk in range(1, 13):
        fill(tmp_path, disk, entries=2 if disk < 12 else 1)
        archive.mark_evicted(tmp_path, disk)
        archive.archive_evicted(tmp_path)
    kept = sorted(int(path.read_text()) for path in tmp_path.glob("former/*/state.db"))
    assert kept == list(range(12 - MAX_ARCHIVED_DIRECTORIES, 12))
    assert list_node_files(tmp_path) == []


def test_the_files_of_another_disk_stay(tmp_path: Path) -> None:
    """An operator has put them there after the node had ended."""
    archive.mark_evicted(tmp_path, 7)
    fill(tmp_path, 8)
    assert archive.archive_evicted(tmp_path) is None
    assert names(tmp_path) == ["former", *FILES]
    assert names(tmp_path / "former") == []


def test_files_that_were_put_there_after_an_interrupted_move_replace_nothing(
    tmp_path: Path,
) -> None:
    """The directory looked vacant, so somebody restored a backup into it."""
    archive.mark_evicted(tmp_path, 7)
    fill(tmp_path / "former/moving-7", 7)
    fill(tmp_path, 8)
    assert archive.archive_evicted(tmp_path) == tmp_path / "former/1"
    assert (tmp_path / "former/1/state.db").read_text() == "7"
    assert (tmp_path / "state.db").read_text() == "8"
