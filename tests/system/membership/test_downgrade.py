"""A rolling upgrade to the made-up next release and a rolling downgrade back, under load.

The feature level normally rises once all nodes are upgraded. `--feature-level-max` caps it, which
keeps a downgrade possible: this release must then start on all files that the next has written, and
compute the same state from the same log.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event

import pytest

from dkv._errors import ExitCode
from dkv._protocol import ops
from dkv._protocol.status import NodeStatus
from dkv._release import CURRENT_RELEASE, MIN_SUPPORTED_LEVEL
from dkv._security.identity import load_identity
from dkv.client import Client, Do
from dkv_services.admin.monitoring.member_list import fetch_member_list
from tests.support.compatibility.next_release import NEXT, copy_source
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.processes.releases import (
    use_source,
)
from tests.support.protocol.raw_client import RawClient
from tests.support.protocol.requests import txn
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

OPTIONS = ("--log-keep-entries=32",)
LEVEL_CAP = f"--feature-level-max={CURRENT_RELEASE.level}"
TTL_S = 600


class Load:
    """Writes numbered keys in one session while holding a lock.

    A lost write leaves a gap, and a duplicated write makes the counter jump. A watch must report
    every write in order.
    """

    def __init__(self, kv: Client) -> None:
        self.count = 0
        self.stop_event = Event()
        # The revision of the latest watch event.
        self.revision = 0
        self._kv = kv

    def run(self) -> None:
        kv = self._kv
        lock = self._kv.lock("load", ttl=TTL_S)
        with lock as permit, kv.watch(prefix="done/") as watch:
            while not self.stop_event.is_set():
                key = b"done/%08d" % (self.count + 1)
                # `Do` builds a transaction's operations, and `Do.add` increments a counter.
                steps = [Do.add("count"), Do.put(key, key), Do.put("large", key * 700)]
                assert kv.txn([permit.held], steps).succeeded
                event = watch.next(kv.timeout)
                assert event is not None
                assert (event.kind, event.key) == ("put", key)
                self.count = self.count + 1
                self.revision = event.mod_revision


class Scenario:
    """The steps that an operator performs while the load runs."""

    def __init__(self, cluster: Cluster, kv: Client, load: Load, has_failed: Event) -> None:
        self.cluster = cluster
        self.kv = kv
        self.load = load
        self._has_failed = has_failed
        self.operator = Operator(cluster)

    def wait_for_writes(self, writes: int = 20) -> None:
        for goal in range(self.load.count + 1, self.load.count + 1 + writes):
            wait_until(
                lambda goal=goal: self.load.count >= goal or self._has_failed.is_set(), "a write"
            )
        assert not self._has_failed.is_set()

    def restart(self, name: str, *, old: bool, kill: bool = False) -> None:
        """Restart a node with this or the next release, and check that the replicas agree."""
        cluster = self.cluster
        if kill:
            cluster.kill(name)
        else:
            assert cluster.stop(name) == {name: 0}
        use_source(cluster, None if old else cluster.directory / "next", name)
        cluster.serve(name)
        assert self.status(name).consensus.version == (
            CURRENT_RELEASE.version if old else NEXT.version
        )
        self.wait_for_writes()
        self.compare_hashes()

    def make_leader(self, name: str) -> None:
        while self.cluster.leader() != name:
            self.operator.transfer(name)
        self.wait_for_writes()
        self.compare_hashes()

    def status(self, name: str) -> NodeStatus:
        with self.cluster.client(name) as kv:
            return kv.status()

    def restart_from_snapshot(self, name: str, *, old: bool) -> None:
        """Stop a node until its peers have trimmed their logs, so that it needs a snapshot."""
        cluster = self.cluster
        assert cluster.stop(name) == {name: 0}
        first_missing_index = self.kv.execute(ops.Hash()).result[0] + 1
        while any(
            self.status(other).log.base_index <= first_missing_index for other in cluster.processes
        ):
            self.wait_for_writes()
        use_source(cluster, None if old else cluster.directory / "next", name)
        cluster.serve(name)
        assert self.status(name).consensus.counters["snapshots_installed"]

    def compare_hashes(self) -> None:
        """Check that all nodes have the same state hash.

        The hash covers session ids, so this first opens a new session through each node. A client
        opens its session with its first write.
        """
        for name in self.cluster.processes:
            with self.cluster.client(name) as kv:
                kv.put("session", name)
        expected = self.kv.execute(ops.Hash()).result
        for name in self.cluster.processes:
            with self.cluster.client(name) as kv:
                assert kv.execute(ops.Hash(expected[0])).result[1] == expected[1], name

    def use_leases_and_locks(self, tag: str) -> None:
        """Exercise leases, locks and compaction, leaving a leased key "kept/`tag`" behind."""
        kv = self.kv
        kv.put(f"kept/{tag}", "v", lease=kv.lease_grant(TTL_S))
        revoked_lease = kv.lease_grant(TTL_S)
        kv.put("revoked", "v", lease=revoked_lease)
        assert kv.lease_revoke(revoked_lease) == 1
        with kv.watch("expiring") as watch:
            lease = int.from_bytes(tag.encode()[:6])
            kv.txn([], [Do.lease_grant(lease, 1), Do.put("expiring", "v", lease=lease)])
            events = [watch.next(kv.timeout) for _ in range(2)]
            assert [event and event.kind for event in events] == ["put", "delete"]
        assert not kv.lock("load").acquire(0.2)
        lock = kv.lock("contended", ttl=TTL_S)
        first = lock.acquire()
        with ThreadPoolExecutor(1) as pool:
            second = pool.submit(lock.acquire, kv.timeout)
            wait_until(lambda: kv.count("contended/") == 2, "the second contender is queued")
            first.release()
            with second.result() as permit:
                assert permit.token > first.token
        kv.compact(self.load.revision - 1)


def supports_new_features(cluster: Cluster) -> bool:
    """Return whether n2, which runs the next release, accepts its new operation or target."""
    files = cluster.client_options("writer")
    identity = load_identity(files["cert"], files["key"], files["cacert"], int(time.time()))
    ops = ("put_new", b"new", b"v"), txn(("put", b"new", b"w"), when=[("size", "<", 9, b"new")])
    with closing(RawClient(cluster.endpoints("n2")[0], identity, WAIT_TIMEOUT_S)) as client:
        client.find_server_key()
        with client.connect() as connection:
            responses = [connection.send_when_ready(op) for op in ops]
    errors = [response.message_error or response.errors.get(0) for response in responses]
    assert {error["code"] for error in errors if error} <= {"unsupported"}
    return not all(errors)


def upgrade_and_downgrade(scenario: Scenario) -> None:
    cluster = scenario.cluster
    kv = scenario.kv
    operator = scenario.operator
    scenario.wait_for_writes()
    scenario.use_leases_and_locks("before")
    for name in ("n1", "n2", "n3"):
        scenario.restart(name, old=False)
        scenario.make_leader(name)
    scenario.use_leases_and_locks("upgraded")
    assert not supports_new_features(cluster)
    scenario.restart_from_snapshot("n2", old=False)
    # All files of n4 are created by the next release.
    cluster.prepare_join("n4")
    use_source(cluster, cluster.directory / "next", "n4")
    operator.add("n4")
    operator.remove("n1")
    scenario.restart("n3", old=False, kill=True)
    scenario.use_leases_and_locks("later")
    assert fetch_member_list(kv).feature_level == CURRENT_RELEASE.level
    cluster.wait_for_log("n4", " feature_level_capped: ")

    scenario.restart("n2", old=True, kill=True)
    scenario.make_leader("n2")
    # With n4 as the leader, the next release sends the snapshot to the current one.
    scenario.make_leader("n4")
    scenario.restart_from_snapshot("n3", old=True)
    scenario.restart("n4", old=True)
    scenario.use_leases_and_locks("after")
    for name in cluster.processes:
        scenario.make_leader(name)


@pytest.mark.nightly
def test_downgrade_works_while_feature_level_is_capped(tmp_path: Path) -> None:
    with Cluster(tmp_path / "nodes", options=[*OPTIONS, LEVEL_CAP]) as cluster:
        next_source = copy_source(cluster.directory / "next")
        cluster.wait_timeout_s = 60
        cluster.serve()
        with cluster.client() as kv, cluster.client() as writer, ThreadPoolExecutor(1) as pool:
            load = Load(writer)
            load_exited = Event()
            load_future = pool.submit(load.run)
            load_future.add_done_callback(lambda _: load_exited.set())
            scenario = Scenario(cluster, kv, load, load_exited)
            try:
                upgrade_and_downgrade(scenario)
            finally:
                load.stop_event.set()
                load_future.result()
            scenario.compare_hashes()
            for name in cluster.processes:
                with cluster.client(name) as client:
                    values = {item.key: item.value for item in client.list()}
                assert values[b"count"] == b"%d" % load.count
                assert sum(key.startswith(b"done/") for key in values) == load.count
                assert sum(key.startswith(b"kept/") for key in values) == 4

            # Upgrade again, this time without the cap.
            cluster.options.remove(LEVEL_CAP)
            use_source(cluster, next_source)
            for name in list(cluster.processes):
                assert cluster.stop(name) == {name: 0}
                cluster.serve(name)
            wait_until(
                lambda: fetch_member_list(kv).feature_level == NEXT.level,
                "the level rises",
            )
            wait_until(lambda: supports_new_features(cluster), "the new features are available")
            scenario.compare_hashes()


def test_feature_level_cap_is_reported_and_never_lowers_the_level(single_node: Cluster) -> None:
    single_node.start(feature_level_max=str(MIN_SUPPORTED_LEVEL - 1))
    assert single_node.wait("n1") == ExitCode.MISCONFIGURED
    assert "--feature-level-max" in single_node.read_log("n1")
    use_source(single_node, copy_source(single_node.directory / "next"))
    old = CURRENT_RELEASE.level
    new = NEXT.level
    for max_level, level in ((old, old), (new, new), (old, new)):
        single_node.start(feature_level_max=str(max_level))
        with single_node.client() as kv:
            wait_until(
                lambda level=level, kv=kv: fetch_member_list(kv).feature_level == level,
                f"feature level is {level}",
            )
        assert "--feature-level-max on n1" in single_node.ctl("status")
        single_node.stop()
