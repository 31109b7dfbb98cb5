"""Tests for deleting old backups and abandoned temporary files.

A `Rotation` chooses the `path` of one new backup from its time and cluster id, and deletes the
older files of that cluster.
"""

from pathlib import Path

import pytest

from dkv.backup.rotation import Rotation
from dkv.host.files import FileError
from dkv.host.output_files import open_output

CLUSTER_ID = bytes(16)
OTHER_CLUSTER_ID = bytes(15) + b"\1"


def create_backup(directory: Path, wall_ms: int, cluster: bytes = CLUSTER_ID) -> Rotation:
    rotation = Rotation(directory, cluster, wall_ms)
    rotation.path.touch()
    return rotation


@pytest.mark.parametrize("keep", [1, 2, 4, 5])
def test_newest_backups_and_unrelated_files_are_kept(tmp_path: Path, keep: int) -> None:
    backups = [create_backup(tmp_path, wall_ms) for wall_ms in (9, 10, 1_000, 86_400_000)]
    assert backups[1].path.name == "dkv-19700101T000000.010Z-00000000.dkv"
    names = ("backup.dkv", f"{backups[0].path.name}.gpg", f"copy-{backups[0].path.name}")
    others = {
        create_backup(tmp_path, 0, OTHER_CLUSTER_ID).path,
        *(tmp_path / name for name in names),
    }
    for path in others:
        path.touch()
    assert backups[-1].remove_old(keep) == [backup.path for backup in backups[:-keep]]
    assert {*tmp_path.iterdir()} == others | {backup.path for backup in backups[-keep:]}


def test_new_backup_is_kept_when_clock_goes_backwards(tmp_path: Path) -> None:
    later = create_backup(tmp_path, 2)
    new = create_backup(tmp_path, 1)
    new.remove_old(1)
    assert {*tmp_path.iterdir()} == {later.path, new.path}


def test_only_abandoned_temporary_files_are_deleted(tmp_path: Path) -> None:
    killed, running, new = (Rotation(tmp_path, CLUSTER_ID, wall_ms) for wall_ms in (1, 2, 3))
    unrelated = tmp_path / "export.01234567.partial"
    for path in (unrelated, Path(f"{killed.path}.01234567.partial")):
        path.touch()
    with open_output(running.path):
        new.remove_unfinished()
    assert {*tmp_path.iterdir()} == {running.path, unrelated}


def test_deletion_error_names_the_file(tmp_path: Path) -> None:
    old = Rotation(tmp_path, CLUSTER_ID, 1).path
    old.mkdir()
    with pytest.raises(
        FileError, match=f"saved .*, but could not delete old backups: .*{old.name}"
    ):
        create_backup(tmp_path, 2).remove_old(1)
