"""Tests for finding and creating single snapshots."""

from pathlib import Path

import pytest

from dkv.backup.snapshot_files import create_snapshot, find_snapshot
from dkv.errors import Misconfigured
from tests.support.backup.memory_store import MemoryStore


def test_newest_snapshot_is_chosen_only_among_those_of_one_cluster(tmp_path: Path) -> None:
    assert find_snapshot(str(tmp_path)) is None
    newest = "dkv-20260102T000000.000Z-aaaaaaaa.dkv.age"
    for name in ("dkv-20260101T000000.000Z-aaaaaaaa.dkv", newest, "other.dkv"):
        (tmp_path / name).touch()
    assert find_snapshot(str(tmp_path)) == f"{tmp_path}/{newest}"
    (tmp_path / "dkv-20260103T000000.000Z-bbbbbbbb.dkv").touch()
    with pytest.raises(Misconfigured, match=f"2 clusters.*{newest}"):
        find_snapshot(str(tmp_path))


def test_object_that_appears_during_a_save_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryStore()
    monkeypatch.setattr("dkv.backup.snapshot_files.open_store", lambda _url: store)
    with pytest.raises(Misconfigured, match="--force"), create_snapshot("s3://b/x", replace=False):
        store.create("x", b"theirs")
    assert store.objects == {"x": b"theirs"}
