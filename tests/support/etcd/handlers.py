"""Calls of the etcd port's handlers on a `MemoryCluster`, for tests that are coroutines."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dkv.client import AsyncClient, RequestError
from dkv.etcd.budgets import Account, Budgets
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import EtcdError, etcd_error
from dkv.etcd.node_view import NodeView
from dkv.etcd.settings import PortSettings
from dkv.etcd.transport.connection import Connections
from dkv.ids import Address
from dkv.testing import MemoryCluster

DENIED = 7, "etcdserver: permission denied"
NO_LEASE = 5, "etcdserver: requested lease not found"
_PATIENCE_S = 30


class Calling:
    """`call` is made by the port itself. `kv` is another client, an admin."""

    def __init__(self, cluster: MemoryCluster) -> None:
        self.cluster = cluster
        self.clients = list[AsyncClient]()
        self.node = NodeView(self.client(), PortSettings("memory", "", Address("", 2379)))
        self.call, self.kv = Call(self.node, self.node.kv, timeout=_PATIENCE_S), self.client()

    def client(self, **options: Any) -> AsyncClient:
        self.clients.append(self.cluster.async_client(**{"timeout": _PATIENCE_S, **options}))
        return self.clients[-1]

    def call_of(self, **options: Any) -> Call:
        """Return the call of a user. The options are those of `MemoryCluster.client`."""
        return Call(self.node, self.client(**options), timeout=_PATIENCE_S)

    async def until_polls(self, count: int) -> None:
        """Wait until so many polls wait at the node."""
        while (await self.kv.status())["machine"]["watches"] != count:
            pass


class OneRequest:
    """The `Exchange` of a call with one request."""

    def __init__(self, **request: Any) -> None:
        self.request = request
        self.is_read = False
        self.responses = asyncio.Queue[Message]()

    async def receive(self, bytes_max: int) -> Message:
        self.is_read = True
        return self.request

    async def send(self, response: Message, account: Account) -> None:
        self.responses.put_nowait(response)


def connections_of(budgets: Budgets, places: int = 9) -> Connections:
    """Return connections without sockets. Users may take eight ninths of the places."""
    return Connections(places, budgets, lambda _connection, _is_http2: asyncio.Protocol())


def with_port(test: Callable[[Calling], Awaitable[None]]) -> Callable[[], None]:
    """Make a test of a coroutine. It fails if it hangs, or leaves a task behind."""

    async def main(cluster: MemoryCluster) -> None:
        port = Calling(cluster)
        try:
            async with asyncio.timeout(_PATIENCE_S):
                await port.node.begin()
                await test(port)
        finally:
            for client in port.clients:
                await client.close()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    def run() -> None:
        with MemoryCluster() as cluster:
            asyncio.run(main(cluster))

    run.__dict__.update(test.__dict__)  # its marks
    return run


async def error_of(work: Awaitable[object]) -> tuple[int, str]:
    """Return the code and the message that the client gets."""
    with pytest.raises((EtcdError, RequestError)) as caught:
        await work
    error = caught.value if isinstance(caught.value, EtcdError) else etcd_error(caught.value)
    return error.code, error.message
