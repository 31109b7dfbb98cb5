"""Runs the etcd port's handlers against a `MemoryCluster`, without a network server.

An etcd port's `Budgets` limit its memory, and its `NodeView` holds the state that all
calls share.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, cast

import pytest
from google.protobuf.message import Message

from dkv._ids import Address
from dkv.client import AsyncClient, RequestError
from dkv.testing import MemoryCluster
from dkv_services.etcd.budgets import Budgets, ResourceAccount
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import NOT_FOUND, PERMISSION_DENIED, EtcdError, to_etcd_error
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.port_client import PortClient
from dkv_services.etcd.scheduler import FairLoop
from dkv_services.etcd.settings import PortSettings
from dkv_services.etcd.transport.connection import CallMemory, EtcdConnection, EtcdConnections
from dkv_services.etcd.transport.response_body import ResponseBody


class CallError(NamedTuple):
    """The gRPC status of a failed call."""

    code: int
    message: str


DENIED = CallError(PERMISSION_DENIED, "etcdserver: permission denied")
NO_LEASE = CallError(NOT_FOUND, "etcdserver: requested lease not found")
_TIMEOUT_S = 30


def as_port_client(client: AsyncClient) -> PortClient:
    """Convert a client of a `MemoryCluster`, which creates only the public classes."""
    client.__class__ = PortClient
    return cast(PortClient, client)


class PortFixture:
    """The state of an etcd port.

    Attributes:
        call: An anonymous call with admin permissions, to pass to handlers.
        kv: A separate admin client that bypasses the port.
    """

    def __init__(self, cluster: MemoryCluster) -> None:
        self.cluster = cluster
        self.clients = list[AsyncClient]()
        self.node = NodeView(self.port_client(), PortSettings("memory", "", Address("", 2379)))
        self.call = EtcdCall(self.node, self.node.kv, timeout=_TIMEOUT_S)
        self.kv = self.client()

    def client(self, **options: Any) -> AsyncClient:
        self.clients.append(self.cluster.async_client(**{"timeout": _TIMEOUT_S, **options}))
        return self.clients[-1]

    def port_client(self, **options: Any) -> PortClient:
        return as_port_client(self.client(**options))

    def new_call(self, **options: Any) -> EtcdCall:
        """Return a call with its own client. `options` go to `MemoryCluster.async_client`."""
        return EtcdCall(self.node, self.port_client(**options), timeout=_TIMEOUT_S)

    async def wait_for_watches(self, count: int) -> None:
        """Wait until exactly `count` watches are waiting at the node."""
        while (await self.kv.status()).state_machine.watches != count:
            pass


class FakeExchange:
    """A call's transport that always returns the same request, and records the responses."""

    def __init__(self, request: Message) -> None:
        self.request = request
        self.is_read = False  # Whether the request has been received.
        self.responses = asyncio.Queue[Message]()

    async def receive(self, max_bytes: int, account: ResourceAccount) -> Message:
        self.is_read = True
        return self.request

    async def encode(self, response: Message, account: ResourceAccount) -> ResponseBody:
        """Record a response. `account` tracks the memory that the call uses."""
        self.responses.put_nowait(response)
        return ResponseBody(account)

    async def send(self, body: ResponseBody) -> None:
        pass


def make_connections(budgets: Budgets, capacity: int = 9) -> EtcdConnections:
    """Return a connection table without sockets. A ninth of `capacity` is reserved for logins."""
    return EtcdConnections(capacity, budgets, lambda _connection, _is_http2: asyncio.Protocol())


def memory_on(connection: EtcdConnection) -> CallMemory:
    """Return the memory of a call that has no transport."""
    return CallMemory(connection, lambda: None)


def with_port(test: Callable[[PortFixture], Awaitable[None]]) -> Callable[[], None]:
    """Run an async test with a `PortFixture`. The test fails if it hangs or leaks a task."""

    async def main(cluster: MemoryCluster) -> None:
        port = PortFixture(cluster)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                await port.node.initialize()
                await test(port)
        finally:
            for client in port.clients:
                await client.close()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    def run() -> None:
        with MemoryCluster() as cluster, asyncio.Runner(loop_factory=FairLoop) as runner:
            runner.run(main(cluster))

    run.__dict__.update(test.__dict__)  # Keep the pytest marks.
    return run


async def expect_error(work: Awaitable[object]) -> CallError:
    """Await a call that must fail, and return the status that an etcd client would receive."""
    with pytest.raises((EtcdError, RequestError)) as caught:
        await work
    error = to_etcd_error(caught.value) if isinstance(caught.value, RequestError) else caught.value
    assert isinstance(error, EtcdError)
    return CallError(error.code, error.message)
