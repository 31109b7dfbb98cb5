"""Archiving the files of a node that the cluster has evicted into the subdirectory `former`.

Only files with the evicted disk id may be archived.

The files first move to `former/moving-DISK_ID`, which is then renamed to the next archive number.
"""

from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from dkv._errors import FatalError
from dkv._ids import ClusterSeed
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState
from dkv_actors.core.messages.entries import genesis
from dkv_actors.runtime.storage import archive
from dkv_actors.runtime.storage.archive import MAX_ARCHIVED_DIRECTORIES
from dkv_actors.runtime.storage.data_dir import list_node_files
from dkv_actors.runtime.storage.log_db import SqliteLogStore

FILES = ["log.db", "state.db", "watermark"]


def create_node_files(directory: Path, disk_id: int, entries: int = 2) -> None:
    first_entry = genesis(ClusterSeed(b"", "", ("n1",)))
    hard_state = HardState(
        DIRECTORY_FORMAT, "n1", disk_id, False, first_entry.payload, first_entry.checksum
    )
    with closing(SqliteLogStore(directory / "log.db")) as log:
        log.create(hard_state, [replace(first_entry, index=index + 1) for index in range(entries)])
    for name in FILES[1:]:
        (directory / name).write_text(str(disk_id))


def list_names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


@pytest.mark.parametrize("moved_count", range(len(FILES) + 1))
def test_an_interrupted_move_is_finished(tmp_path: Path, moved_count: int) -> None:
    create_node_files(tmp_path, 7)
    archive.mark_evicted(tmp_path, 7)
    for name in FILES[:moved_count]:
        (tmp_path / name).rename(tmp_path / "former/moving-7" / name)
    assert archive.archive_evicted(tmp_path) == tmp_path / "former/1"
    assert (list_names(tmp_path), list_names(tmp_path / "former/1")) == (["former"], FILES)


@pytest.mark.ci
def test_only_latest_nonempty_archives_are_kept(tmp_path: Path) -> None:
    for disk_id in range(1, 13):
        # The last log has only the bootstrap entry, so its directory counts as empty.
        create_node_files(tmp_path, disk_id, entries=2 if disk_id < 12 else 1)
        archive.mark_evicted(tmp_path, disk_id)
        archive.archive_evicted(tmp_path)
    archived_ids = sorted(int(path.read_text()) for path in tmp_path.glob("former/*/state.db"))
    assert archived_ids == list(range(12 - MAX_ARCHIVED_DIRECTORIES, 12))
    assert list_node_files(tmp_path) == []


def test_files_with_another_disk_id_are_not_archived(tmp_path: Path) -> None:
    """An operator replaced the files after the evicted node had exited."""
    archive.mark_evicted(tmp_path, 7)
    create_node_files(tmp_path, 8)
    assert archive.archive_evicted(tmp_path) is None
    assert list_names(tmp_path) == ["former", *FILES]
    assert list_names(tmp_path / "former") == []


def test_new_files_do_not_overwrite_interrupted_archive(
    tmp_path: Path,
) -> None:
    """The directory looked empty, so an operator restored a backup into it."""
    archive.mark_evicted(tmp_path, 7)
    create_node_files(tmp_path / "former/moving-7", 7)
    create_node_files(tmp_path, 8)
    assert archive.archive_evicted(tmp_path) == tmp_path / "former/1"
    assert (tmp_path / "former/1/state.db").read_text() == "7"
    assert (tmp_path / "state.db").read_text() == "8"


@pytest.mark.usefixtures("enforced_permissions")
def test_error_names_the_directory_that_cannot_be_listed(tmp_path: Path) -> None:
    (tmp_path / "former").mkdir(mode=0)
    with pytest.raises(FatalError, match=f"{tmp_path}/former: Permission denied"):
        archive.archive_evicted(tmp_path)
    (tmp_path / "former").rmdir()
