"""The dashboard's web server in the test's own event loop, with a cluster in memory."""

import asyncio
import io
import json
from collections.abc import Awaitable, Callable
from urllib.parse import quote

from aiohttp import ClientResponse, ClientSession

from dkv.client import AsyncClient
from dkv.dashboard.auth import Auth
from dkv.dashboard.listener import STRANGER_S, Listener
from dkv.dashboard.model import ClusterModel, NodeView
from dkv.dashboard.routes import Routes
from dkv.testing import MemoryCluster

SECRET = "a sécret of 100% + #tests"
LINKED = quote(SECRET)


class Dashboard:
    """The server on a port of its own, a `browser` that has its secret, and a `stranger`. The key
    `k` has the value `v` and the revision 1."""

    def __init__(self, kv: AsyncClient, writes: bool, stranger_s: float) -> None:
        self.model = ClusterModel()
        self.kv = kv
        self.model.nodes["n1"] = NodeView("n1", "n1")
        self.auth = Auth(SECRET, ["Dashboard.example"])
        self._routes = Routes(self.model, kv, self.auth, writes)
        self._listener = Listener(self._routes.answer, stranger_s)
        self._writers: list[asyncio.StreamWriter] = []

    async def __aenter__(self) -> "Dashboard":
        await self.kv.put("k", "v")
        self.port = await self._listener.open("127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self.port}"
        self.stranger = ClientSession()
        self.browser = ClientSession(headers={"X-Dkv-Secret": LINKED})
        return self

    async def __aexit__(self, *_: object) -> None:
        self._routes.close()
        self.hang_up()
        await self.get("/healthz")  # asyncio leaks a socket that it is accepting at the end
        await self.browser.close()
        await self.stranger.close()
        await self._listener.close()

    async def get(self, path: str, **headers: str) -> ClientResponse:
        return await self.browser.get(self.url + path, headers=headers, allow_redirects=False)

    async def post(self, path: str, body: object, **headers: str) -> ClientResponse:
        data = io.BytesIO(json.dumps(body).encode())
        return await self.browser.post(self.url + path, data=data, headers=headers)

    async def send(self, data: bytes) -> asyncio.StreamReader:
        """Send these bytes over a new connection, which stays open."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self._writers.append(writer)
        writer.write(data)
        return reader

    def hang_up(self) -> None:
        """End the connections of `send`."""
        for writer in self._writers:  # newer Pythons warn if one is freed before it has ended
            writer.transport.abort()
        self._writers.clear()

    async def value(self) -> bytes | None:
        item = await self.kv.get("k")
        return item.value if item else None


def with_dashboard(
    test: Callable[[Dashboard], Awaitable[None]],
    writes: bool = True,
    stranger_s: float = STRANGER_S,
) -> None:
    async def run(cluster: MemoryCluster) -> None:
        async with cluster.async_client() as kv, Dashboard(kv, writes, stranger_s) as dashboard:
            await asyncio.wait_for(test(dashboard), 60)

    with MemoryCluster() as cluster:
        asyncio.run(run(cluster))
