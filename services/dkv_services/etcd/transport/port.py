"""Accepts etcd client connections, and passes them to the gRPC server or the JSON gateway."""

import asyncio
import socket
from collections.abc import Awaitable
from contextlib import suppress
from ssl import SSLContext
from weakref import WeakSet

from dkv._host.resources import request_open_files
from dkv._host.tcp_port import set_tcp_options, try_set_option
from dkv._limits import KIB
from dkv_services.etcd.dispatcher import Dispatcher
from dkv_services.etcd.limits import (
    ETCD_LOGIN_CONNECTIONS,
    ETCD_MAX_CONNECTIONS,
    ETCD_MAX_USER_CLIENTS,
    ETCD_SPARE_CLIENTS,
)
from dkv_services.etcd.logging_config import throttled_logger
from dkv_services.etcd.transport.connection import EtcdConnection, EtcdConnections
from dkv_services.etcd.transport.grpc_server import is_grpc, serve_grpc
from dkv_services.etcd.transport.http2 import Http2Server, Stream
from dkv_services.etcd.transport.json_gateway import JsonGateway
from dkv_services.etcd.transport.json_http2 import serve_json

# This process reaches its node through a pool of dkv clients, one per user credential, with spare
# slots for new users and for admins. File descriptors are reserved for that pool, and for sockets
# that are still being closed.
_RESERVED_FILES = 10 * (ETCD_MAX_USER_CLIENTS + 2 * ETCD_SPARE_CLIENTS) + 256
# At the connection limit, each new connection displaces an unauthenticated one. A flood of
# connections could thus displace a new client before it has logged in. Accepting therefore slows
# down, so that displacing all unauthenticated connections takes this long.
_LOGIN_GRACE_S = 1.0
_TCP_OPTIONS = {
    "TCP_NODELAY": 1,
    # Keepalives detect vanished clients, which frees their watches and lock requests.
    "TCP_KEEPIDLE": 30,
    "TCP_KEEPINTVL": 10,
    "TCP_KEEPCNT": 3,
    # The kernel would otherwise buffer megabytes per socket, and hide a slow reader's progress.
    "TCP_NOTSENT_LOWAT": 64 * KIB,
}


class PortServer:
    """Serves the connections of listening sockets, which share all limits."""

    def __init__(
        self, listeners: list[socket.socket], tls: SSLContext | None, dispatcher: Dispatcher
    ) -> None:
        self._tls = tls
        self._dispatcher = dispatcher
        self._json = JsonGateway(dispatcher)
        self.connections = EtcdConnections(
            _raise_connection_limit(), dispatcher.budgets, self._create_protocol
        )
        self._setup_tasks: set[asyncio.Task[None]] = set()
        self._http2_servers = WeakSet[Http2Server]()
        self._listeners = listeners
        self._throttle = asyncio.Lock()  # More listeners must not shorten `_LOGIN_GRACE_S`.

    async def accept(self) -> None:
        """Accept connections until cancelled, and then stop listening."""
        async with asyncio.TaskGroup() as group:
            for listener in self._listeners:
                group.create_task(self._accept_from(listener))

    async def _accept_from(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        listener.setblocking(False)
        with listener:
            while True:
                try:
                    sock, address = await loop.sock_accept(listener)
                except OSError as error:
                    throttled_logger.warning("cannot accept a connection: %s", error.strerror)
                    await asyncio.sleep(0.1)
                    continue
                # macOS may report no address for a connection that has already been reset.
                host = address[0] if address else ""
                task = loop.create_task(self._set_up_connection(sock, host))
                self._setup_tasks.add(task)
                task.add_done_callback(self._setup_tasks.discard)
                await asyncio.sleep(0)
                if self.connections.is_full():
                    delay_s = _LOGIN_GRACE_S / len(self.connections.unauthenticated)
                    async with self._throttle:
                        await asyncio.sleep(delay_s)

    async def shut_down(self, timeout_s: float) -> None:
        """End lasting streams, give other calls `timeout_s` to finish, and close all connections.

        gRPC clients do not repeat a write that has failed, but they do resend one that the server
        has not accepted. So HTTP/2 connections get the two GOAWAY frames of RFC 9113 §6.8. Most
        clients close their connection after the first, as soon as their calls have finished.

        Stop `accept` first, or clients would reconnect to this port.
        """
        for server in list(self._http2_servers):
            server.announce_shutdown()
        self._dispatcher.end_streams()
        await self._wait_until_idle(timeout_s / 2)
        for server in list(self._http2_servers):
            server.refuse_new_streams()
        await self._wait_until_idle(timeout_s / 2)
        await self._dispatcher.abort_all()
        for connection in list(self.connections.all):
            connection.close()
        await asyncio.sleep(0.05)  # Allow a moment to flush their output.
        for connection in list(self.connections.all):
            connection.abort()

    async def _wait_until_idle(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._dispatcher.has_calls or any(
                    server.connection in self.connections.all for server in self._http2_servers
                ):
                    await asyncio.sleep(0.01)

    async def _set_up_connection(self, sock: socket.socket, host: str) -> None:
        connection = self.connections.open(host, self._tls)
        try:
            try_set_option(sock, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            set_tcp_options(sock, _TCP_OPTIONS)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, sock)
        except OSError:
            sock.close()
            connection.abort()

    def _create_protocol(self, connection: EtcdConnection, is_http2: bool) -> asyncio.Protocol:
        if not is_http2:
            return self._json.protocol()
        server = Http2Server(connection, self._serve_stream)
        self._http2_servers.add(server)
        if self._dispatcher.is_stopping:
            asyncio.get_running_loop().call_soon(server.refuse_new_streams)
        return server

    def _serve_stream(self, stream: Stream) -> Awaitable[None]:
        serve = serve_grpc if is_grpc(stream) else serve_json
        return serve(self._dispatcher, stream)


def _raise_connection_limit() -> int:
    """Raise the open file limit, and return how many connections it allows."""
    files = ETCD_MAX_CONNECTIONS + ETCD_LOGIN_CONNECTIONS + _RESERVED_FILES
    files = min(files, request_open_files(files))
    return max(files - _RESERVED_FILES, files // 2)
