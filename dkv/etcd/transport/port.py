"""The etcd port's socket: it accepts connections and gives them to gRPC or JSON."""

import asyncio
import resource
import socket
from ssl import SSLContext

from dkv.etcd.dispatcher import Dispatcher
from dkv.etcd.log import warn_rarely
from dkv.etcd.transport.connection import Connection, Connections
from dkv.etcd.transport.grpc_server import GrpcConnection
from dkv.etcd.transport.json_gateway import JsonGateway
from dkv.limits import (
    ETCD_LOGIN_CONNECTIONS,
    ETCD_MAX_CONNECTIONS,
    ETCD_MAX_USER_CLIENTS,
    ETCD_SPARE_CLIENTS,
    KIB,
)

# For the clients that act for users, and for connections that are closing.
_OWN_FILES = 10 * (ETCD_MAX_USER_CLIENTS + 2 * ETCD_SPARE_CLIENTS) + 256
_LOGIN_S = 1.0  # at a full port, a new connection has at least this long to show its user
# The kernel ends the connection of a client that has vanished, and with it its watches and waits.
_TCP_OPTIONS = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3}
# The kernel would buffer megabytes, outside every budget, and hide a slow reader's progress.
_TCP_OPTIONS["TCP_NOTSENT_LOWAT"] = 64 * KIB


class Port:
    """Serves the connections of a listening socket."""

    def __init__(
        self, listener: socket.socket, tls: SSLContext | None, dispatcher: Dispatcher
    ) -> None:
        self._tls = tls
        self._dispatcher = dispatcher
        self._json = JsonGateway(dispatcher)
        self._connections = Connections(_places(), dispatcher.budgets, self._speak)
        self._beginning: set[asyncio.Task[None]] = set()
        self._listener = listener
        listener.setblocking(False)

    async def accept(self) -> None:
        """Accept connections until it is cancelled, and then stop listening."""
        loop = asyncio.get_running_loop()
        with self._listener:
            while True:
                try:
                    accepted, address = await loop.sock_accept(self._listener)
                except OSError as error:
                    warn_rarely(f"cannot accept a connection: {error.strerror}")
                    await asyncio.sleep(0.1)
                    continue
                task = loop.create_task(self._begin(accepted, address[0]))
                self._beginning.add(task)
                task.add_done_callback(self._beginning.discard)
                await asyncio.sleep(0)
                if self._connections.is_full():
                    await asyncio.sleep(_LOGIN_S / len(self._connections.unauthenticated))

    async def close(self) -> None:
        """Close every connection, after what was written to it."""
        for connection in list(self._connections.all):
            connection.close()
        await asyncio.sleep(0.05)
        for connection in list(self._connections.all):
            connection.abort()

    async def _begin(self, accepted: socket.socket, host: str) -> None:
        connection = self._connections.open(host, self._tls)
        try:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _TCP_OPTIONS.items():
                if hasattr(socket, name):
                    accepted.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, accepted)
        except OSError:
            accepted.close()
            connection.abort()

    def _speak(self, connection: Connection, is_http2: bool) -> asyncio.Protocol:
        return GrpcConnection(self._dispatcher, connection) if is_http2 else self._json.protocol()


def _places() -> int:
    """Raise the limit of open files, and return how many connections it allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    files = ETCD_MAX_CONNECTIONS + ETCD_LOGIN_CONNECTIONS + _OWN_FILES
    if hard != resource.RLIM_INFINITY:
        files = min(files, hard)
    if soft != resource.RLIM_INFINITY and soft < files:
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, hard))
    return max(files - _OWN_FILES, files // 2)
