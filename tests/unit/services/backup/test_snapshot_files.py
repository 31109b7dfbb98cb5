"""Tests for finding and creating single snapshots."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from dkv._errors import Misconfigured
from dkv_services.backup.object_store import StorageDeniedError
from dkv_services.backup.snapshot_files import create_snapshot, is_snapshot, open_snapshot
from tests.support.backup.memory_store import MemoryStore
from tests.support.backup.scripted_history import ScriptedHistory
from tests.support.backup.store_contract import write_object


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
    store = MemoryStore()
    monkeypatch.setattr("dkv_services.backup.snapshot_files.open_store", lambda *_args: store)
    return store


def test_directory_does_not_stand_for_a_snapshot_in_it(tmp_path: Path) -> None:
    (tmp_path / "backup.dkv").touch()
    assert is_snapshot(str(tmp_path / "backup.dkv"))
    assert not is_snapshot(str(tmp_path))


def test_object_that_appears_during_a_save_is_kept(store: MemoryStore) -> None:
    with pytest.raises(Misconfigured, match="--force"), create_snapshot("s3://b/x", replace=False):
        write_object(store, "x", b"theirs")
    assert store.objects == {"x": b"theirs"}


def test_taken_name_is_rejected_before_the_download(store: MemoryStore, tmp_path: Path) -> None:
    write_object(store, "x", b"theirs")
    (tmp_path / "x").touch()
    for url in ("s3://b/x", str(tmp_path / "x")):
        with pytest.raises(Misconfigured, match="--force"), create_snapshot(url, replace=False):
            pytest.fail("the download has started")


def test_object_is_read_without_permission_to_list(
    store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_object(store, "x", bytes(range(100)))
    monkeypatch.setattr(store, "list", Mock(side_effect=StorageDeniedError("denied")))
    assert is_snapshot("s3://b/x")
    with open_snapshot("s3://b/x", (), warn=pytest.fail) as stream:
        assert stream.read() == bytes(range(100))


def test_continuous_backup_takes_precedence_over_an_object(store: MemoryStore) -> None:
    write_object(store, "x", b"old")
    ScriptedHistory(store)
    assert not is_snapshot("s3://b/x")


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf", b"\r\n"])
def test_armored_snapshot_is_not_called_unencrypted(tmp_path: Path, start: bytes) -> None:
    (tmp_path / "x").write_bytes(start + b"-----BEGIN AGE ENCRYPTED FILE-----\nYWdl\n")
    with (
        pytest.raises(Misconfigured, match=r"ASCII armor, .* `age --decrypt"),
        open_snapshot(str(tmp_path / "x"), (), warn=pytest.fail),
    ):
        pass
