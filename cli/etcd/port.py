"""The etcd port's socket: it accepts connections, does TLS, and gives them to gRPC or JSON."""

import asyncio
import asyncio.sslproto
import resource
import socket
from ssl import SSLContext

from dkv.cli.etcd.connection import PIECE_BYTES, Connection, Connections
from dkv.cli.etcd.dispatcher import Dispatcher
from dkv.cli.etcd.grpc_server import GrpcConnection
from dkv.cli.etcd.json_gateway import JsonGateway
from dkv.cli.etcd.log import warn_rarely
from dkv.limits import ETCD_CONNECTIONS_MAX, ETCD_USER_CLIENTS_MAX

# For the clients that act for users, and for connections that are closing.
_OWN_FILES = 10 * ETCD_USER_CLIENTS_MAX + 256
_HANDSHAKE_S = 10.0
# The kernel ends the connection of a client that has vanished, and with it its watches and waits.
_KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3}

# asyncio would fill 256 KiB for each TLS connection, before its first byte.
asyncio.sslproto.SSLProtocol.max_size = PIECE_BYTES // 2


class Port:
    """Serves the connections of a listening socket."""

    def __init__(
        self, listener: socket.socket, tls: SSLContext | None, dispatcher: Dispatcher
    ) -> None:
        self._tls, self._dispatcher = tls, dispatcher
        self._json = JsonGateway(dispatcher)
        self._connections = Connections(_places(), self._speak)
        self._listener = listener
        listener.setblocking(False)

    async def accept(self) -> None:
        """Accept connections until it is cancelled, and then stop listening."""
        loop = asyncio.get_running_loop()
        with self._listener:
            while True:
                try:
                    accepted, _ = await loop.sock_accept(self._listener)
                except OSError as error:
                    warn_rarely(f"cannot accept a connection: {error.strerror}")
                    await asyncio.sleep(0.1)
                    continue
                connection = self._connections.open()
                if connection is None:
                    accepted.close()
                else:
                    connection.handshake = loop.create_task(self._begin(connection, accepted))
                await asyncio.sleep(0)  # the handshake begins, and the others have their turn

    async def close(self) -> None:
        """Close every connection, after what was written to it."""
        for connection in list(self._connections.all):
            connection.close()
        await asyncio.sleep(0.05)
        for connection in list(self._connections.all):
            connection.abort()

    async def _begin(self, connection: Connection, accepted: socket.socket) -> None:
        try:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _KEEPALIVE.items():
                if hasattr(socket, name):
                    accepted.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: connection,
                accepted,
                ssl=self._tls,
                ssl_handshake_timeout=_HANDSHAKE_S if self._tls else None,
            )
        except OSError as error:
            if reason := getattr(error, "reason", None):
                warn_rarely(f"a client's TLS handshake failed: {reason}")
            connection.abort()
        finally:  # a cancelled task would hold the connection in a cycle
            connection.handshake = None

    def _speak(self, connection: Connection, is_http2: bool) -> asyncio.Protocol:
        return GrpcConnection(self._dispatcher, connection) if is_http2 else self._json.protocol()


def _places() -> int:
    """Raise the limit of open files, and return how many connections it allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    files = ETCD_CONNECTIONS_MAX + _OWN_FILES
    if hard != resource.RLIM_INFINITY:
        files = min(files, hard)
    if soft != resource.RLIM_INFINITY and soft < files:
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, hard))
    return max(files - _OWN_FILES, files // 2)
