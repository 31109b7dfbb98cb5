"""Buckets and single snapshots on a real S3 server."""

from pathlib import Path

import pytest

from dkv_cli.exit_codes import Exit
from dkv_services.backup.encryption import AGE_MAGIC
from dkv_services.backup.object_store import ObjectStore, StorageDeniedError, StorageError
from dkv_services.backup.stores import open_store
from tests.support.backup.s3_server import READ_ONLY_ACCESS_KEY, S3Server
from tests.support.backup.store_contract import (
    LARGE_BYTES,
    StoreContract,
    list_names,
    read_object,
    write_object,
)
from tests.support.processes.cluster import Cluster
from tests.support.processes.dkvctl import Ctl


@pytest.fixture
def store(server: S3Server, monkeypatch: pytest.MonkeyPatch) -> ObjectStore:
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    return open_store(server.new_url())


class TestS3(StoreContract):
    pass


def test_sibling_prefix_is_never_touched(store: ObjectStore) -> None:
    sibling = open_store(f"{store.url}-2")
    write_object(sibling, "a")
    assert list_names(store) == []
    store.delete(["a", "-2/a"])
    assert list_names(sibling) == ["a"]


@pytest.mark.usefixtures("store")
def test_missing_bucket_is_not_an_empty_store() -> None:
    with pytest.raises(StorageError, match="s3://missing"):
        list_names(open_store("s3://missing/prefix"))


@pytest.mark.parametrize(
    ("variable", "value", "advice"),
    [
        ("AWS_SECRET_ACCESS_KEY", "wrong", "AWS_SECRET_ACCESS_KEY"),
        ("AWS_ACCESS_KEY_ID", READ_ONLY_ACCESS_KEY, "permissions"),
    ],
)
def test_insufficient_credentials_are_reported(
    store: ObjectStore, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, advice: str
) -> None:
    monkeypatch.setenv(variable, value)
    denied = open_store(store.url)
    with pytest.raises(StorageDeniedError, match=advice):
        write_object(denied, "a")
    with pytest.raises(StorageDeniedError):
        write_object(denied, "a", bytes(LARGE_BYTES))
    with pytest.raises(StorageDeniedError):
        denied.delete(["a"])


def test_empty_variables_and_trailing_newlines_are_ignored(
    store: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_object(store, "a")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", f"{READ_ONLY_ACCESS_KEY}\n")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "")
    assert list_names(open_store(store.url)) == ["a"]


def test_snapshots_are_encrypted_and_never_overwritten(
    store: ObjectStore, shared_node: Cluster, tmp_path: Path
) -> None:
    ctl = Ctl(shared_node, tmp_path)
    recipient = ctl.run("backup", "keygen", "key").output.split()[0]
    save = ("snapshot", "save", f"--recipient={recipient}")
    url = f"{store.url}/single.dkv"
    write_object(store, "single.dkv")
    assert "--force" in ctl.run(*save, url).output
    assert ctl.run(*save, url, "--force").code == Exit.OK
    assert read_object(store, "single.dkv").startswith(AGE_MAGIC)
    assert ctl.run("snapshot", "inspect", url, "--identity=key").code == Exit.OK
