"""The dkv equivalent of each etcd RPC, as listed in docs/etcd-api.md.

There is one test per RPC of the KV, Watch, Lease, Lock and Election services, named after the RPC.
"""

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dkv.client import Client, Code, Compacted, Do, If, LeaseLost, Rejected
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


def test_every_documented_rpc_has_a_test() -> None:
    page = (Path(__file__).parents[3] / "docs/etcd-api.md").read_text("utf-8")
    names = re.findall(r"^\| `\w+\.(\w+)`", page, re.MULTILINE)
    assert len(set(names)) == 18
    assert {"test" + re.sub("([A-Z])", r"_\1", name).lower() for name in names} <= globals().keys()


def test_range(kv: Client) -> None:
    lease = kv.lease_grant(600)
    first = kv.put("r/a", "1", lease=lease).mod_revision
    kv.put("r/b", "2")
    kv.put("r/a", "3")
    assert (kv.get("r/a", revision=first).value, kv.get("r/b", revision=first)) == (b"1", None)
    # `total` also counts the keys beyond the limit, and `full` adds metadata such as leases.
    page = kv.page("r/", limit=1, total=True, full=True, revision=first + 1)
    assert (page.count, page.total, page.items[0].lease) == (1, 2, lease)
    assert [item.key for item in kv.list("r/", token=page.token)] == [b"r/b"]


def test_put(kv: Client) -> None:
    lease = kv.lease_grant(600)
    kv.put("k", "1")
    before, _put = kv.txn(then=[Do.get("k"), Do.put("k", None, lease=lease)]).results
    assert (before.version, before.lease, kv.get("k").value) == (1, 0, b"1")
    kv.put("k", "2", ignore_lease=True)
    assert kv.get("k").lease == lease
    kv.put("k", "3")
    assert (kv.lease_revoke(lease), kv.get("k").lease) == (0, 0)


def test_delete_range(kv: Client) -> None:
    kv.txn(then=[Do.put(key, key) for key in "abc"])
    before, count, after = kv.txn(
        then=[Do.list(""), Do.delete_range("a", "c"), Do.list("")]
    ).results
    assert (before.count, count, [item.key for item in after.items]) == (3, 2, [b"c"])


def test_txn(kv: Client) -> None:
    then = [Do.put("a", "1"), Do.txn([If.absent("a")], [Do.add("n", 5), Do.get("a")])]
    outcome = kv.txn([If.absent("a"), If.count("") == 0], then, [Do.get("n")])
    total, item = outcome.results[1].results
    assert (outcome.succeeded, total, item.mod_revision) == (True, 5, outcome.store_revision)
    second = kv.txn([If.absent("a")], then, [Do.get("n")])
    assert (bool(second), second.store_revision, second.results[0].value) == (
        False,
        outcome.store_revision,
        b"5",
    )
    assert kv.txn([If.all("").mod_revision == outcome.store_revision, If.value("n") > "4"])


def test_compact(kv: Client) -> None:
    old = kv.put("k", "1").mod_revision
    assert kv.compact(kv.delete("k").store_revision) == kv.compact(old) == old + 1
    with pytest.raises(Compacted):
        kv.get("k", revision=old)

    def watch_error() -> Compacted | None:
        try:
            kv.watch("k", revision=old).close()
        except Compacted as error:
            return error
        return None

    # Unlike the get, a watch is not linearizable. A follower that has not yet applied the
    # compaction still has the history, and accepts the watch.
    error = wait_until(watch_error, "the watch is rejected as compacted")
    assert kv.watch("k", revision=error.oldest_revision).next(WAIT_TIMEOUT_S).kind == "delete"


def test_watch(kv: Client) -> None:
    start_revision = kv.put("w/a", "0").mod_revision
    with kv.watch(prefix="w/", prev_kv=True) as watch:
        kv.txn(then=[Do.put("w/b", "1"), Do.put("x", "1"), Do.delete("w/a")])
        put = next(watch)
        delete = next(watch)
    # `last` marks the last event of a revision.
    assert (put.kind, put.key, put.prev_kv, put.last) == ("put", b"w/b", None, False)
    assert (delete.kind, delete.prev_kv.value, delete.last) == ("delete", b"0", True)
    assert [*watch] == []
    assert next(kv.watch(prefix="", revision=start_revision, only="deletes")).key == b"w/a"
    progress = next(kv.watch("quiet", progress=True))
    assert (progress.kind, progress.store_revision) == ("progress", start_revision + 1)


def test_lease_grant(kv: Client) -> None:
    lease = kv.lease_grant(600)
    # `lease ^ 1` is an unused id. The TTL is raised to the minimum of 2 seconds.
    assert kv.txn(then=[Do.lease_grant(lease ^ 1, 0.5)]).results == (2.0,)
    with pytest.raises(Rejected) as exc_info:
        kv.txn(then=[Do.put("k", "v"), Do.lease_grant(lease, 5)])
    assert (exc_info.value.code, exc_info.value.txn_index, kv.get("k")) == (
        Code.LEASE_EXISTS,
        1,
        None,
    )


def test_lease_revoke(kv: Client) -> None:
    with kv.lease(60) as lease:
        kv.put("b", "v", lease=lease)
        last = kv.put("a", "v", lease=lease).mod_revision
    watch = kv.watch(prefix="", revision=last + 1)
    events = [(event.key, event.mod_revision, event.lease) for event in (next(watch), next(watch))]
    assert events == [(b"a", last + 1, lease.id), (b"b", last + 1, lease.id)]
    assert (lease.remaining, lease.lost.is_set()) == (0, False)
    with pytest.raises(Rejected) as caught:
        kv.lease_revoke(lease)
    assert caught.value.code is Code.LEASE_NOT_FOUND


def test_lease_keep_alive(kv: Client) -> None:
    with kv.lease(existing=kv.lease_grant(60)) as lease:
        assert lease.ttl == kv.lease_renew(lease) == 60
    assert kv.lease_renew(lease) == 0
    with pytest.raises(LeaseLost):
        kv.lease(existing=lease.id)


def test_lease_time_to_live(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    # Only a lease from a backup can exceed a page, so give the in-memory cluster smaller pages.
    monkeypatch.setattr("dkv_actors.core.kv.reads.list_leases.MAX_LIST_LIMIT", 128)
    lease = kv.lease_grant(600)
    keys = [b"%3000d" % number for number in range(300)]
    for offset in range(0, 300, 100):
        kv.txn(then=[Do.put(key, "", lease=lease) for key in keys[offset : offset + 100]])
    info = kv.lease_info(lease)
    assert (info.ttl, info.count, [*info.keys]) == (600, 300, keys)
    # `remaining` is in seconds.
    assert 0 < info.remaining <= 600
    assert kv.lease_info(lease ^ 1) is None


def test_lease_leases(kv: Client) -> None:
    for first in range(1, 601, 100):  # Enough leases to fill two pages.
        kv.txn(then=[Do.lease_grant(lease, 600) for lease in range(first, first + 100)])
    assert [info.id for info in kv.leases()][:600] == [*range(1, 601)]


def test_lock(connect: Callable[[], Client]) -> None:
    def append_tokens(kv: Client) -> None:
        for _ in range(5):
            with kv.lock("l") as permit:
                item = kv.get("tokens")
                kv.put("tokens", (item.value if item else b"") + b" %d" % permit.token)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(append_tokens, [connect() for _ in range(4)]))
    tokens = [*map(int, connect().get("tokens").value.split())]
    assert (len(tokens), tokens) == (20, sorted({*tokens}))


def test_unlock(kv: Client) -> None:
    lock = kv.lock("l")
    first = lock.acquire()
    assert (lock.acquire(0), lock.acquire(0.05)) == (None, None)
    first.release()
    second = lock.acquire(WAIT_TIMEOUT_S)
    assert second.token > first.token
    assert kv.txn([second.held])
    assert not kv.txn([first.held])
    assert not first.remaining


def test_campaign(kv: Client) -> None:
    with kv.election("e").lead("one") as permit:
        (item,) = kv.list("e/", full=True)
        # etcd's clients name the key after the lease in the same way.
        assert (item.key, item.create_revision) == (b"e/%x" % item.lease, permit.token)
        assert kv.election("e").campaign("two", 0) is None


def test_proclaim(kv: Client) -> None:
    election = kv.election("e")
    permit = election.campaign("one")
    permit.proclaim("two")
    assert (election.leader().value, election.leader().create_revision) == (b"two", permit.token)
    kv.delete_prefix("e/")
    with pytest.raises(LeaseLost):
        permit.proclaim("three")
    assert kv.count("e/") == 0


def test_leader(kv: Client) -> None:
    kv.put("e/abc", "no candidate")
    with kv.election("e/other").lead("of another election"):
        assert kv.election("e").leader() is None
        with kv.election("e").lead("one"):
            assert kv.election("e").leader().value == b"one"


def test_observe(kv: Client) -> None:
    election = kv.election("e")
    leaders = kv.election("e").observe()
    assert next(leaders) is None
    with election.lead("one") as permit:
        permit.proclaim("two")
    assert (next(leaders).value, next(leaders).value, next(leaders)) == (b"one", b"two", None)


def test_resign(kv: Client) -> None:
    first = kv.election("e")
    permit = first.campaign("one")
    candidates = kv.watch(prefix="e/")
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(kv.election("e").campaign, "two", WAIT_TIMEOUT_S)
        next(candidates)
        assert first.leader().value == b"one"
        permit.release()
        assert second.result().token > permit.token
