"""An etcd port that authenticates its callers, and acts for them on a `MemoryCluster`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

from google.protobuf.message import Message

from dkv.client import AsyncClient
from dkv.etcd.budgets import Budgets, ResourceAccount
from dkv.etcd.dispatcher import CallMetadata, Dispatcher
from dkv.etcd.node_view import NodeView
from dkv.etcd.proto.methods import METHODS
from dkv.etcd.settings import CurveKeys
from dkv.etcd.transport.connection import Connection
from dkv_actors.gateway.principal import ETCD_PORT_PRINCIPAL
from tests.support.etcd.handlers import FakeExchange, PortFixture, make_connections

EXPIRY = "Jan  1 00:00:00 2200 GMT"


def certificate_for(name: str) -> dict[str, Any]:
    """Return a client certificate with the serial 1,000, as TLS reports it."""
    return {
        "subject": [[("commonName", name)]],
        "notBefore": "Jan  1 00:00:01 1970 GMT",
        "notAfter": EXPIRY,
    }


def connect(common_name: str = "", budgets: Budgets | None = None) -> Connection:
    """Return a connection without a socket. An empty `common_name` means no certificate."""
    connection = make_connections(budgets or Budgets()).open()
    connection.certificate = certificate_for(common_name) if common_name else None
    return connection


class _SingleRequest(FakeExchange):
    async def receive(self, max_bytes: int, account: ResourceAccount) -> Message:
        if self.is_read:
            await asyncio.Future()
        return await super().receive(max_bytes, account)


class SecuredPort:
    """Makes calls through the port's dispatcher."""

    def __init__(self, node: NodeView) -> None:
        self.node = node
        self._dispatcher = Dispatcher(node)

    async def __call__(
        self, common_name: str, method: str, /, token: str = "", **request: Any
    ) -> Any:
        """Return a call's first response. An empty `common_name` means no certificate."""
        connection = connect(common_name, self._dispatcher.budgets)
        metadata = CallMetadata(connection, token, "", None, False)
        exchange = _SingleRequest(METHODS[method].request(**request))
        call = asyncio.create_task(self._dispatcher.serve(METHODS[method], metadata, exchange))
        response = asyncio.create_task(exchange.responses.get())
        await asyncio.wait((call, response), return_when=asyncio.FIRST_COMPLETED)
        call.cancel()
        response.cancel()
        await asyncio.wait((call, response))
        return call.result() if response.cancelled() else response.result()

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
        kv = port.client()
    node = NodeView(kv, port.node.settings._replace(keys=CurveKeys("", "", ""), **settings))
    await node.initialize()

    def act_for(*credential: Any) -> AsyncClient:
        port.clients.append(AsyncClient.acting_for(kv, *credential))  # The fixture closes them.
        return port.clients[-1]

    with (
        patch.object(kv, "acting_for", act_for),
        patch("dkv_actors.gateway.writes.RENEWAL_LINGER_US", 0),
    ):
        yield SecuredPort(node)
