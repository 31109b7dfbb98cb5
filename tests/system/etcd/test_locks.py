"""Locks, leases and members through real etcd ports."""

import json
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path

import pytest

from dkv.client import Do
from dkv.etcd.errors import DEADLINE_EXCEEDED, EtcdError
from tests.support.etcd.cluster import EtcdCluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until
from tests.system.etcd.etcdctl import Etcdctl, needs_etcdctl, running

# A contender queues during a block. It gets a function that waits until it has the lock.
_Wait = Callable[[], object]
_PAIRS = [
    pytest.param(*pair, marks=[needs_etcdctl] * ("etcdctl" in pair))
    for pair in product(["etcdctl", "service", "dkvctl"], repeat=2)
]
_WRONG_HOLDER_S = 0.5  # a waiter that ignores the holder says so within this time


@contextmanager
def contender(kind: str, cluster: EtcdCluster, node: str, name: str) -> Iterator[_Wait]:
    if kind == "service":
        with cluster.grpc(node) as etcd, etcd.stream("Lock.Lock", name=name.encode()) as call:
            keys = []
            yield lambda: keys.append(next(call)["key"])
            etcd("Lock.Unlock", key=keys[0])
        return
    command = Etcdctl(cluster.address(node)).command(f"lock {name}")
    if kind == "dkvctl":
        options = ["--insecure", f"--endpoint={cluster.endpoints(node)[0]}"]
        command = [sys.executable, "-m", "dkv_cli.ctl.main", *options, "lock", name]
    with running(command) as program:
        yield lambda: program.lines() != [""] or pytest.fail(f"{kind} has ended")
        program.process.terminate()  # a job in the background ignores SIGINT
        program.process.wait()


@pytest.mark.parametrize(("first", "second"), _PAIRS)
def test_all_kinds_of_locks_exclude_each_other(
    three: EtcdCluster, prefix: bytes, first: str, second: str
) -> None:
    name = prefix.decode() + "lock"
    with three.client() as kv, ExitStack() as holder, ExitStack() as waiter:
        holder.enter_context(contender(first, three, "n1", name))()
        wait = waiter.enter_context(contender(second, three, "n2", name))
        wait_until(lambda: kv.count(name) == 2, "both keys")
        with futures.ThreadPoolExecutor() as pool:
            acquired = pool.submit(wait)
            assert not futures.wait([acquired], _WRONG_HOLDER_S).done
            holder.close()
            acquired.result()
        assert kv.count(name) == 1


def test_a_waiter_leaves_the_queue_with_its_call(one: EtcdCluster, prefix: bytes) -> None:
    with one.grpc() as etcd, one.client() as kv:
        etcd("Lock.Lock", name=prefix)
        with etcd.stream("Election.Campaign", name=prefix, value=b"v"):
            wait_until(lambda: kv.count(prefix) == 2, "the waiter's key")
        wait_until(lambda: kv.count(prefix) == 1, "its deletion")

        with one.json() as gateway:
            body = json.dumps({"name": b64encode(prefix).decode()})
            gateway.connection.request("POST", "/v3/lock/lock", body)
            wait_until(lambda: kv.count(prefix) == 2, "the waiter's key")
        wait_until(lambda: kv.count(prefix) == 1, "its deletion")

        lease = etcd("Lease.LeaseGrant", TTL=600)["ID"]  # so the deadline cannot end its grant
        before = kv.page(prefix).revision
        with pytest.raises(EtcdError) as raised:
            etcd("Lock.Lock", timeout=1, name=prefix, lease=lease)
        assert raised.value.code == DEADLINE_EXCEEDED
        with kv.watch(prefix=prefix, revision=before + 1) as events:
            assert [getattr(events.next(WAIT_TIMEOUT_S), "kind", "") for _ in "12"] == [
                "put",
                "delete",
            ]


def test_without_a_quorum_waiters_stay_and_members_are_listed(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 2) as cluster, cluster.serve().grpc() as etcd:
        leases = [etcd("Lease.LeaseGrant", TTL=600)["ID"] for _ in range(2)]
        key = etcd("Lock.Lock", name=b"a", lease=leases[0])["key"]
        waiter = etcd.stream("Lock.Lock", name=b"a", lease=leases[1])
        observer = etcd.stream("Election.Observe", name=b"a")
        assert next(observer)["kv"]["key"] == key
        wait_until(lambda: etcd("KV.Range", key=b"a/", range_end=b"a0")["count"] == 2, "both keys")

        cluster.kill("n2")
        with pytest.raises(EtcdError, match="no leader"):
            next(observer)
        with pytest.raises(EtcdError, match="no leader"):
            next(etcd.stream("Lease.LeaseKeepAlive", ID=leases[0]))
        status = etcd("Maintenance.Status")
        assert "leader" not in status
        assert status["errors"] == ["etcdserver: no leader"]
        assert [x["name"] for x in etcd("Cluster.MemberList")["members"]] == ["n1", "n2"]

        cluster.serve("n2").wait_ports("n1")
        etcd("Lock.Unlock", key=key)
        assert next(waiter)["key"] == b"a/%x" % leases[1]


def test_the_quota_is_an_alarm_and_an_invited_member_has_no_url(tmp_path: Path) -> None:
    cluster = EtcdCluster(tmp_path, 1, options=["--quota=1MiB"])
    with cluster, cluster.serve().grpc() as etcd, cluster.client() as kv:
        cluster.stop()
        cluster.start(initial_cluster_state="existing")  # lets a single node grow
        cluster.wait_ports()
        kv.execute("member_add", "n2", "elsewhere:2380")
        wait_until(lambda: len(etcd("Cluster.MemberList")["members"]) == 2, "the new member")
        own, invited = etcd("Cluster.MemberList")["members"]
        assert invited["isLearner"]
        assert "clientURLs" not in invited
        assert "isLearner" not in own

        assert "alarms" not in etcd("Maintenance.Alarm")
        kv.txn(then=[Do.put(key, bytes(600_000)) for key in "ab"])
        wait_until(lambda: "alarms" in etcd("Maintenance.Alarm"), "the alarm")
        assert etcd("Maintenance.Alarm")["alarms"] == [{"memberID": own["ID"], "alarm": 1}]
        assert "NOSPACE" in etcd("Maintenance.Status")["errors"][0]
