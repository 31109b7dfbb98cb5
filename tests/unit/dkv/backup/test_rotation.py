"""A folder of backups loses only old backups of its own cluster, and what killed runs have left."""

from pathlib import Path

import pytest

from dkv.backup.rotation import Rotation
from dkv.host.files import FileError
from dkv.host.output_files import open_output

CLUSTER = bytes(16)
OTHER = bytes(15) + b"\1"


def saved(directory: Path, wall_ms: int, cluster: bytes = CLUSTER) -> Rotation:
    rotation = Rotation(directory, cluster, wall_ms)
    rotation.path.touch()
    return rotation


@pytest.mark.parametrize("keep", [1, 2, 4, 5])
def test_the_newest_stay_and_so_do_all_other_files(tmp_path: Path, keep: int) -> None:
    own = [saved(tmp_path, wall_ms) for wall_ms in (9, 10, 1_000, 86_400_000)]
    assert own[1].path.name == "dkv-19700101T000000.010Z-00000000.dkv"
    names = ("backup.dkv", f"{own[0].path.name}.gpg", f"copy-{own[0].path.name}")
    others = {saved(tmp_path, 0, OTHER).path, *(tmp_path / name for name in names)}
    for path in others:
        path.touch()
    assert own[-1].remove_old(keep) == [each.path for each in own[:-keep]]
    assert {*tmp_path.iterdir()} == others | {each.path for each in own[-keep:]}


def test_a_new_backup_stays_although_the_clock_went_back(tmp_path: Path) -> None:
    later = saved(tmp_path, 2)
    new = saved(tmp_path, 1)
    new.remove_old(1)
    assert {*tmp_path.iterdir()} == {later.path, new.path}


def test_the_draft_of_a_killed_run_is_deleted_but_not_that_of_a_running_one(tmp_path: Path) -> None:
    killed, running, new = (Rotation(tmp_path, CLUSTER, wall_ms) for wall_ms in (1, 2, 3))
    foreign = tmp_path / "export.01234567.partial"
    for path in (foreign, Path(f"{killed.path}.01234567.partial")):
        path.touch()
    with open_output(running.path):
        new.remove_unfinished()
    assert {*tmp_path.iterdir()} == {running.path, foreign}


def test_what_cannot_be_deleted_is_named(tmp_path: Path) -> None:
    old = Rotation(tmp_path, CLUSTER, 1).path
    old.mkdir()
    with pytest.raises(FileError, match=f"is saved, but old backups stay: {old}"):
        saved(tmp_path, 2).remove_old(1)
