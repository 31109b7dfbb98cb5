"""Imitates the Kubernetes API server's use of etcd, and checks the guarantees that it relies on.

Writers create, update and delete objects with optimistic transactions on three nodes. Meanwhile,
watch caches list the objects in pages at one revision, and watch from the next revision. Each event
must match the cache's contents, and be newer than any earlier progress notification.
"""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import cycle
from random import Random

import pytest

from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient, Stream
from tests.support.etcd.messages import MessageDict
from tests.support.processes.cluster import StartCluster

PREFIX = b"/registry/pods/"
END = b"/registry/pods0"
# Values of etcd's `Compare.CompareTarget`.
COMPARE_VERSION = 0
COMPARE_MOD_REVISION = 2
Objects = dict[bytes, tuple[int, bytes]]  # key → revision and value


def write(etcd: GrpcClient, seed: int, lease: int, count: int) -> Counter[str]:
    """Change random objects, and return the count of each outcome."""
    rng = Random(seed)
    outcomes = Counter[str]()
    revisions: dict[bytes, int] = {}
    for _ in range(count):
        key = PREFIX + b"ns/%d" % rng.randrange(25)
        revision = revisions.get(key, 0)
        is_delete = revision > 0 and rng.random() < 0.3
        put = {"key": key, "value": rng.randbytes(300), "lease": lease * (rng.random() < 0.2)}
        reply = etcd(
            "KV.Txn",
            compare=[{"key": key, "target": COMPARE_MOD_REVISION, "mod_revision": revision}],
            success=[{"request_delete_range": {"key": key}} if is_delete else {"request_put": put}],
            failure=[{"request_range": {"key": key}}],
        )
        (inner,) = reply["responses"][0].values()
        if reply.get("succeeded"):
            assert inner["header"]["revision"] == reply["header"]["revision"]
            revisions[key] = 0 if is_delete else inner["header"]["revision"]
            outcomes["deleted" if is_delete else "updated" if revision else "created"] += 1
        else:
            revisions[key] = inner["kvs"][0]["mod_revision"] if "kvs" in inner else 0
            assert revisions[key] != revision
            outcomes["conflict"] += 1
    return outcomes


def list_objects(
    servers: list[GrpcClient], limit: int = 0, revision: int = 0
) -> tuple[Objects, int]:
    """Return all objects, read in pages of one revision, and that revision."""
    objects: Objects = {}
    start = PREFIX
    counts = set()
    round_robin = cycle(servers)
    while True:
        reply = next(round_robin)(
            "KV.Range", key=start, range_end=END, limit=limit, revision=revision
        )
        revision = revision or reply["header"]["revision"]
        counts.add(len(objects) + reply.get("count", 0))
        objects |= {
            item["key"]: (item["mod_revision"], item["value"]) for item in reply.get("kvs", [])
        }
        if not reply.get("more"):
            assert counts == {len(objects)}
            return objects, revision
        start = reply["kvs"][-1]["key"] + b"\0"


class WatchCache:
    """A model of the API server's watch cache."""

    def __init__(self, servers: list[GrpcClient], watcher: GrpcClient) -> None:
        self.objects, self.revision = list_objects(servers, limit=7)
        create = {"key": PREFIX, "range_end": END, "start_revision": self.revision + 1}
        create |= {"prev_kv": True, "progress_notify": True}
        self.stream: Stream = watcher.stream("Watch.Watch", timeout=600, create_request=create)
        assert next(self.stream)["created"]
        self._awaits_progress = False

    def advance_to(self, revision: int) -> None:
        """Apply events and request progress notifications until the cache reaches `revision`."""
        while self.revision < revision:
            if not self._awaits_progress:
                self.stream.send(progress_request={})
            reply = next(self.stream)
            self._awaits_progress = reply.get("watch_id") != -1
            assert "canceled" not in reply
            for event in reply.get("events", []):
                assert event["kv"]["mod_revision"] > self.revision
                self._apply(event)
            events = reply.get("events")
            reported_revision = (
                events[-1]["kv"]["mod_revision"] if events else reply["header"]["revision"]
            )
            self.revision = max(self.revision, reported_revision)

    def _apply(self, event: MessageDict) -> None:
        item = event["kv"]
        previous = event.get("prev_kv")
        cached_object = self.objects.pop(item["key"], None)
        assert cached_object == (previous and (previous["mod_revision"], previous["value"]))
        if "type" not in event:
            assert (cached_object is None) == (item["create_revision"] == item["mod_revision"])
            self.objects[item["key"]] = item["mod_revision"], item["value"]


def compact(etcd: GrpcClient, version: int, revision: int) -> bool:
    """Compact if this caller wins a compare-and-swap, as API servers do. Return whether it won."""
    key = b"compact_rev_key"
    reply = etcd(
        "KV.Txn",
        compare=[{"key": key, "target": COMPARE_VERSION, "version": version}],
        success=[{"request_put": {"key": key, "value": b"%d" % revision}}],
        failure=[{"request_range": {"key": key}}],
    )
    if reply.get("succeeded"):
        etcd("KV.Compact", revision=revision)
    return bool(reply.get("succeeded"))


def act_as_api_servers(addresses: list[str], writes: int) -> None:
    with ExitStack() as stack:
        servers = [
            stack.enter_context(GrpcClient(address, hasleader="true")) for address in addresses
        ]
        etcd = servers[0]
        assert etcd("Maintenance.Status")["dbSize"] > 0
        lease = etcd("Lease.LeaseGrant", TTL=3660)["ID"]
        pool = stack.enter_context(ThreadPoolExecutor(4))
        writers = [
            pool.submit(write, servers[i % len(servers)], i, lease, writes) for i in range(4)
        ]
        caches = [WatchCache(servers, servers[0]), WatchCache(servers, servers[-1])]
        for cache in caches:
            stack.enter_context(cache.stream)

        def check_caches() -> int:
            _objects, revision = list_objects(servers[::-1], limit=5)
            for cache in caches:
                cache.advance_to(revision)
                assert cache.objects == list_objects(servers, revision=cache.revision)[0]
            return revision

        compactions = 0
        compact_revision = 1
        while not all(writer.done() for writer in writers) or not compactions:
            revision = check_caches()
            if revision > compact_revision:
                assert compact(etcd, compactions, revision)
                assert not compact(servers[-1], compactions, revision)
                compactions += 1
                compact_revision = revision
        assert list_objects(servers, 5, compact_revision) == list_objects(
            servers, 0, compact_revision
        )
        with pytest.raises(EtcdError, match="required revision has been compacted"):
            list_objects(servers[-1:], revision=compact_revision - 1)
        outcomes = sum((writer.result() for writer in writers), Counter[str]())
        assert outcomes.keys() == {"created", "updated", "deleted", "conflict"}
        etcd("KV.Put", key=PREFIX + b"event", value=b"x", lease=lease)
        check_caches()
        etcd("Lease.LeaseRevoke", ID=lease)
        # This key is not watched, so only a progress notification can advance the caches.
        etcd("KV.Put", key=b"/registry/services/a")
        check_caches()
        assert PREFIX + b"event" not in caches[0].objects


@pytest.mark.parametrize("writes", [100, pytest.param(3_000, marks=pytest.mark.nightly)])
def test_watch_caches_stay_consistent_under_writes_and_compaction(
    start_cluster: StartCluster, writes: int
) -> None:
    cluster = start_cluster(secure=False, etcd="http")  # Not shared, because the test compacts.
    act_as_api_servers([cluster.etcd.address(name) for name in cluster.names], writes)
