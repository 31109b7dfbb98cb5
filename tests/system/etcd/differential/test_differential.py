"""dkv and a real etcd must respond alike to random calls, except as documented.

A failure names its seed. To repeat it, or to try another sequence, set DKV_SEED.
"""

import os
from pathlib import Path

import pytest

from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.system.etcd.differential.comparison import Comparison
from tests.system.etcd.differential.differences import DIFFERENCES
from tests.system.etcd.differential.state import ROOT, Call
from tests.system.etcd.differential.stores import running_stores

DOCUMENT = Path(__file__).parents[4] / "docs/etcd-api.md"


@pytest.mark.parametrize(
    ("seed", "count"),
    [(1, 2_000), pytest.param(2, 50_000, marks=pytest.mark.nightly)],
)
def test_random_calls_differ_only_as_documented(seed: int, count: int) -> None:
    with running_stores() as (dkv, etcd):
        comparison = Comparison(dkv, etcd)
        try:
            comparison.run(int(os.environ.get("DKV_SEED", seed)), count)
        finally:
            for name, number in sorted(comparison.counts.items()):
                print(f"{number:7} {name}")
    counts = comparison.counts
    # Agreement would mean little if most calls failed, or if no watch saw anything.
    for name in "KV.Range", "KV.Put", "KV.Txn", "events":
        assert counts[name] > count // 20, name


def test_rare_calls_of_a_restricted_user() -> None:
    permission = {"permType": pb.Permission.READWRITE, "key": b"a"}
    always_true = {"key": b"a", "range_end": b"z", "result": pb.Compare.GREATER, "version": -1}
    grant = {"ID": 1, "TTL": 100_000}
    leased_put = {"key": b"a", "lease": 2}
    leased_txn = {"compare": [], "success": [{"request_put": leased_put}], "failure": []}
    calls = [
        Call("Auth.UserAdd", {"name": "alice", "options": {"no_password": True}}),
        Call("Auth.RoleAdd", {"name": "app"}),
        Call("Auth.RoleGrantPermission", {"name": "app", "perm": permission}),
        Call("Auth.UserGrantRole", {"user": "alice", "role": "app"}),
        Call("KV.Txn", {"compare": [always_true], "success": [], "failure": []}, "alice"),
        Call("Lease.LeaseGrant", grant),
        Call("Lease.LeaseGrant", grant, "alice"),
        # An admin attaches a key that the lease's owner cannot access.
        Call("Lease.LeaseGrant", grant | {"ID": 2}, "alice"),
        Call("KV.Put", {"key": b"b", "lease": 2}),
        Call("KV.Put", leased_put, "alice"),
        Call("KV.Txn", leased_txn, "alice"),
        Call("Lease.LeaseKeepAlive", {"ID": 2}, "alice"),
        Call("Lease.LeaseTimeToLive", {"ID": 2, "keys": True}, "alice"),
        Call("Lease.LeaseLeases", {}, "alice"),
        Call("Lease.LeaseRevoke", {"ID": 2}, "alice"),
        # Another user's lease becomes usable once it has a key that alice may write.
        Call("KV.Put", {"key": b"a", "lease": 1}),
        Call("Lease.LeaseKeepAlive", {"ID": 1}, "alice"),
        Call("Lease.LeaseRevoke", {"ID": 1}, "alice"),
    ]
    with running_stores() as (dkv, etcd):
        comparison = Comparison(dkv, etcd)
        for call in calls:
            comparison.send(call)
    counts = comparison.counts
    assert counts["etcdserver: permission denied"] + counts["lease_with_forbidden_keys"] == 5
    assert counts["Lease.LeaseKeepAlive"] == counts["Lease.LeaseRevoke"] == 1
    assert counts["etcdserver: lease already exists"] == 1


@pytest.mark.parametrize(("key_count", "extra_revisions"), [(256, 0), (257, 1)])
def test_large_delete_differs_only_in_its_revisions(key_count: int, extra_revisions: int) -> None:
    """256 keys of the maximum size fill one batch."""
    responses = []
    with running_stores() as stores:
        for store in stores:
            client = store.clients[ROOT]
            for number in range(key_count):
                client("KV.Put", key=(b"k%d" % number).ljust(4_096))
            responses.append(client("KV.DeleteRange", key=b"k", range_end=b"l", prev_kv=True))
    actual, expected = responses
    assert actual.pop("header")["revision"] == expected.pop("header")["revision"] + extra_revisions
    assert actual == expected


def test_every_permitted_difference_is_documented() -> None:
    text = " ".join(DOCUMENT.read_text().split())
    assert [difference for difference in DIFFERENCES if difference.statement not in text] == []
