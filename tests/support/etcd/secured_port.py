"""An etcd port that authenticates its callers, and acts for them on a `MemoryCluster`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Self
from unittest.mock import patch

from google.protobuf.message import Message

from dkv.client import AsyncClient
from dkv_actors.core.principal import ETCD_PORT_PRINCIPAL
from dkv_services.etcd.budgets import Budgets, ResourceAccount
from dkv_services.etcd.dispatcher import CallMetadata, Dispatcher
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.port_client import PortClient
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.settings import PortKeys
from dkv_services.etcd.transport.connection import EtcdConnection
from tests.support.etcd.handlers import FakeExchange, PortFixture, make_connections, memory_on

EXPIRY = "Jan  1 00:00:00 2200 GMT"


def certificate_for(name: str) -> dict[str, Any]:
    """Return a client certificate with the serial 1,000, as TLS reports it."""
    return {
        "subject": [[("commonName", name)]],
        "notBefore": "Jan  1 00:00:01 1970 GMT",
        "notAfter": EXPIRY,
        "issuer": (),
        "serialNumber": "1",
    }


def connect(common_name: str = "", budgets: Budgets | None = None) -> EtcdConnection:
    """Return a connection without a socket. An empty `common_name` means no certificate."""
    connection = make_connections(budgets or Budgets()).open()
    connection.certificate = certificate_for(common_name) if common_name else None
    return connection


class OpenCall(FakeExchange):
    """A call whose headers have arrived. Its requests arrive when the test sends them."""

    def __init__(self, dispatcher: Dispatcher, method: str, metadata: CallMetadata) -> None:
        self._method = METHODS[method]
        super().__init__(self._method.request())
        self._requests = asyncio.Queue[Message]()
        self.is_authenticated = asyncio.Event()
        self._task = asyncio.create_task(dispatcher.serve(self._method, metadata, self))
        self._task.add_done_callback(lambda _task: metadata.memory.close())

    async def receive(self, max_bytes: int, account: ResourceAccount) -> Message:
        self.is_authenticated.set()
        return await self._requests.get()

    def request_with(self, **fields: Any) -> Self:
        self._requests.put_nowait(self._method.request(**fields))
        return self

    async def response(self) -> Any:
        """Return the next response, or raise the call's error."""
        response = asyncio.create_task(self.responses.get())
        await asyncio.wait((self._task, response), return_when=asyncio.FIRST_COMPLETED)
        response.cancel()
        await asyncio.wait((response,))
        return self._task.result() if response.cancelled() else response.result()

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


class SecuredPort:
    """Makes calls through the port's dispatcher."""

    def __init__(self, node: NodeView) -> None:
        self.node = node
        self._dispatcher = node.singleton(Dispatcher)
        self.open_calls = list[OpenCall]()

    async def __call__(
        self, common_name: str, method: str, /, token: str = "", **request: Any
    ) -> Any:
        """Return a call's first response. An empty `common_name` means no certificate."""
        call = self.start(common_name, method, token).request_with(**request)
        try:
            return await call.response()
        finally:
            await call.close()

    async def begin(self, common_name: str, method: str, token: str = "") -> OpenCall:
        """Send only the headers of a call, and wait until the port has accepted them."""
        call = self.start(common_name, method, token)
        await call.is_authenticated.wait()
        return call

    def start(
        self, common_name: str, method: str, token: str = "", *, needs_leader: bool = False
    ) -> OpenCall:
        """Send only the headers of a call."""
        connection = connect(common_name, self._dispatcher.budgets)
        metadata = CallMetadata(memory_on(connection), token, "", None, needs_leader)
        self.open_calls.append(OpenCall(self._dispatcher, method, metadata))
        return self.open_calls[-1]

    async def enable_auth(self, common_name: str = "") -> None:
        await self(common_name, "Auth.UserAdd", name="root")
        await self(common_name, "Auth.UserGrantRole", user="root", role="root")
        await self(common_name, "Auth.AuthEnable")


@asynccontextmanager
async def secured_port(port: PortFixture, **settings: Any) -> AsyncIterator[SecuredPort]:
    """Yield a port with these `PortSettings`. Its node renews leases without delay."""
    certificates = port.cluster._node.certificates
    certificates.owners["port"] = ETCD_PORT_PRINCIPAL
    with patch.object(certificates, "issue", return_value="port"):
        kv = port.port_client()
    node = NodeView(kv, port.node.settings._replace(keys=PortKeys("", "", ""), **settings))
    await node.initialize()

    def act_for(*credential: Any) -> AsyncClient:
        port.clients.append(PortClient.acting_for(kv, *credential))  # The fixture closes them.
        return port.clients[-1]

    with (
        patch.object(kv, "acting_for", act_for),
        patch("dkv_actors.gateway.writes.RENEWAL_LINGER_US", 0),
    ):
        etcd = SecuredPort(node)
        try:
            yield etcd
        finally:
            for call in etcd.open_calls:
                await call.close()
