"""Run the dashboard's web server in the test's event loop, against an in-memory cluster."""

import asyncio
import io
import json
from collections.abc import Awaitable, Callable
from urllib.parse import quote

from aiohttp import ClientResponse, ClientSession

from dkv.client import AsyncClient
from dkv.testing import MemoryCluster
from dkv_services.dashboard.auth import Auth
from dkv_services.dashboard.listener import AUTH_TIMEOUT_S, Listener
from dkv_services.dashboard.model import ClusterModel, NodeModel
from dkv_services.dashboard.routes import Routes

SECRET = "a sécret of 100% + #tests"
QUOTED_SECRET = quote(SECRET)


class Dashboard:
    """A web server whose cluster starts with the key "k" set to "v" at revision 1.

    Attributes:
        session: An HTTP client that sends the login secret.
        anonymous_session: An HTTP client without the secret.
    """

    def __init__(self, kv: AsyncClient, allow_writes: bool, auth_timeout_s: float) -> None:
        self.model = ClusterModel()
        self.kv = kv
        self.model.nodes["n1"] = NodeModel("n1", "n1")
        self.auth = Auth(SECRET, ["Dashboard.example"])
        self._routes = Routes(self.model, kv, self.auth, allow_writes)
        self._listener = Listener(self._routes.handle, auth_timeout_s)
        self._writers: list[asyncio.StreamWriter] = []

    async def __aenter__(self) -> Dashboard:
        await self.kv.put("k", "v")
        self.port = await self._listener.open(["127.0.0.1"], 0)
        self.url = f"http://127.0.0.1:{self.port}"
        self.anonymous_session = ClientSession()
        self.session = ClientSession(headers={"X-Dkv-Secret": QUOTED_SECRET})
        return self

    async def __aexit__(self, *_: object) -> None:
        self._routes.close()
        self.close_raw_connections()
        # Drain the accept queue, because asyncio leaks sockets that it accepts while closing.
        await self.get("/healthz")
        await self.session.close()
        await self.anonymous_session.close()
        await self._listener.close()

    async def get(self, path: str, **headers: str) -> ClientResponse:
        return await self.session.get(self.url + path, headers=headers, allow_redirects=False)

    async def post(self, path: str, body: object, **headers: str) -> ClientResponse:
        data = io.BytesIO(json.dumps(body).encode())
        return await self.session.post(self.url + path, data=data, headers=headers)

    async def send(self, data: bytes) -> asyncio.StreamReader:
        """Send these bytes over a new connection, which stays open."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self._writers.append(writer)
        writer.write(data)
        return reader

    def close_raw_connections(self) -> None:
        """Close the connections of `send`, which would otherwise cause a ResourceWarning."""
        for writer in self._writers:
            writer.transport.abort()
        self._writers.clear()

    async def value(self) -> bytes | None:
        item = await self.kv.get("k")
        return item.value if item else None


def run_with_dashboard(
    test: Callable[[Dashboard], Awaitable[None]],
    allow_writes: bool = True,
    auth_timeout_s: float = AUTH_TIMEOUT_S,
) -> None:
    """Start a server, and run an async test function against it."""

    async def run(cluster: MemoryCluster) -> None:
        async with (
            cluster.async_client() as kv,
            Dashboard(kv, allow_writes, auth_timeout_s) as dashboard,
        ):
            await asyncio.wait_for(test(dashboard), 60)

    with MemoryCluster() as cluster:
        asyncio.run(run(cluster))
