"""The dashboard discovers locks from the leases, with a bounded amount of work per poll.

A poll returns two tables: "rows" lists the leases, and "locks" the locks. "more_locks" is true if
there may be locks that are not listed.
"""

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from dkv.client import Do
from dkv.testing import MemoryCluster
from dkv_services.dashboard.lease_poller import (
    MAX_CONTENDER_KEYS,
    MAX_LEASES_SHOWN,
    MAX_LOCKS_SHOWN,
    LeasePoller,
)


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


def add_contenders(cluster: MemoryCluster, names: dict[int, str]) -> None:
    """Create each lease and its lock key NAME/LEASE_ID. An empty name does not count as a lock."""
    kv = cluster.client(timeout=30)
    ops = []
    for lease, name in names.items():
        ops += Do.lease_grant(lease, 60), Do.put(f"{name}/{lease:x}", "host", lease=lease)
    for offset in range(0, len(ops), 128):
        kv.txn(then=ops[offset : offset + 128])


def run_polls(cluster: MemoryCluster, count: int) -> list[Any]:
    async def read() -> list[Any]:
        async with cluster.async_client(timeout=30) as kv:
            poller = LeasePoller(kv)
            return [await poller.poll_once() for _ in range(count)]

    return asyncio.run(read())


def test_oldest_key_holds_lock_and_nested_name_is_separate_lock(cluster: MemoryCluster) -> None:
    for lease, name in ((3, "a/b"), (2, "a"), (1, "a")):
        add_contenders(cluster, {lease: name})
    (results,) = run_polls(cluster, 1)
    queues = {lock["name"]: [entry["key"] for entry in lock["queue"]] for lock in results["locks"]}
    assert queues == {"a": ["a/2", "a/1"], "a/b": ["a/b/3"]}
    assert {entry["value"] for lock in results["locks"] for entry in lock["queue"]} == {"host"}


def change_later(cluster: MemoryCluster, key: str, value: str | None, lease: int = 0) -> int:
    """Write or delete a key a second from now, and return the timestamp of the change."""
    cluster.advance(1)
    kv = cluster.client(timeout=30)
    if value is None:
        kv.delete(key)
    else:
        kv.put(key, value, lease=lease)
    return next(iter(kv.history(key))).timestamp_ms


def held_since(cluster: MemoryCluster) -> Any:
    return run_polls(cluster, 1)[0]["locks"][0]["held_since"]


def test_free_lock_is_held_since_its_key_was_created(cluster: MemoryCluster) -> None:
    add_contenders(cluster, {1: ""})
    created_ms = change_later(cluster, "a/1", "", lease=1)
    change_later(cluster, "a/1", "proclaimed", lease=1)
    assert held_since(cluster) == {"timestamp_ms": created_ms, "is_exact": True}


@pytest.mark.parametrize("value", [None, "detached"])
def test_waiter_holds_lock_since_last_predecessor_left(
    cluster: MemoryCluster, value: str | None
) -> None:
    for lease in (1, 2, 3):
        add_contenders(cluster, {lease: "a"})
    change_later(cluster, "a/2", None)  # It gives up, and then queues again behind a/3.
    change_later(cluster, "a/2", "", lease=2)
    released_ms = change_later(cluster, "a/1", value)
    change_later(cluster, "a/3", "proclaimed", lease=3)
    assert held_since(cluster) == {"timestamp_ms": released_ms, "is_exact": True}


def test_time_held_follows_the_holder_and_outlasts_compaction(cluster: MemoryCluster) -> None:
    async def read() -> None:
        async with cluster.async_client(timeout=30) as kv:
            poller = LeasePoller(kv)
            await poller.poll_once()
            cluster.advance(1)
            await kv.lease_revoke(1)
            released_ms = (await anext(aiter(kv.history("a/1")))).timestamp_ms
            for _ in range(2):
                (lock,) = (await poller.poll_once())["locks"]
                assert lock["held_since"] == {"timestamp_ms": released_ms, "is_exact": True}
                cluster.compact()

    add_contenders(cluster, {1: "a", 2: "a"})
    asyncio.run(read())


def test_time_held_is_a_bound_or_unknown_without_history(cluster: MemoryCluster) -> None:
    add_contenders(cluster, {1: "a", 2: ""})
    joined_ms = change_later(cluster, "a/2", "", lease=2)
    change_later(cluster, "a/1", None)
    cluster.compact()
    assert held_since(cluster) == {"timestamp_ms": joined_ms, "is_exact": False}
    change_later(cluster, "a/2", "proclaimed", lease=2)
    assert held_since(cluster) is None


def test_lock_on_later_page_is_discovered_and_remembered(
    cluster: MemoryCluster,
) -> None:
    add_contenders(cluster, dict.fromkeys(range(1, 1_000), "") | {1_000: "last"})
    results = run_polls(cluster, 3)
    assert [len(tables["locks"]) for tables in results] == [0, 1, 1]
    assert {(len(tables["rows"]), tables["more_locks"]) for tables in results} == {
        (MAX_LEASES_SHOWN, True)
    }


@pytest.mark.ci
def test_page_token_of_previous_cluster_fails_only_one_poll(cluster: MemoryCluster) -> None:
    async def read(new_cluster: MemoryCluster) -> list[bool]:
        async with (
            cluster.async_client(timeout=30) as kv,
            new_cluster.async_client(timeout=30) as new_kv,
        ):
            poller = LeasePoller(kv)
            await poller.poll_once()
            poller._kv = new_kv
            return ["rows" in await poller.poll_once() for _ in range(2)]

    with MemoryCluster() as new_cluster:
        add_contenders(cluster, dict.fromkeys(range(1, 1_000), ""))
        add_contenders(new_cluster, dict.fromkeys(range(1, 1_000), ""))
        assert asyncio.run(read(new_cluster)) == [False, True]


def test_many_locks_are_read_over_several_polls(cluster: MemoryCluster) -> None:
    add_contenders(cluster, {lease: f"lock{lease}" for lease in range(1, 80)})
    assert [len(tables["locks"]) for tables in run_polls(cluster, 3)] == [20, 40, MAX_LOCKS_SHOWN]


def test_holder_is_unknown_if_contenders_exceed_one_page(cluster: MemoryCluster) -> None:
    add_contenders(cluster, dict.fromkeys(range(1, MAX_CONTENDER_KEYS + 2), "crowd"))
    assert run_polls(cluster, 1)[0]["locks"][0]["queue"] == []


def test_large_values_are_spread_over_polls_and_read_only_once(cluster: MemoryCluster) -> None:
    async def count_reads() -> list[int]:
        async with cluster.async_client(timeout=30) as kv:
            for key in ("a/1", "b/2"):
                await kv.put(key, bytes(1024 * 1024), ignore_lease=True)
            poller = LeasePoller(kv)
            counts = []
            for _ in range(3):
                with patch.object(kv, "get", wraps=kv.get) as get:
                    await poller.poll_once()
                counts.append(get.call_count)
            return counts

    add_contenders(cluster, {1: "a", 2: "b"})
    assert asyncio.run(count_reads()) == [1, 1, 0]


def test_values_outside_the_grants_are_not_shown(cluster: MemoryCluster) -> None:
    async def read() -> Any:
        async with cluster.async_client(name="web", write=["ours/", "shared/2"], timeout=30) as kv:
            for lease, key in ((2, "shared/2"), (3, "ours/3")):
                await kv.txn(then=[Do.lease_grant(lease, 60), Do.put(key, "mine", lease=lease)])
            return await LeasePoller(kv).poll_once()

    add_contenders(cluster, {1: "shared"})
    tables = asyncio.run(read())
    assert [(lock["name"], lock["queue"][0]["value"]) for lock in tables["locks"]] == [
        ("ours", "mine")
    ]
    assert "host" not in str(tables)
