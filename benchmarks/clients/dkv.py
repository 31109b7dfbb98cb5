"""dkv through its public clients, with default settings and the role `writer`.

The classes implement the protocols in `interface`.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
)
from pathlib import Path
from typing import Literal

from benchmarks.clients.interface import PAGE_KEYS, KeyRange, in_background, require
from benchmarks.harness import machine
from benchmarks.systems.dkv import DkvHistory, put_all
from dkv.client import AsyncClient, AsyncWatch, Client, Do, If
from dkv_actors.core.kv.retention import DEFAULT_HISTORY_VERSIONS
from tests.support.processes.cluster import Cluster


class DkvClient:
    def __init__(self, client: Client) -> None:
        self._client = client

    def put(self, key: bytes, value: bytes) -> None:
        self._client.put(key, value)

    put_with_failover = put  # The client fails over by itself.

    def put_all(self, items: dict[bytes, bytes]) -> None:
        put_all(self._client, items)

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


class AsyncDkvClient:
    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def put(self, key: bytes, value: bytes) -> None:
        await self._client.put(key, value)

    async def get(self, key: bytes) -> bytes:
        return (await self._client.get(key)).value

    def lock(self, name: bytes) -> AbstractAsyncContextManager[object]:
        return self._client.lock(name)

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


class DkvStore:
    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        history_versions: int = DEFAULT_HISTORY_VERSIONS,
        wrapper: Sequence[str] = (),
        etcd: Literal["https"] | None = None,
    ) -> None:
        self._cluster = Cluster(directory, size, etcd=etcd, options=["--quota=0"], wrapper=wrapper)
        self.history = DkvHistory(self._cluster, history_versions)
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

    def internal_ports(self) -> list[int]:
        return []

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
