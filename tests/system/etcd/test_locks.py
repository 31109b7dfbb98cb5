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

from dkv._protocol import ops
from dkv.client import Do
from dkv_services.etcd.errors import EtcdError
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.etcd.etcdctl import Etcdctl, run_in_background

_Wait = Callable[[], object]
# "service" calls etcd's gRPC Lock service directly.
# CI has each client once as the holder, and once as the waiter.
_CI_PAIRS = ("etcdctl", "service"), ("service", "dkvctl"), ("dkvctl", "etcdctl")
_PAIRS = [
    pytest.param(*pair, marks=() if pair in _CI_PAIRS else pytest.mark.nightly)
    for pair in product(["etcdctl", "service", "dkvctl"], repeat=2)
]
_EXCLUSION_CHECK_S = 0.5  # Time for a faulty waiter to acquire a lock that is still held.


@contextmanager
def contender(kind: str, cluster: Cluster, node: str, name: str) -> Iterator[_Wait]:
    """Contend for a lock during the block. Yields a function that waits until it is acquired."""
    if kind == "service":
        with cluster.etcd.grpc(node) as etcd, etcd.stream("Lock.Lock", name=name.encode()) as call:
            keys = []
            yield lambda: keys.append(next(call)["key"])
            etcd("Lock.Unlock", key=keys[0])
        return
    if kind == "etcdctl":
        command = Etcdctl(cluster.etcd.address(node)).command(f"lock {name}")
    else:
        options = ["--insecure", f"--endpoint={cluster.endpoints(node)[0]}"]
        command = [sys.executable, "-m", "dkv_cli.ctl.main", *options, "lock", name]
    with run_in_background(command) as program:
        yield lambda: program.read_lines() != [""] or pytest.fail(f"{kind} has exited")
        program.process.terminate()  # a job in the background ignores SIGINT
        program.process.wait()


@pytest.mark.parametrize(("first", "second"), _PAIRS)
def test_all_lock_clients_exclude_each_other(
    shared_cluster: Cluster, prefix: bytes, first: str, second: str
) -> None:
    name = prefix.decode() + "lock"
    with shared_cluster.client() as kv, ExitStack() as holder, ExitStack() as waiter:
        holder.enter_context(contender(first, shared_cluster, "n1", name))()
        wait = waiter.enter_context(contender(second, shared_cluster, "n2", name))
        wait_until(lambda: kv.count(name) == 2, "both contenders are queued")
        with futures.ThreadPoolExecutor() as pool:
            acquired = pool.submit(wait)
            assert not futures.wait([acquired], _EXCLUSION_CHECK_S).done
            holder.close()
            acquired.result()
        assert kv.count(name) == 1


def test_cancelled_waiter_leaves_the_queue(shared_node: Cluster, prefix: bytes) -> None:
    with shared_node.etcd.grpc() as etcd, shared_node.client() as kv:
        etcd("Lock.Lock", name=prefix)
        with etcd.stream("Election.Campaign", name=prefix, value=b"v"):
            wait_until(lambda: kv.count(prefix) == 2, "the waiter is queued")
        wait_until(lambda: kv.count(prefix) == 1, "the waiter's key is deleted")

        with shared_node.etcd.json() as gateway:
            body = json.dumps({"name": b64encode(prefix).decode()})
            gateway.connection.request("POST", "/v3/lock/lock", body)
            wait_until(lambda: kv.count(prefix) == 2, "the waiter is queued")
        wait_until(lambda: kv.count(prefix) == 1, "the waiter's key is deleted")


@pytest.mark.nightly
def test_lock_waiters_and_member_list_survive_quorum_loss(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path, 2, secure=False, etcd="http") as cluster,
        cluster.serve().etcd.grpc() as etcd,
    ):
        leases = [etcd("Lease.LeaseGrant", TTL=600)["ID"] for _ in range(2)]
        key = etcd("Lock.Lock", name=b"a", lease=leases[0])["key"]
        waiter = etcd.stream("Lock.Lock", name=b"a", lease=leases[1])
        observer = etcd.stream("Election.Observe", name=b"a")
        assert next(observer)["kv"]["key"] == key
        wait_until(
            lambda: etcd("KV.Range", key=b"a/", range_end=b"a0")["count"] == 2,
            "both contenders are queued",
        )

        cluster.kill("n2")
        with pytest.raises(EtcdError, match="no leader"):
            next(observer)
        with pytest.raises(EtcdError, match="no leader"):
            next(etcd.stream("Lease.LeaseKeepAlive", ID=leases[0]))
        status = etcd("Maintenance.Status")
        assert "leader" not in status
        assert status["errors"] == ["etcdserver: no leader"]
        assert [member["name"] for member in etcd("Cluster.MemberList")["members"]] == ["n1", "n2"]

        cluster.serve("n2").etcd.wait_healthy("n1")
        etcd("Lock.Unlock", key=key)
        assert next(waiter)["key"] == b"a/%x" % leases[1]


def test_unstarted_learner_has_no_url_and_full_quota_raises_alarm(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, secure=False, etcd="http", options=["--quota=1MiB"])
    with cluster, cluster.serve().etcd.grpc() as etcd, cluster.client() as kv:
        cluster.stop()
        cluster.start(initial_cluster_state="existing")  # Lets a single node accept new members.
        cluster.etcd.wait_healthy()
        kv.execute(ops.MemberAdd("n2", "elsewhere:2380"))
        wait_until(lambda: len(etcd("Cluster.MemberList")["members"]) == 2, "n2 is listed")
        voter, learner = etcd("Cluster.MemberList")["members"]
        assert learner["isLearner"]
        assert "clientURLs" not in learner
        assert "isLearner" not in voter

        assert "alarms" not in etcd("Maintenance.Alarm")
        kv.txn(then=[Do.put(key, bytes(600_000)) for key in "ab"])
        wait_until(lambda: "alarms" in etcd("Maintenance.Alarm"), "the alarm is raised")
        assert etcd("Maintenance.Alarm")["alarms"] == [{"memberID": voter["ID"], "alarm": 1}]
        assert "NOSPACE" in etcd("Maintenance.Status")["errors"][0]

        with pytest.raises(EtcdError, match="database space exceeded"):
            etcd("KV.Put", key=b"more")
        lease = etcd("Lease.LeaseGrant", TTL=60)["ID"]
        etcd("Lock.Lock", name=b"lock", lease=lease)
        etcd("Election.Campaign", name=b"election", lease=lease, value=b"cleaner")
        etcd("KV.DeleteRange", key=b"a")
        etcd("KV.Put", key=b"more")
