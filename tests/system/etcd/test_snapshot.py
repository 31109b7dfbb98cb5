"""Snapshots move a store between a real etcd and dkv, in both directions."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.messages import MessageDict
from tests.support.etcd.programs import require_etcd
from tests.support.processes.cluster import Cluster
from tests.support.processes.restore import restore
from tests.system.etcd.etcdctl import Etcdctl
from tests.system.etcd.real_etcd import real_etcd

LEASE = 2**63 - 2
UNUSED_LEASE = 7


@contextmanager
def restored_etcd(file: Path) -> Iterator[str]:
    """Check a snapshot with etcd's tools, restore it, and yield the address of that etcd."""
    require_etcd("etcdutl")
    directory = file.with_suffix(".etcd")
    subprocess.run(["etcdutl", "snapshot", "status", file], check=True)
    subprocess.run(["etcdutl", "snapshot", "restore", file, f"--data-dir={directory}"], check=True)
    with real_etcd(directory) as address:
        yield address


def read_all(etcd: GrpcClient, revision: int = 0) -> list[MessageDict]:
    return list(etcd("KV.Range", key=b"\0", range_end=b"\0", revision=revision).get("kvs", []))


def watch_all(etcd: GrpcClient, start: int) -> MessageDict:
    """Return the first response with events or a cancellation."""
    request = {"key": b"\0", "range_end": b"\0", "start_revision": start}
    with etcd.stream("Watch.Watch", create_request=request) as stream:
        return next(reply for reply in stream if reply.get("events") or reply.get("canceled"))


def put_many(etcd: GrpcClient, prefix: bytes, hundreds: int, value: bytes = b"") -> None:
    for batch in range(hundreds):
        keys = [b"%s%d/%d" % (prefix, batch, number) for number in range(100)]
        etcd("KV.Txn", success=[{"request_put": {"key": key, "value": value}} for key in keys])


def test_history_leases_and_watches_survive_the_move_in_and_back(tmp_path: Path) -> None:
    with real_etcd(tmp_path / "etcd") as address, GrpcClient(address) as etcd:
        for lease in (LEASE, UNUSED_LEASE):
            etcd("Lease.LeaseGrant", ID=lease, TTL=3_600)
        for _ in range(2):
            put_many(etcd, b"old/", 4, bytes(10_000))
        compacted = etcd("KV.Put", key=b"leased", lease=LEASE)["header"]["revision"]
        etcd("KV.Compact", revision=compacted, physical=True)
        etcd("KV.DeleteRange", key=b"old/1", range_end=b"old/2")
        last = etcd("KV.Put", key=b"old/1/1", value=b"again")["header"]["revision"]
        states = {revision: read_all(etcd, revision) for revision in range(compacted, last + 1)}
        Etcdctl(address)(f"snapshot save {tmp_path}/in.db")

    def check(etcd: GrpcClient) -> int:
        assert {revision: read_all(etcd, revision) for revision in states} == states
        assert watch_all(etcd, compacted - 1)["compact_revision"] == compacted
        assert etcd("Lease.LeaseTimeToLive", ID=LEASE, keys=True)["keys"] == [b"leased"]
        assert etcd("Lease.LeaseTimeToLive", ID=UNUSED_LEASE)["grantedTTL"] == 3_600
        revision: int = etcd("KV.Put", key=b"next")["header"]["revision"]
        assert [event["kv"]["key"] for event in watch_all(etcd, last + 1)["events"]] == [b"next"]
        current = read_all(etcd)
        etcd("KV.Compact", revision=revision, physical=True)
        assert read_all(etcd) == current
        return revision

    with Cluster(tmp_path / "dkv", 1, secure=False, etcd="http") as store:
        result = restore(store, tmp_path / "in.db", "n1", "--insecure")
        assert (result.returncode, result.stderr) == (0, "")
        with store.serve().etcd.grpc() as etcd:
            files = set(store.data_dir("n1").iterdir())
            Etcdctl(store.etcd.address())(f"snapshot save {tmp_path}/out.db")
            assert set(store.data_dir("n1").iterdir()) == files
            # This watcher has seen a write that etcd accepted after the snapshot.
            assert watch_all(etcd, last + 2)["compact_revision"] > last
            next_revision = check(etcd)
    with restored_etcd(tmp_path / "out.db") as address, GrpcClient(address) as etcd:
        assert check(etcd) == next_revision


@pytest.mark.nightly
def test_a_raw_database_that_ends_with_a_huge_deletion(tmp_path: Path) -> None:
    with real_etcd(tmp_path / "etcd") as address, GrpcClient(address) as etcd:
        put_many(etcd, b"gone/", 42)
        etcd("KV.Put", key=b"kept")
        last = etcd("KV.DeleteRange", key=b"gone/", range_end=b"gone0")["header"]["revision"]
        state = read_all(etcd)
        etcd("Maintenance.Hash")  # Makes etcd commit to its database.
    file = tmp_path / "etcd/member/snap/db"
    with Cluster(tmp_path / "dkv", 1, secure=False, etcd="http") as store:
        assert "--skip-hash-check" in restore(store, file, "n1", "--insecure").stderr
        assert {path.name for path in store.data_dir("n1").iterdir()} == {
            ".gitignore",
            "lock",
            "unfinished",
        }
        result = restore(store, file, "n1", "--insecure", "--skip-hash-check")
        assert f"revision {last + 1}" in result.stderr
        with store.serve().etcd.grpc() as etcd:
            assert read_all(etcd) == state
            etcd("KV.Put", key=b"next")
            assert watch_all(etcd, last)["canceled"]
            assert watch_all(etcd, last + 1)["events"][0]["kv"]["key"] == b"next"
            assert watch_all(etcd, last + 2)["canceled"]


def check_permissions(address: str, *options: str) -> None:
    app = Etcdctl(address, "--user=app:sesame", *options)
    app("put app/key value")
    app("get shared")
    for line in ("put shared value", "get shared2", "get inbox"):
        assert "denied" in app(line, fails=True)
    Etcdctl(address, *options)("get app/key", fails=True)


def test_users_keep_their_passwords_and_permissions(tmp_path: Path) -> None:
    with real_etcd(tmp_path / "etcd", "--bcrypt-cost=4") as address:
        for line in (
            "user add root:secret",
            "user add app:sesame",
            "role add web",
            "role grant-permission web readwrite app/ --prefix",
            "role grant-permission web read shared",
            "role grant-permission web write inbox",
            "user grant-role app web",
            "auth enable",
            f"--user=root:secret snapshot save {tmp_path}/in.db",
        ):
            Etcdctl(address)(line)
    with Cluster(tmp_path / "dkv", 1, etcd="https") as store:
        assert "inbox" in restore(store, tmp_path / "in.db", "n1").stderr
        store.serve()
        check_permissions(store.etcd.address(), f"--cacert={store.etcd.ca}")
        etcdctl = Etcdctl(store.etcd.address(), f"--cacert={store.etcd.ca}")
        store.ctl("access user add auditor --role reader")
        etcdctl("--user=root:secret user passwd auditor --interactive=false", "sesame\n")
        save = f"snapshot save {tmp_path}/out.db"
        etcdctl(save, fails=True)
        assert "denied" in etcdctl(f"--user=auditor:sesame {save}", fails=True)
        etcdctl("--user=root:secret user grant-role auditor backup")
        etcdctl(f"--user=auditor:sesame {save}")
    with restored_etcd(tmp_path / "out.db") as address:
        check_permissions(address)
        auditor = Etcdctl(address, "--user=auditor:sesame")
        assert auditor("get app/key") == ["app/key", "value"]
        assert "denied" in auditor("put app/key other", fails=True)
        Etcdctl(address, "--user=root:secret")("user delete app")
