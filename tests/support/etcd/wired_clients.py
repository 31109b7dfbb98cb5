"""A raw client of the etcd port's real transports, over a simulated socket."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

from hpack import Decoder

from dkv import RawPrefix
from dkv_services.etcd.dispatcher import Dispatcher
from dkv_services.etcd.transport.connection import EtcdConnections
from dkv_services.etcd.transport.port import PortServer
from tests.support.etcd import raw
from tests.support.etcd.handlers import PortFixture
from tests.support.etcd.paced_clients import FakeSocket
from tests.support.etcd.passwords import cheap_hash
from tests.support.etcd.secured_port import certificate_for, secured_port
from tests.support.waiting import async_wait_until


class WiredClient:
    """Opens a connection, with a client certificate unless `common_name` is empty.

    Attributes:
        statuses: The gRPC status code of each stream that has ended, or "reset".
        data: The response body of each stream, as far as it has arrived.
        goaways: The last stream ID of each GOAWAY frame that has arrived.
    """

    def __init__(
        self, connections: EtcdConnections, common_name: str = "", preface: bytes = raw.PREFACE
    ) -> None:
        self.connection = connections.open()
        self.connection.certificate = certificate_for(common_name) if common_name else None
        self.socket = FakeSocket(self.connection)
        self.send = self.socket.client_send
        self.statuses: dict[int, int | str] = {}
        self.data = defaultdict[int, bytes](bytes)
        self.goaways: list[int] = []
        self._decoder = Decoder()
        self._stream = -1
        self.send(preface)

    def begin(self, headers: bytes, body: bytes = b"", flags: int = 0) -> int:
        """Send the beginning of a request, and return its stream ID."""
        self._stream += 2
        self.send(raw.call(self._stream, headers, body, flags))
        return self._stream

    def call(self, method: str, token: str | None = None, /, **request: Any) -> int:
        """Send a whole gRPC request, and return its stream ID."""
        headers = raw.header_block(method, **({"token": token} if token else {}))
        return self.begin(headers, raw.encode_request(method, request), raw.END_STREAM)

    async def status(self, stream: int) -> int | str:
        """Wait until a stream has ended, and return how."""
        await async_wait_until(lambda: stream in self.read().statuses, "the call ends")
        return self.statuses[stream]

    def read(self) -> WiredClient:
        """Process the frames that have arrived."""
        output = self.socket.output
        while len(output) >= (size := 9 + int.from_bytes(output[:3])):
            frame = self.socket.client_read(size)
            kind, stream, payload = frame[3], int.from_bytes(frame[5:9]), frame[9:]
            if kind == raw.HEADERS:
                headers = dict(self._decoder.decode(payload, raw=True))
                if b"grpc-status" in headers:
                    self.statuses[stream] = int(headers[b"grpc-status"])
            elif kind == raw.DATA:
                self.data[stream] += payload
            elif kind == raw.RESET:
                self.statuses.setdefault(stream, "reset")
            elif kind == raw.GOAWAY:
                self.goaways.append(int.from_bytes(payload[:4]))
        return self


class WiredPort:
    """A secured port with its transports, and a token of each of the users "app" and "web"."""

    def __init__(self, dispatcher: Dispatcher, tokens: dict[str, str]) -> None:
        self.tokens = tokens
        self.node = dispatcher.node
        self.users = dispatcher.budgets.memory
        self.unauthenticated = dispatcher.budgets.unauthenticated.memory
        self.connections = PortServer([], None, dispatcher).connections

    async def connect(self, user: str = "", common_name: str = "") -> WiredClient:
        """Return a connection on which a user has made a call, with a token or a certificate."""
        client = WiredClient(self.connections, common_name)
        assert await client.status(client.call("KV.Range", self.tokens.get(user), key=b"k")) == 0
        return client

    async def settle(self) -> None:
        for _ in range(10):
            await self.node.kv.status()


@asynccontextmanager
async def wired_port(port: PortFixture) -> AsyncIterator[WiredPort]:
    async with secured_port(port) as etcd:
        tokens = {}
        for name in ("app", "web"):
            await port.kv.access.user_add(name, cheap_hash("sesame"))
            await port.kv.access.grant(name, write=RawPrefix(""))
            tokens[name] = (await etcd("", "Auth.Authenticate", name=name, password="sesame")).token
        dispatcher = etcd.node.singleton(Dispatcher)
        wired = WiredPort(dispatcher, tokens)
        with patch.multiple("dkv_services.etcd.dispatcher", _ABORT_S=0, _EXPIRY_CHECK_INTERVAL_S=0):
            task = asyncio.create_task(dispatcher.unassign_invalid_callers(wired.connections))
            try:
                yield wired
            finally:
                task.cancel()
                for connection in list(wired.connections.all):
                    connection.abort()
                await wired.settle()
        assert wired.users.used_bytes == wired.unauthenticated.used_bytes == 0
