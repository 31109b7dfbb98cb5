"""The dashboard finds locks among the leases, and reads a bounded amount in each round."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from dkv.client import Do
from dkv.dashboard.lease_poller import LEASES_SHOWN, LOCKS_SHOWN, QUEUE_KEYS_MAX, LeasePoller
from dkv.testing import MemoryCluster


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as made:
        yield made


def contend(cluster: MemoryCluster, names: dict[int, str]) -> None:
    """Put the key NAME/LEASE for each lease. An empty name makes no lock."""
    kv = cluster.client(timeout=30)
    ops = []
    for lease, name in names.items():
        ops += Do.grant(lease, 60), Do.put(f"{name}/{lease:x}", "secret", lease=lease)
    for at in range(0, len(ops), 128):
        kv.txn(then=ops[at : at + 128])


def rounds(cluster: MemoryCluster, count: int) -> list[Any]:
    async def read() -> list[Any]:
        async with cluster.async_client(timeout=30) as kv:
            poller = LeasePoller(kv)
            return [await poller.read() for _ in range(count)]

    return asyncio.run(read())


def test_the_oldest_key_holds_and_a_longer_name_is_another_lock(cluster: MemoryCluster) -> None:
    for lease, name in ((3, "a/b"), (2, "a"), (1, "a")):
        contend(cluster, {lease: name})
    (told,) = rounds(cluster, 1)
    queues = {lock["name"]: [each["key"] for each in lock["queue"]] for lock in told["locks"]}
    assert queues == {"a": ["a/2", "a/1"], "a/b": ["a/b/3"]}
    assert "secret" not in str(told)


def test_a_lock_among_many_leases_is_found_in_a_later_round_and_stays(
    cluster: MemoryCluster,
) -> None:
    contend(cluster, dict.fromkeys(range(1, 1_000), "") | {1_000: "last"})
    told = rounds(cluster, 3)
    assert [len(each["locks"]) for each in told] == [0, 1, 1]
    assert {(len(each["rows"]), each["more_locks"]) for each in told} == {(LEASES_SHOWN, True)}


def test_a_token_of_an_earlier_cluster_costs_one_round(cluster: MemoryCluster) -> None:
    async def read(later: MemoryCluster) -> list[bool]:
        async with cluster.async_client(timeout=30) as kv, later.async_client(timeout=30) as other:
            poller = LeasePoller(kv)
            await poller.read()
            poller._kv = other
            return ["rows" in await poller.read() for _ in range(2)]

    with MemoryCluster() as later:
        for each in (cluster, later):
            contend(each, dict.fromkeys(range(1, 1_000), ""))
        assert asyncio.run(read(later)) == [False, True]


def test_many_locks_are_read_in_turns(cluster: MemoryCluster) -> None:
    contend(cluster, {lease: f"lock{lease}" for lease in range(1, 80)})
    assert [len(each["locks"]) for each in rounds(cluster, 3)] == [20, 40, LOCKS_SHOWN]


def test_no_holder_is_guessed_from_a_part_of_the_queue(cluster: MemoryCluster) -> None:
    contend(cluster, dict.fromkeys(range(1, QUEUE_KEYS_MAX + 2), "crowd"))
    assert rounds(cluster, 1)[0]["locks"][0]["queue"] == []
