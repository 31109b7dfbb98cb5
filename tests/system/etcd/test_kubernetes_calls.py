"""Call the port as a Kubernetes API server does, and check what that relies on.

Writers create, update and delete objects by optimistic transactions. Meanwhile caches fill
themselves: a list in pages of one revision, then a watch from the next one. Each event must fit
what the cache holds, and must be newer than a progress that was told. The calls go to three nodes.
"""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from random import Random

import pytest

from dkv.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient, Stream
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.messages import MessageDict
from tests.support.sizes import IS_LONG

PREFIX = b"/registry/pods/"
END = b"/registry/pods0"
# targets of a compare
VERSION = 0
MOD = 2
WRITES = 3_000 if IS_LONG else 100  # per writer
Objects = dict[bytes, tuple[int, bytes]]  # key → revision and value


def write(etcd: GrpcClient, seed: int, lease: int) -> Counter[str]:
    """Change objects, and return how often each outcome came."""
    rng = Random(seed)
    outcomes = Counter[str]()
    known: dict[bytes, int] = {}
    for _ in range(WRITES):
        key = PREFIX + b"ns/%d" % rng.randrange(25)
        revision = known.get(key, 0)
        deletes = revision > 0 and rng.random() < 0.3
        put = {"key": key, "value": rng.randbytes(300), "lease": lease * (rng.random() < 0.2)}
        reply = etcd(
            "KV.Txn",
            compare=[{"key": key, "target": MOD, "mod_revision": revision}],
            success=[{"request_delete_range": {"key": key}} if deletes else {"request_put": put}],
            failure=[{"request_range": {"key": key}}],
        )
        (inner,) = reply["responses"][0].values()
        if reply.get("succeeded"):
            assert inner["header"]["revision"] == reply["header"]["revision"]
            known[key] = 0 if deletes else inner["header"]["revision"]
            outcomes["deleted" if deletes else "updated" if revision else "created"] += 1
        else:
            known[key] = inner["kvs"][0]["mod_revision"] if "kvs" in inner else 0
            assert known[key] != revision
            outcomes["conflict"] += 1
    return outcomes


def listed(servers: list[GrpcClient], limit: int = 0, revision: int = 0) -> tuple[Objects, int]:
    """Return all objects, read in pages of one revision, and that revision."""
    objects: Objects = {}
    start = PREFIX
    counts = set()
    turns = cycle(servers)
    while True:
        reply = next(turns)("KV.Range", key=start, range_end=END, limit=limit, revision=revision)
        revision = revision or reply["header"]["revision"]
        counts.add(len(objects) + reply.get("count", 0))
        objects |= {x["key"]: (x["mod_revision"], x["value"]) for x in reply.get("kvs", [])}
        if not reply.get("more"):
            assert counts == {len(objects)}
            return objects, revision
        start = reply["kvs"][-1]["key"] + b"\0"


class Cache:
    """What the API server answers its own clients from."""

    def __init__(self, servers: list[GrpcClient], watcher: GrpcClient) -> None:
        self.objects, self.revision = listed(servers, limit=7)
        create = {"key": PREFIX, "range_end": END, "start_revision": self.revision + 1}
        create |= {"prev_kv": True, "progress_notify": True}
        self.stream: Stream = watcher.stream("Watch.Watch", timeout=600, create_request=create)
        assert next(self.stream)["created"]
        self._has_asked = False

    def reach(self, revision: int) -> None:
        """Read and ask for progress until the cache has come so far."""
        while self.revision < revision:
            if not self._has_asked:
                self.stream.send(progress_request={})
            reply = next(self.stream)
            self._has_asked = reply.get("watch_id") != -1
            assert "canceled" not in reply
            for event in reply.get("events", []):
                assert event["kv"]["mod_revision"] > self.revision
                self._take(event)
            events = reply.get("events")
            told = events[-1]["kv"]["mod_revision"] if events else reply["header"]["revision"]
            self.revision = max(self.revision, told)

    def _take(self, event: MessageDict) -> None:
        pair = event["kv"]
        before = event.get("prev_kv")
        held = self.objects.pop(pair["key"], None)
        assert held == (before and (before["mod_revision"], before["value"]))
        if "type" not in event:
            assert (held is None) == (pair["create_revision"] == pair["mod_revision"])
            self.objects[pair["key"]] = pair["mod_revision"], pair["value"]


def compact(etcd: GrpcClient, version: int, revision: int) -> bool:
    """API servers agree by a key's version on who compacts. Returns whether this one did."""
    key = b"compact_rev_key"
    reply = etcd(
        "KV.Txn",
        compare=[{"key": key, "target": VERSION, "version": version}],
        success=[{"request_put": {"key": key, "value": b"%d" % revision}}],
        failure=[{"request_range": {"key": key}}],
    )
    if reply.get("succeeded"):
        etcd("KV.Compact", revision=revision)
    return bool(reply.get("succeeded"))


def act_as_api_servers(addresses: list[str]) -> None:
    with ExitStack() as stack:
        servers = [stack.enter_context(GrpcClient(each, hasleader="true")) for each in addresses]
        etcd = servers[0]
        assert etcd("Maintenance.Status")["dbSize"] > 0
        lease = etcd("Lease.LeaseGrant", TTL=3660)["ID"]
        pool = stack.enter_context(ThreadPoolExecutor(4))
        writers = [pool.submit(write, servers[i % len(servers)], i, lease) for i in range(4)]
        caches = [Cache(servers, servers[0]), Cache(servers, servers[-1])]
        for cache in caches:
            stack.enter_context(cache.stream)

        def check_caches() -> int:
            _objects, revision = listed(servers[::-1], limit=5)
            for cache in caches:
                cache.reach(revision)
                assert cache.objects == listed(servers, revision=cache.revision)[0]
            return revision

        compactions = 0
        compacted = 1
        while not all(each.done() for each in writers) or not compactions:
            revision = check_caches()
            if revision > compacted:
                assert [compact(x, compactions, revision) for x in (etcd, servers[-1])] == [
                    True,
                    False,
                ]
                compactions = compactions + 1
                compacted = revision
        assert listed(servers, 5, compacted) == listed(servers, 0, compacted)
        with pytest.raises(EtcdError, match="required revision has been compacted"):
            listed(servers[-1:], revision=compacted - 1)
        outcomes = sum((each.result() for each in writers), Counter[str]())
        assert outcomes.keys() == {"created", "updated", "deleted", "conflict"}
        etcd("KV.Put", key=PREFIX + b"event", value=b"x", lease=lease)
        check_caches()
        etcd("Lease.LeaseRevoke", ID=lease)
        etcd("KV.Put", key=b"/registry/services/a")  # only progress tells a cache of it
        check_caches()
        assert PREFIX + b"event" not in caches[0].objects


@pytest.mark.scalable
def test_the_port_serves_what_an_api_server_relies_on(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 3) as cluster:  # of its own, because it compacts
        cluster.serve()
        act_as_api_servers([cluster.address(name) for name in cluster.names])
