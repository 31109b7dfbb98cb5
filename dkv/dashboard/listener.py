"""The dashboard's port, and what strangers may hold there.

A connection carries one request, and is a stranger's until that request has shown the secret.
Strangers have limits of number, bytes and time. If there are too many, the oldest leaves, so those
who stay connected keep nobody out.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError, RawRequestMessage

STRANGERS_MAX = 256
STRANGER_BYTES_MAX = 16 * 1024  # the longest URL of a page, and other programs' cookies
STRANGER_S = 10.0
# A request takes a few turns of the event loop. A flood must need more to push it out.
_ACCEPTS_PER_TURN = 16
_KERNEL_QUEUE = 4_096  # not socket.SOMAXCONN, which is 128 in some builds of Python
_READ_BYTES = 4 * 1024
_GRACE_S = 1.0  # for answers that are under way at the end

# aiohttp logs each malformed request with a traceback. Strangers must not fill the log.
_logger = logging.getLogger(__name__)
_logger.addFilter(lambda line: not isinstance((line.exc_info or (0, 0))[1], HttpProcessingError))

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class Listener:
    """Lets `handler` answer the requests at one address. A stranger may stay for `stranger_s`."""

    def __init__(self, handler: Handler, stranger_s: float = STRANGER_S) -> None:
        self._http = web.Server(
            handler,
            request_factory=_request,
            handler_cancellation=True,  # a request ends with its connection, and so with its limits
            access_log=None,
            logger=_logger,
            auto_decompress=False,
        )
        self._stranger_s = stranger_s
        self._strangers: dict[_Connection, asyncio.TimerHandle] = {}  # the oldest first

    async def open(self, host: str | None, port: int) -> int:
        """Listen, and return the port. Without a host, on every interface. Raises OSError."""
        self._server = await asyncio.get_running_loop().create_server(
            lambda: _Connection(self._http(), self._strangers, self._stranger_s),
            host,
            port,
            backlog=_ACCEPTS_PER_TURN,
        )
        for listening in self._server.sockets:
            with listening.dup() as same:  # asyncio has made the kernel's queue just as short
                same.listen(_KERNEL_QUEUE)
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        self._server.close()
        for stranger in [*self._strangers]:
            stranger.end()
        self._http.pre_shutdown()
        await self._http.shutdown(_GRACE_S)


def _request(message: RawRequestMessage, *rest: Any) -> web.BaseRequest:
    """Make a request without the host in its URL. Only `Host` counts, and aiohttp would fail on a
    name that it cannot decode."""
    if message.url.absolute:
        message = message._replace(url=message.url.relative())
    payload, protocol, writer, task = rest
    return web.BaseRequest(message, payload, protocol, writer, task, asyncio.get_running_loop())


def admit(request: web.BaseRequest) -> None:
    """Lift the limits of strangers from the connection of a request that has shown the secret."""
    if request.transport is not None:
        cast(_Connection, request.transport.get_protocol()).admit()


class _Connection(asyncio.BufferedProtocol):
    """Stands between a socket and aiohttp's protocol, which has no limits for strangers."""

    def __init__(
        self,
        http: asyncio.Protocol,
        strangers: "dict[_Connection, asyncio.TimerHandle]",
        stranger_s: float,
    ) -> None:
        self._http = http
        self._strangers = strangers
        self._stranger_s = stranger_s
        self._buffer = bytearray(_READ_BYTES)
        self._received = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if len(self._strangers) >= STRANGERS_MAX:
            next(iter(self._strangers)).end()
        self._strangers[self] = asyncio.get_running_loop().call_later(self._stranger_s, self.end)
        self._http.connection_made(transport)

    def admit(self) -> None:
        self._leave_strangers()
        self._transport.resume_reading()

    def end(self) -> None:
        self._leave_strangers()
        self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self._leave_strangers()
        self._http.connection_lost(error)

    def _leave_strangers(self) -> None:
        if timer := self._strangers.pop(self, None):
            timer.cancel()

    def get_buffer(self, _hint: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        """At its limit a stranger first waits, because what it has sent may hold the secret. If
        aiohttp then reads on, the request did not."""
        if self._is_at_limit():
            self.end()
            return
        self._received += count
        self._http.data_received(bytes(self._buffer[:count]))
        if self._is_at_limit():
            self._transport.pause_reading()

    def _is_at_limit(self) -> bool:
        return self in self._strangers and self._received >= STRANGER_BYTES_MAX

    def pause_writing(self) -> None:
        self._http.pause_writing()

    def resume_writing(self) -> None:
        self._http.resume_writing()
