"""The dashboard's HTTP listener, with resource limits for unauthenticated connections.

A connection carries one request, and is unauthenticated until that request presents the login
secret. Unauthenticated connections are limited in number, bytes received and lifetime. When there
are too many, the oldest is closed, so idle connections cannot lock out new clients.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError, RawRequestMessage

MAX_UNAUTHENTICATED_CONNECTIONS = 256
# Enough for the frontend's longest URL, plus the cookies of other applications on the host.
MAX_UNAUTHENTICATED_BYTES = 16 * 1024
AUTH_TIMEOUT_S = 10.0
# Authenticating a request takes a few event loop iterations. Connections are accepted slowly enough
# that a flood cannot evict the request in that time.
_ACCEPTS_PER_ITERATION = 16
_LISTEN_BACKLOG = 4_096  # socket.SOMAXCONN is only 128 in some builds of Python.
_READ_BYTES = 4 * 1024
_SHUTDOWN_TIMEOUT_S = 1.0


def _should_log(record: logging.LogRecord) -> bool:
    """Drop aiohttp's tracebacks for malformed requests, with which anyone could flood the log."""
    if not record.exc_info:
        return True
    _type, error, _traceback = record.exc_info
    return not isinstance(error, HttpProcessingError)


_logger = logging.getLogger(__name__)
_logger.addFilter(_should_log)

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class Listener:
    """An HTTP server.

    Args:
        handler: Handles every request. It calls `mark_authenticated` after checking the secret.
        auth_timeout_s: Seconds after which an unauthenticated connection is closed.
    """

    def __init__(self, handler: Handler, auth_timeout_s: float = AUTH_TIMEOUT_S) -> None:
        self._http = web.Server(
            handler,
            request_factory=_create_request,
            # A handler that outlived its connection would escape the connection limits.
            handler_cancellation=True,
            access_log=None,
            logger=_logger,
            auto_decompress=False,
        )
        self._auth_timeout_s = auth_timeout_s
        # Each connection's authentication timer, oldest connection first.
        self._unauthenticated: dict[_Connection, asyncio.TimerHandle] = {}

    async def open(self, hosts: list[str] | None, port: int) -> int:
        """Listen on `hosts`, or with None on all interfaces, and return the bound port.

        Raises:
            OSError: The address cannot be bound.
        """
        self._server = await asyncio.get_running_loop().create_server(
            lambda: _Connection(self._http(), self._unauthenticated, self._auth_timeout_s),
            hosts,
            port,
            backlog=_ACCEPTS_PER_ITERATION,
        )
        # asyncio uses `backlog` both as its accept batch size and as the kernel's listen backlog.
        # Only the batch should be small.
        for server_socket in self._server.sockets:
            with server_socket.dup() as duplicate:
                duplicate.listen(_LISTEN_BACKLOG)
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening, and wait briefly for responses that are in flight."""
        self._server.close()
        for connection in [*self._unauthenticated]:
            connection.abort()
        self._http.pre_shutdown()
        await self._http.shutdown(_SHUTDOWN_TIMEOUT_S)


def _create_request(message: RawRequestMessage, *args: Any) -> web.BaseRequest:
    """Create a request, dropping the host from an absolute URL.

    Only the `Host` header is used, and aiohttp would fail on a host name that it cannot decode.
    """
    if message.url.absolute:
        message = message._replace(url=message.url.relative())
    payload, protocol, writer, task = args
    return web.BaseRequest(message, payload, protocol, writer, task, asyncio.get_running_loop())


def mark_authenticated(request: web.BaseRequest) -> None:
    """Exempt the request's connection from the limits for unauthenticated connections."""
    if request.transport is not None:
        cast(_Connection, request.transport.get_protocol()).mark_authenticated()


class _Connection(asyncio.BufferedProtocol):
    """Wraps aiohttp's protocol to enforce the limits until the connection is authenticated."""

    def __init__(
        self,
        http: asyncio.Protocol,
        unauthenticated: dict[_Connection, asyncio.TimerHandle],
        auth_timeout_s: float,
    ) -> None:
        self._http = http
        self._unauthenticated = unauthenticated
        self._auth_timeout_s = auth_timeout_s
        self._buffer = bytearray(_READ_BYTES)
        self._bytes_received = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if len(self._unauthenticated) >= MAX_UNAUTHENTICATED_CONNECTIONS:
            oldest_connection = next(iter(self._unauthenticated))
            oldest_connection.abort()
        self._unauthenticated[self] = asyncio.get_running_loop().call_later(
            self._auth_timeout_s, self.abort
        )
        self._http.connection_made(transport)

    def mark_authenticated(self) -> None:
        self._stop_tracking()
        self._transport.resume_reading()

    def abort(self) -> None:
        self._stop_tracking()
        self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self._stop_tracking()
        self._http.connection_lost(error)

    def _stop_tracking(self) -> None:
        if timer := self._unauthenticated.pop(self, None):
            timer.cancel()

    def get_buffer(self, _hint: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        # Reaching the byte limit only pauses reading, because the handler may yet find the secret
        # in the data received. If aiohttp resumes reading without authentication, abort.
        # On Windows, asyncio still delivers the rest of its last read, up to 64 KiB, after a pause.
        if self._is_at_limit() and self._transport.is_reading():
            self.abort()
            return
        self._bytes_received += count
        self._http.data_received(bytes(self._buffer[:count]))
        if self._is_at_limit():
            self._transport.pause_reading()

    def _is_at_limit(self) -> bool:
        return self in self._unauthenticated and self._bytes_received >= MAX_UNAUTHENTICATED_BYTES

    def pause_writing(self) -> None:
        self._http.pause_writing()

    def resume_writing(self) -> None:
        self._http.resume_writing()
