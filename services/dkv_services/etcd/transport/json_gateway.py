"""Serves etcd's JSON gateway over HTTP/1.1: the same methods as gRPC, and `HttpEndpoints`.

The port's memory is limited, so the server charges what it holds for a call or connection to a
`ResourceAccount`. Each request has a `CallMemory` for its task and headers. Raw input stays
charged to the connection until `mark_parsed` is called.
"""

import logging
from contextlib import suppress
from typing import cast

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from dkv_services.etcd.budgets import ResourceAccount
from dkv_services.etcd.dispatcher import Dispatcher, is_browser_request, parse_metadata
from dkv_services.etcd.endpoints import HttpEndpoints
from dkv_services.etcd.errors import (
    INVALID_ARGUMENT,
    EtcdError,
    message_too_large,
)
from dkv_services.etcd.limits import ETCD_MAX_HEADER_BYTES
from dkv_services.etcd.proto.methods import Method
from dkv_services.etcd.transport.connection import IO_CHUNK_BYTES, CallMemory, EtcdConnection
from dkv_services.etcd.transport.json_calls import (
    METHODS_BY_PATH,
    JsonExchange,
    encode_error,
    http_status,
)
from dkv_services.etcd.transport.request_buffer import RequestBuffer
from dkv_services.etcd.transport.response_body import ResponseBody

_JSON_HEADERS = {"Content-Type": "application/json"}


class JsonGateway:
    """The HTTP/1.1 server. Calling `protocol()` creates the asyncio protocol for a connection."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        # By default, aiohttp logs every malformed request.
        silent_logger = logging.Logger("aiohttp", logging.CRITICAL)
        self.protocol = web.Server(
            self._handle_request,
            handler_cancellation=True,
            logger=silent_logger,
            access_log=None,
            auto_decompress=False,
            read_bufsize=IO_CHUNK_BYTES,
            max_field_size=ETCD_MAX_HEADER_BYTES,
        )

    async def _handle_request(self, request: web.BaseRequest) -> web.StreamResponse:
        connection = cast(EtcdConnection | None, request.transport)
        if connection is None:
            raise ConnectionResetError
        header_bytes = len(request.raw_path) + 64
        header_bytes += sum(len(name) + len(value) + 4 for name, value in request.raw_headers)
        connection.mark_parsed(header_bytes)
        if header_bytes > ETCD_MAX_HEADER_BYTES:
            rejection = web.Response(status=431, text="Request Header Fields Too Large\n")
            rejection.force_close()
            connection.account.charge(2 * header_bytes)  # Released when the connection closes.
            return rejection
        body = _RequestBody(request, connection)
        memory = CallMemory(connection, connection.abort)
        memory.start()
        try:
            method = METHODS_BY_PATH.get(request.path)
            response: web.StreamResponse
            if method is None:
                response = await self._serve_endpoint(request)
            elif request.method != "POST":
                response = web.Response(status=405, text="Method Not Allowed\n")
            else:
                response = await self._serve_call(method, request, memory, body)
            await body.skip_rest(response)
            return response
        finally:
            memory.close()

    async def _serve_endpoint(self, request: web.BaseRequest) -> web.Response:
        response = await self._dispatcher.node.singleton(HttpEndpoints).respond(
            request.method,
            request.path,
            request.rel_url.raw_query_string,
            is_browser=is_browser_request(request.headers),
        )
        headers = {"Content-Type": response.content_type}
        return web.Response(status=response.status, body=response.body, headers=headers)

    async def _serve_call(
        self,
        method: Method,
        request: web.BaseRequest,
        memory: CallMemory,
        body: _RequestBody,
    ) -> web.StreamResponse:
        connection = memory.connection
        buffer = RequestBuffer(memory)
        exchange = _Http1Exchange(method, memory, request, body, buffer)
        metadata = None
        try:
            metadata = parse_metadata(memory, request.headers)
            if self._dispatcher.is_stopping:  # HTTP/1.1 has `Connection: close` for a GOAWAY.
                exchange.response.force_close()
            await self._dispatcher.serve(method, metadata, exchange)
            return exchange.response
        except ConnectionError:
            connection.abort()
            return exchange.response
        except EtcdError as error:
            is_valid = metadata is not None and not exchange.is_request_invalid
            is_stream = method.streams_responses and is_valid
            status = http_status(error)
            content = encode_error(error, is_stream)
        finally:
            exchange.close()
            buffer.close()
        if is_stream:
            if not exchange.response.prepared:
                exchange.response.set_status(status)
            with suppress(ConnectionError):
                await exchange.write(content)
        elif exchange.response.prepared:
            connection.abort()  # This is the only way to signal that the body is incomplete.
        else:
            return web.Response(status=status, body=content, headers=_JSON_HEADERS)
        return exchange.response


class _Http1Exchange(JsonExchange):
    """Receives and sends the messages of one HTTP request, as a `dispatcher.Exchange`."""

    def __init__(
        self,
        method: Method,
        memory: CallMemory,
        request: web.BaseRequest,
        body: _RequestBody,
        buffer: RequestBuffer,
    ) -> None:
        super().__init__(method, memory, buffer)
        self._connection = memory.connection
        # aiohttp keeps the last response until the connection's next request. A `web.Response`
        # would hold its body in memory all that time, but a `StreamResponse` does not.
        self.response = web.StreamResponse(headers=_JSON_HEADERS)
        self._request = request
        self._body = body

    async def _fill_buffer(self, max_bytes: int) -> None:
        buffer = self._buffer
        self._body.invite()
        while not self._request.content.at_eof():
            chunk = await buffer.wait_for_client(self._body.read_chunk())
            size = self._request.content_length or buffer.size + len(chunk)
            if size > max_bytes:
                raise message_too_large(size, max_bytes)
            buffer.append(chunk)
            buffer.check()

    async def send(self, body: ResponseBody) -> None:
        if self._method.streams_responses:
            line = b"".join(body.chunks())  # Clients parse each HTTP chunk as one document.
            # Charge the joined line instead of the response from which it was built.
            body.account.resize_response(len(line))
            await self._send_chunk(line, body.account)
        else:
            self.response.content_length = body.size
            for chunk in body.chunks():
                await self._send_chunk(chunk, body.account)

    async def _send_chunk(self, chunk: bytes | memoryview, account: ResourceAccount) -> None:
        self._connection.sender = account
        account.begin_client_wait()
        try:
            await self.write(chunk)
        finally:
            account.end_client_wait()
            self._connection.sender = None

    async def write(self, data: bytes | memoryview) -> None:
        if not self.response.prepared:
            await self.response.prepare(self._request)
        await self.response.write(data)


class _RequestBody:
    """The body of an HTTP request. It is read only when a message is needed."""

    def __init__(self, request: web.BaseRequest, connection: EtcdConnection) -> None:
        self._request = request
        self._connection = connection
        self._awaits_continue = (
            request.version == HttpVersion11
            and request.headers.get("Expect", "").lower() == "100-continue"
        )

    async def skip_rest(self, response: web.StreamResponse) -> None:
        """If the body is unread, send the response and then discard the body.

        Most clients do not read the response until they have sent the entire request.
        """
        if self._request.content.at_eof():
            return
        if self._awaits_continue:  # The client may never send the body.
            response.force_close()
        try:
            await response.prepare(self._request)
            await response.write_eof()
            while await self.read_chunk():
                pass
        except EtcdError, ConnectionError:
            response.force_close()

    def invite(self) -> None:
        """Ask for the body, if the client waits for that."""
        if self._awaits_continue:
            self._awaits_continue = False
            self._connection.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    async def read_chunk(self) -> bytes:
        try:
            chunk = await self._request.content.readany()
        except HttpProcessingError, web.RequestPayloadError:
            raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: malformed request body") from None
        # With chunked encoding, one byte of the body can take six bytes on the wire.
        weight = 1 if self._request.content_length else 6
        self._connection.mark_parsed(weight * len(chunk))
        return chunk
