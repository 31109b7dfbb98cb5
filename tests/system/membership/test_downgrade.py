"""Real nodes go from 0.4.0 to this version and back, under a load, while the feature level is held.

The code of 0.4.0 comes from git. It must start on all files that this version has written, and
compute the same state from the same log.
"""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from dkv.client import Client, Do, Invalid
from dkv.errors import ExitCode
from dkv.protocol.ops import named_arguments
from dkv.release import CURRENT_RELEASE, FEATURE_LEVEL_3
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.processes.releases import (
    COMMIT_0_4_0,
    MixedVersionCluster,
    extract_commit,
    has_commit,
)
from tests.support.waiting import wait_until

OPTIONS = ("--log-keep-entries=32", "--state-hash-entries=16")
TTL_S = 600


class Load:
    """Numbers its writes, under one lock and in one session. A lost write leaves a gap, and a write
    that is executed twice makes the counter jump. A watch must tell of each, in order."""

    def __init__(self, kv: Client) -> None:
        self.count = 0
        self.stopped = Event()
        self.revision = 0  # the watch has told everything up to here
        self._kv = kv

    def run(self) -> None:
        kv = self._kv
        lock = self._kv.lock("load", ttl=TTL_S)
        with lock, kv.watch(prefix="done/") as watch:
            while not self.stopped.is_set():
                key = b"done/%08d" % (self.count + 1)
                steps = [Do.add("count"), Do.put(key, key), Do.put("large", key * 700)]
                assert kv.txn([lock.held], steps).succeeded
                event = watch.next(kv.timeout)
                assert event is not None
                assert (event.kind, event.key) == ("put", key)
                self.count = self.count + 1
                self.revision = event.revision


class Story:
    """What an operator does while the load runs."""

    def __init__(
        self, cluster: MixedVersionCluster, kv: Client, load: Load, has_failed: Event
    ) -> None:
        self.cluster = cluster
        self.kv = kv
        self.load = load
        self._has_failed = has_failed
        self.operator = Operator(cluster)

    def work(self, writes: int = 20) -> None:
        for goal in range(self.load.count + 1, self.load.count + 1 + writes):
            wait_until(
                lambda goal=goal: self.load.count >= goal or self._has_failed.is_set(), "a write"
            )
        assert not self._has_failed.is_set()

    def install(self, name: str, *, old: bool, killed: bool = False) -> None:
        cluster = self.cluster
        if killed:
            cluster.kill(name)
        else:
            assert cluster.stop(name) == {name: 0}
        cluster.old_nodes = cluster.old_nodes | {name} if old else cluster.old_nodes - {name}
        cluster.start(name)
        cluster.wait_serving(name)
        assert self.status(name)["consensus"]["version"] == (
            "0.4.0" if old else CURRENT_RELEASE.version
        )
        self.work()
        self.compare_hashes()

    def let_lead(self, name: str) -> None:
        while self.cluster.leader() != name:
            self.operator.transfer(name)
        self.work()
        self.compare_hashes()

    def status(self, name: str) -> dict[str, dict[str, object]]:
        with self.cluster.client(name) as kv:
            return kv.status()

    def send_snapshot(self, name: str, *, old: bool) -> None:
        """Stop a node until no other has the entries that it lacks."""
        cluster = self.cluster
        assert cluster.stop(name) == {name: 0}
        lacks = self.kv.state_hash()["index"] + 1
        while any(self.status(other)["log"]["base"] <= lacks for other in cluster.processes):
            self.work()
        cluster.old_nodes = cluster.old_nodes | {name} if old else cluster.old_nodes - {name}
        cluster.start(name)
        cluster.wait_serving(name)
        assert self.status(name)["consensus"]["counters"]["snapshots_installed"]

    def compare_hashes(self) -> None:
        """First write in a new session through each node, because the hash covers session ids."""
        for name in self.cluster.processes:
            with self.cluster.client(name) as kv:
                kv.put("session", name)
        found = self.kv.state_hash()
        for name in self.cluster.processes:
            with self.cluster.client(name) as kv:
                assert kv.state_hash(found["index"])["hash"] == found["hash"], name

    def use_leases_and_locks(self, tag: str) -> None:
        """Leaves the key kept/TAG with a lease."""
        kv = self.kv
        kv.put(f"kept/{tag}", "v", lease=kv.grant(TTL_S))
        revoked = kv.grant(TTL_S)
        kv.put("revoked", "v", lease=revoked)
        assert kv.revoke(revoked) == 1
        with kv.watch("brief") as watch:
            lease = int.from_bytes(tag.encode()[:6])
            kv.txn([], [Do.grant(lease, 1), Do.put("brief", "v", lease=lease)])
            events = [watch.next(kv.timeout) for _ in range(2)]
            assert [event and event.kind for event in events] == ["put", "delete"]
        assert not kv.lock("load").acquire(0.2)
        first = kv.lock("turns", ttl=TTL_S)
        second = kv.lock("turns", ttl=TTL_S)
        token = first.acquire()
        with ThreadPoolExecutor(1) as thread:
            later = thread.submit(second.acquire, kv.timeout)
            wait_until(lambda: kv.count("turns/") == 2, "the second waits")
            first.release()
            assert later.result() > token
        second.release()
        kv.compact(self.load.revision - 1)


def there_and_back(story: Story) -> None:
    cluster = story.cluster
    kv = story.kv
    operator = story.operator
    story.work()
    story.use_leases_and_locks("before")
    for name in ("n1", "n2", "n3"):
        story.install(name, old=False)
        story.let_lead(name)
    story.use_leases_and_locks("held")
    with pytest.raises(Invalid, match="--feature-level-max"):
        kv.execute("access_unrevoke", **named_arguments(("access_unrevoke", "web", 1, "admin")))
    story.send_snapshot("n2", old=False)
    assert operator.add_next() == "n4"  # all its files are made by this version
    operator.remove("n1")
    story.install("n3", old=False, killed=True)
    story.use_leases_and_locks("later")
    assert kv.execute("member_list")["level"] == FEATURE_LEVEL_3
    wait_until(
        lambda: "holds the cluster at feature level 3" in cluster.read_log("n4"), "it is logged"
    )

    story.install("n2", old=True, killed=True)
    story.let_lead("n2")
    story.let_lead("n4")  # so this version sends the snapshot to 0.4.0
    story.send_snapshot("n3", old=True)
    story.install("n4", old=True)
    story.use_leases_and_locks("after")
    for name in cluster.processes:
        story.let_lead(name)


@pytest.mark.long
@pytest.mark.skipif(not has_commit(COMMIT_0_4_0), reason=f"git lacks dkv 0.4.0, {COMMIT_0_4_0}")
def test_a_cluster_goes_back_to_0_4_0_while_the_level_is_held(tmp_path: Path) -> None:
    with MixedVersionCluster(tmp_path / "nodes", options=OPTIONS) as cluster:
        cluster.old_source = extract_commit(COMMIT_0_4_0, tmp_path / "0.4.0")
        cluster.wait_timeout_s = 60
        cluster.old_nodes = frozenset(cluster.names)
        cluster.variables = ("DKV_FEATURE_LEVEL_MAX=3",)
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv, cluster.client() as writer, ThreadPoolExecutor(1) as thread:
            load = Load(writer)
            has_ended = Event()
            running = thread.submit(load.run)
            running.add_done_callback(lambda _: has_ended.set())
            story = Story(cluster, kv, load, has_ended)
            try:
                there_and_back(story)
            finally:
                load.stopped.set()
                running.result()
            story.compare_hashes()
            for name in cluster.processes:
                with cluster.client(name) as one:
                    found = {item.key: item.value for item in one.list()}
                assert found[b"count"] == b"%d" % load.count
                assert sum(key.startswith(b"done/") for key in found) == load.count
                assert sum(key.startswith(b"kept/") for key in found) == 4

            # the second attempt is for good
            cluster.variables = ()
            cluster.old_nodes = frozenset()
            for name in list(cluster.processes):
                assert cluster.stop(name) == {name: 0}
                cluster.start(name)
                cluster.wait_serving(name)
            wait_until(
                lambda: kv.execute("member_list")["level"] == CURRENT_RELEASE.level,
                "the level rises",
            )
            story.compare_hashes()


def test_status_names_a_hold_and_whether_it_came_too_late(single: Cluster) -> None:
    single.start(feature_level_max=str(FEATURE_LEVEL_3 - 1))
    assert single.wait("n1") == ExitCode.MISCONFIGURED
    assert "--feature-level-max must be at least 3" in single.read_log("n1")
    command = [
        sys.executable,
        "-m",
        "dkv_cli.ctl.main",
        "status",
        f"--timeout={single.wait_timeout_s}",
    ]
    command += [f"--certs={single.directory / 'certs'}", f"--endpoint={single.endpoints()[0]}"]
    for most, level, effect in ((3, 3, "keeps it"), (4, 4, "keeps it"), (3, 4, "came too late")):
        single.start(feature_level_max=str(most))
        with single.client() as kv:
            wait_until(
                lambda level=level, kv=kv: kv.execute("member_list")["level"] == level, "level"
            )
        told = subprocess.run(command, capture_output=True, text=True, check=False).stderr
        assert f"the feature level is {level}; --feature-level-max on n1 {effect}" in told
        single.stop()
