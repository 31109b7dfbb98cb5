"""Tests for backup URLs and local stores. Buckets are tested in tests/system/backup."""

import errno
import os
import stat
import sys
from pathlib import Path

import pytest

from dkv._errors import Misconfigured
from dkv_services.backup.bucket_errors import to_storage_error
from dkv_services.backup.object_store import (
    BucketUrl,
    ObjectStore,
    StorageDeniedError,
    StorageError,
    StorageFullError,
    parse_url,
)
from dkv_services.backup.stores import open_store
from tests.support.backup.memory_store import MemoryStore
from tests.support.backup.store_contract import StoreContract, write_object


class TestLocalStores(StoreContract):
    @pytest.fixture(params=["memory", "directory"])
    def store(self, request: pytest.FixtureRequest, tmp_path: Path) -> ObjectStore:
        return MemoryStore() if request.param == "memory" else open_store(str(tmp_path / "new"))


def test_urls_are_parsed(tmp_path: Path) -> None:
    assert parse_url("S3://bucket/a/b/") == BucketUrl("s3", "bucket", "a/b")
    assert str(parse_url("gs://bucket/")) == "gs://bucket"
    assert parse_url((tmp_path / "a b").as_uri()) == tmp_path / "a b"
    assert parse_url("C://backups") == Path("C://backups")


@pytest.mark.parametrize(
    "url",
    [
        "",
        "s3://",
        "s3:/bucket",
        "s3//bucket",
        " s3://bucket",
        '"s3://key:hunter2@bucket"',
        "s3://bucket/../a",
        "s3://key:hunter2/x@bucket",
        "az://container/a?sig=hunter2",
        "https://host/hunter2",
        "file://relative/path",
    ],
)
def test_invalid_url_is_rejected_without_being_quoted(url: str) -> None:
    with pytest.raises(Misconfigured) as caught:
        parse_url(url)
    assert "hunter2" not in str(caught.value)


def test_only_buckets_need_the_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore", None)
    write_object(open_store(str(tmp_path)), "a")
    with pytest.raises(Misconfigured, match=r"pip install .*\[backup\]"):
        open_store("s3://bucket")


@pytest.mark.posix("checks file modes")
def test_files_and_directories_are_private(tmp_path: Path) -> None:
    write_object(open_store(str(tmp_path / "root")), "timeline/object")
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("[!.]*")}
    assert modes == {"root": 0o700, "timeline": 0o700, "object": 0o600}


def test_second_writer_deletes_only_abandoned_files(tmp_path: Path) -> None:
    with open_store(str(tmp_path)).open_write("a/running"):
        (tmp_path / "a/killed.01234567.partial").touch()
        write_object(open_store(str(tmp_path)), "a/new")
    assert sorted(os.listdir(tmp_path / "a")) == [".gitignore", "new", "running"]


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        (errno.ENOSPC, StorageFullError),
        (errno.EROFS, StorageDeniedError),
        (errno.EIO, StorageError),
    ],
)
def test_failed_sync_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, expected: type[Exception]
) -> None:
    def fail(_fd: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr("dkv._host.output_files.sync_file", fail)
    with pytest.raises(expected, match="cannot write"):
        write_object(open_store(str(tmp_path)), "a")
    assert os.listdir(tmp_path) == []


@pytest.mark.posix("needs symbolic links")
def test_linked_timeline_is_listed_without_following_loops(tmp_path: Path) -> None:
    (tmp_path / "root").mkdir()
    (tmp_path / "disk").mkdir()
    (tmp_path / "root/timeline").symlink_to(tmp_path / "disk")
    (tmp_path / "disk/loop").symlink_to(tmp_path / "root")
    store = open_store(str(tmp_path / "root"))
    write_object(store, "timeline/object")
    assert [entry.name for entry in store.list()] == ["timeline/object"]


def test_temporary_files_of_other_programs_are_kept(tmp_path: Path) -> None:
    theirs = tmp_path / "download.01234567.partial"
    theirs.touch()
    write_object(open_store(str(tmp_path)), "a")
    assert theirs.exists()


@pytest.mark.parametrize(
    "text",
    [
        "unexpected response from https://host/a?sig=hunter2",
        "GET https://user:hunter2@host/a?sig=hunter2 - HTTP error",
        'invalid type: string "hunter2"',
        "status code: 403 <Code>InvalidToken</Code><Token>hunter2</Token>",
    ],
)
def test_bucket_errors_omit_credentials(text: str) -> None:
    error = to_storage_error(ValueError(text), "read", BucketUrl("az", "b", ""), "a")
    assert "hunter2" not in str(error)
