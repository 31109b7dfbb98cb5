"""dkv through its public clients, with default settings and the role `writer`.

The classes implement the protocols in `interface`.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
)
from pathlib import Path
from typing import Literal

from benchmarks.clients.interface import LEASE_TTL_S, PAGE_KEYS, KeyRange, in_background, require
from benchmarks.harness import machine
from dkv.client import AsyncClient, AsyncWatch, Client, Do, If
from tests.support.processes.cluster import Cluster


class DkvClient:
    def __init__(self, client: Client) -> None:
        self._client = client

    def put(self, key: bytes, value: bytes) -> None:
        self._client.put(key, value)

    put_with_failover = put  # The client fails over by itself.

    def put_all(self, items: dict[bytes, bytes]) -> None:
        self._client.txn([], [Do.put(key, value) for key, value in items.items()])

    def get(self, key: bytes) -> bytes:
        return self._client.get(key).value

    def compare_and_swap(self, key: bytes, revision: int, value: bytes) -> int:
        outcome = self._client.txn([If.mod_revision(key) == revision], [Do.put(key, value)])
        require(outcome, "a comparison failed")
        return outcome.store_revision

    def read_range(self, keys: KeyRange) -> int:
        items = self._client.list(keys.prefix, limit=PAGE_KEYS)
        return sum(len(item.key) + len(item.value) for item in items)

    def lock(self, name: bytes) -> AbstractContextManager[object]:
        return self._client.lock(name)

    lock_with_new_lease = lock  # Every acquisition has its own lease.


class AsyncDkvClient:
    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def put(self, key: bytes, value: bytes) -> None:
        await self._client.put(key, value)

    async def get(self, key: bytes) -> bytes:
        return (await self._client.get(key)).value

    async def compare_and_swap(self, key: bytes, revision: int, value: bytes) -> int:
        outcome = await self._client.txn([If.mod_revision(key) == revision], [Do.put(key, value)])
        require(outcome, "a comparison failed")
        return outcome.store_revision

    def lock(self, name: bytes) -> AbstractAsyncContextManager[object]:
        return self._client.lock(name)

    lock_with_new_lease = lock  # Every acquisition has its own lease.

    @asynccontextmanager
    async def watch(
        self, keys: list[bytes], on_event: Callable[[bytes], None]
    ) -> AsyncIterator[None]:
        async def consume(watch: AsyncWatch) -> None:
            async with watch:
                async for event in watch:
                    on_event(event.key)

        watches = await asyncio.gather(*[self._client.watch(key) for key in keys])
        async with in_background(map(consume, watches)):
            yield

    @asynccontextmanager
    async def hold_leases(self, count: int) -> AsyncIterator[None]:
        leases = await asyncio.gather(*[self._client.lease(LEASE_TTL_S) for _ in range(count)])
        yield
        require(all(lease.remaining for lease in leases), "a lease expired")
        await asyncio.gather(*[lease.revoke() for lease in leases])


class DkvStore:
    def __init__(
        self, directory: Path, size: int = 3, etcd: Literal["https"] | None = None
    ) -> None:
        self._cluster = Cluster(directory, size, etcd=etcd, options=["--quota=0"])
        self._credentials = self._cluster.client_options("writer")

    @staticmethod
    def missing_packages() -> list[str]:
        return []

    @staticmethod
    def version() -> str:
        return machine.commit()

    @property
    def pids(self) -> dict[str, int]:
        return {node: process.pid for node, process in self._cluster.processes.items()}

    def start(self, *nodes: str) -> None:
        self._cluster.start(*nodes)
        self._cluster.wait_serving()

    def kill(self, node: str) -> None:
        self._cluster.kill(node)

    def close(self) -> None:
        for node in self.pids:
            self.kill(node)

    def leader(self) -> str:
        return self._cluster.leader()

    @contextmanager
    def connect(self) -> Iterator[DkvClient]:
        with Client(self._cluster.endpoints(), **self._credentials) as client:
            yield DkvClient(client)

    @asynccontextmanager
    async def connect_async(self, node: str | None = None) -> AsyncIterator[AsyncDkvClient]:
        endpoints = self._cluster.endpoints(node) if node else self._cluster.endpoints()
        async with AsyncClient(endpoints, pin=node is not None, **self._credentials) as client:
            yield AsyncDkvClient(client)

    def watcher_nodes(self) -> list[str | None]:
        return [None]  # The client chooses a node by itself.
