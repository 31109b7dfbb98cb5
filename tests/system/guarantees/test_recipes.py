"""The blocking recipes fail over between real processes, on a secured cluster.

tests/simulation/recipes checks their logic in depth. This test adds threads, sockets and signals.
"""

from typing import NamedTuple

import pytest

from dkv.recipes import Discovery, WorkQueue
from tests.support.processes.cluster import Cluster
from tests.system.guarantees import replica
from tests.system.guarantees.client_pool import ClientPool

_RESOURCES = ("leadership", "semaphore", "write lock", "job")


class _Holder(NamedTuple):
    token: int
    name: str


class _Reports:
    """The holder with the highest token for each resource, and the tokens that were lost."""

    def __init__(self) -> None:
        self.holders = dict.fromkeys(_RESOURCES, _Holder(0, ""))
        self.lost: set[int] = set()

    def on_acquired(self, name: str, resource: str, token: int) -> None:
        self.holders[resource] = max(self.holders[resource], _Holder(token, name))

    def on_lost(self, token: int) -> None:
        self.lost.add(token)

    def holds_everything(self, name: str) -> bool:
        return all(holder.name == name for holder in self.holders.values())


@pytest.mark.alone
def test_replicas_take_over_from_paused_and_killed_replicas(cluster: Cluster) -> None:
    reports = _Reports()
    with (
        cluster.client(principal="writer") as kv,
        Discovery(kv, "replicas") as replicas,
        ClientPool(cluster, replica.__name__, reports) as pool,
    ):
        queue = WorkQueue(kv, "emails")
        queue.put("ada@example.com")
        pool.start("anna", None)
        pool.wait_until(lambda: reports.holds_everything("anna"), "anna holds everything")
        annas_tokens = {holder.token for holder in reports.holders.values()}
        pool.start("ben", None)
        pool.wait_until(lambda: len(replicas) == 2, "both are registered")

        pool.pause("anna")
        pool.wait_until(lambda: reports.holds_everything("ben"), "ben takes over")
        pool.wait_until(lambda: replicas.instances == ["ben"], "only ben is registered")
        pool.resume("anna")
        pool.wait_until(lambda: annas_tokens <= reports.lost, "anna notices every loss")
        pool.wait_until(lambda: len(replicas) == 2, "anna registers again")
        assert kv.get("result") is None, "a stale worker has acknowledged the job"

        cluster.kill(cluster.leader())
        pool.kill("ben")
        pool.wait_until(lambda: reports.holds_everything("anna"), "anna takes over")
        pool.wait_until(lambda: replicas.instances == ["anna"], "only anna is registered")

        kv.put("config/finish", "")
        pool.wait_until(lambda: queue.count() == 0, "anna's cache tells her to finish the job")
        result = kv.get("result")
        assert (result.text, result.version) == ("anna", 1)
