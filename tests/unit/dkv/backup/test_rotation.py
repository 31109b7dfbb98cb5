"""Tests for deleting old backups and abandoned temporary files."""

from pathlib import Path

import pytest

from dkv.backup.directory_store import DirectoryStore
from dkv.backup.object_store import ObjectStore, StorageError, StorageFullError
from dkv.backup.rotation import Rotation
from dkv.host.output_files import open_output
from tests.support.backup.memory_store import MemoryStore

CLUSTER_ID = bytes(16)
OTHER_CLUSTER_ID = bytes(15) + b"\1"


def save(store: ObjectStore, wall_ms: int, keep: int = 24, cluster: bytes = CLUSTER_ID) -> str:
    """Save a backup of one byte, named as an encrypted one if the time is odd."""
    rotation = Rotation(store, cluster, wall_ms, is_encrypted=wall_ms % 2 == 1)
    rotation.save(lambda stream: stream.write(b"x"), keep, print)
    return rotation.name


@pytest.mark.parametrize("keep", [1, 2, 4, 5])
def test_newest_backups_and_unrelated_files_are_kept(keep: int) -> None:
    store = MemoryStore()
    names = [save(store, wall_ms) for wall_ms in (9, 10, 1_000)]
    assert names[1] == "dkv-19700101T000000.010Z-00000000.dkv"
    others = {"backup.dkv", f"{names[1]}.gpg", f"copy-{names[1]}", f"dkv-old/{names[1]}"}
    store.objects.update(dict.fromkeys(others, b""))
    others.add(save(store, 0, cluster=OTHER_CLUSTER_ID))
    names.append(save(store, 86_400_000, keep))
    assert set(store.objects) == others | set(names[-keep:])


def test_new_backup_is_kept_when_clock_goes_backwards() -> None:
    store = MemoryStore()
    names = {save(store, 2), save(store, 1, keep=1)}
    assert set(store.objects) == names


def test_lower_limit_makes_room_in_a_full_store() -> None:
    store = MemoryStore()
    store.capacity = 3
    names = [save(store, wall_ms) for wall_ms in range(3)]
    with pytest.raises(StorageFullError, match="use --keep 2 or lower"):
        save(store, 3)
    assert sorted(store.objects) == names
    names.append(save(store, 4, keep=2))
    assert sorted(store.objects) == names[-2:]


def test_last_backup_is_never_deleted_to_make_room() -> None:
    store = MemoryStore()
    store.capacity = 1
    name = save(store, 1)
    with pytest.raises(StorageFullError, match=r"add space$"):
        save(store, 2, keep=1)
    assert list(store.objects) == [name]


def test_only_abandoned_temporary_files_are_deleted(tmp_path: Path) -> None:
    store = DirectoryStore(tmp_path)
    killed = Rotation(store, CLUSTER_ID, 1).name
    running = Rotation(store, CLUSTER_ID, 2).name
    unrelated = "export.01234567.partial"
    for name in (unrelated, f"{killed}.01234567.partial"):
        (tmp_path / name).touch()
    with open_output(tmp_path / running):
        new = save(store, 3)
    assert {path.name for path in tmp_path.iterdir()} == {running, unrelated, new}


def test_deletion_error_names_the_file() -> None:
    store = MemoryStore()
    old = save(store, 1)

    def deny_deletion(operation: str, _name: str) -> None:
        store.is_read_only = operation == "delete"

    store.on_operation = deny_deletion
    with pytest.raises(StorageError, match=f"saved .*, but could not delete old backups: .*{old}"):
        save(store, 2, keep=1)
