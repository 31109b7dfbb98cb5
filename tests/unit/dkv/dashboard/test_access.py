"""The dashboard shows grants, revocations and their changes, and only what its certificate may
see."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from dkv.client import Do
from dkv.dashboard.access_poller import ROWS_SHOWN, read_access
from dkv.dashboard.feed import Feed
from dkv.dashboard.lease_poller import LeasePoller
from dkv.dashboard.log_poller import LogPoller
from dkv.dashboard.model import ClusterModel, NodeView
from dkv.dashboard.recent_log import EntryFilter
from dkv.testing import MemoryCluster


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as made:
        yield made


def told(cluster: MemoryCluster, **who: Any) -> dict[str, Any]:
    async def read() -> dict[str, Any]:
        async with cluster.async_client(timeout=30, **who) as kv:
            return await read_access(kv)

    return asyncio.run(read())


def log_of(cluster: MemoryCluster) -> ClusterModel:
    model = ClusterModel()
    node = model.nodes["n1"] = NodeView("n1", "n1", up=True)

    async def read() -> None:
        async with cluster.async_client(timeout=30) as kv:
            poller = LogPoller(model, node)
            while not model.is_log_read:
                await poller.ask(kv)

    asyncio.run(read())
    return model


def test_only_an_admin_is_told_of_other_names(cluster: MemoryCluster) -> None:
    cluster.client(name="web", write=[b"\xff"])
    cluster.client(name="idle", read=[])
    cluster.revoke("idle")
    everything = told(cluster)
    own = told(cluster, name="web")
    assert [(row["name"], row.get("prefix")) for row in everything["grants"]] == [
        ("idle", None),
        ("web", {"base64": "/w=="}),
    ]
    assert [row["name"] for row in everything["revoked"]] == ["idle"]
    assert (own["grants"], own["revoked"]) == (everything["grants"][1:], [])


def test_users_are_shown_without_their_hashes(cluster: MemoryCluster) -> None:
    admin = cluster.client(timeout=30)
    admin.access_user("web", "writer", "$argon2id$secret")
    admin.access_user("anna", "admin")
    found = told(cluster)
    users = [(row["name"], row["role"], row["has_password"]) for row in found["users"]]
    assert users == [("anna", "admin", False), ("web", "writer", True)]
    log = str(Feed(log_of(cluster), EntryFilter(), "").next(1)["rows"])
    assert ("web writer" in log, "secret" in f"{found} {log}") == (True, False)


def test_a_page_gets_a_bounded_number_of_rows(cluster: MemoryCluster) -> None:
    admin = cluster.client(timeout=30)
    cluster.client(name="web", read=[f"{i}/" for i in range(ROWS_SHOWN + 1)])
    for i in range(ROWS_SHOWN + 1):
        admin.access_revoke(f"n{i}", serial=1, until=2**40)
    found = told(cluster)
    assert (len(found["grants"]), found["grant_count"]) == (ROWS_SHOWN, ROWS_SHOWN + 1)
    assert (len(found["revoked"]), found["revoked_count"]) == (ROWS_SHOWN, ROWS_SHOWN + 1)


def test_changes_of_access_are_rows_of_the_log_but_no_keys(cluster: MemoryCluster) -> None:
    admin = cluster.client(timeout=30)
    admin.access_grant("web", read=[""], write=["web/"])
    admin.access_remove("web", write=["web/"])
    admin.access_remove("web")
    admin.access_forget("web")
    admin.access_require(True)
    admin.access_require(False)
    admin.access_revoke("web", serial=1, until=2**40)
    rows = Feed(log_of(cluster), EntryFilter(), "").next(1)["rows"]
    assert [(row[4], row[-1]) for row in rows if row[3] == "access"] == [
        (None, "grant web read *"),
        (None, "grant web write web/*"),
        (None, "remove web write web/*"),
        (None, "remove web all grants"),
        (None, "forget web"),
        (None, "require on"),
        (None, "require off"),
        (None, "revoke web"),
    ]
    assert admin.tail(after=1, prefix="web")["items"] == ()


def test_the_log_is_forgotten_once_a_node_refuses_it(cluster: MemoryCluster) -> None:
    cluster.client().put("secret", "v")
    model = log_of(cluster)
    feed = Feed(model, EntryFilter(), "")
    assert "secret" in str(feed.next(1))
    model.log_denied(model.nodes["n1"])
    assert feed.next(2)["cleared"]
    assert "secret" not in str(Feed(model, EntryFilter(), "").next(3))


def test_a_queue_that_may_not_be_read_hides_only_its_lock(cluster: MemoryCluster) -> None:
    async def read() -> dict[str, Any]:
        async with cluster.async_client(name="web", write=["a/1", "b/"], timeout=30) as kv:
            for lease, key in ((1, "a/1"), (2, "b/2")):
                await kv.txn(then=[Do.grant(lease, 60), Do.put(key, "", lease=lease)])
            return await LeasePoller(kv).read()

    found = asyncio.run(read())
    assert (len(found["rows"]), [lock["name"] for lock in found["locks"]]) == (2, ["b"])
