"""Serves etcd's JSON gateway over HTTP/1.1: the same methods as gRPC, /version and /health."""

import logging
from contextlib import suppress
from http import HTTPStatus
from typing import Any, cast

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from dkv.etcd.budgets import Account, size_in_memory
from dkv.etcd.call import Message
from dkv.etcd.dispatcher import Dispatcher, caller_of
from dkv.etcd.errors import INVALID_ARGUMENT, RESOURCE_EXHAUSTED, EtcdError
from dkv.etcd.health import HealthPages
from dkv.etcd.proto.methods import METHODS, Method
from dkv.etcd.services.maintenance import VERSION
from dkv.etcd.transport.connection import CALL_BYTES, PIECE_BYTES, Connection
from dkv.etcd.transport.json_codec import dump, from_json, write_json
from dkv.etcd.transport.response_body import ResponseBody
from dkv.limits import ETCD_MAX_HEADER_BYTES

_BY_PATH = {path: method for method in METHODS.values() for path in method.json_paths}
_STATUS_BY_CODE = {
    3: 400,
    4: 504,
    5: 404,
    7: 403,
    8: 429,
    9: 412,  # as etcd 3.4; later ones say 400
    11: 400,
    12: 501,
    14: 503,
    16: 401,
}
_JSON = {"Content-Type": "application/json"}


class JsonGateway:
    """`protocol()` returns the protocol for one connection."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        silent = logging.Logger("aiohttp", logging.CRITICAL)  # it would log each malformed request
        self.protocol = web.Server(
            self._answer,
            handler_cancellation=True,
            logger=silent,
            access_log=None,
            auto_decompress=False,
            read_bufsize=PIECE_BYTES,
            max_field_size=ETCD_MAX_HEADER_BYTES,
        )

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        client = cast(Connection | None, request.transport)
        if client is None:
            raise ConnectionResetError
        header_bytes = len(request.raw_path) + 64
        header_bytes += sum(len(name) + len(value) + 4 for name, value in request.raw_headers)
        client.parsed(header_bytes)
        if header_bytes > ETCD_MAX_HEADER_BYTES:
            refusal = web.Response(status=431, text="Request Header Fields Too Large\n")
            refusal.force_close()
            client.account.charge(2 * header_bytes)  # until the connection has ended
            return refusal
        body = _RequestBody(request, client)
        client.account.charge(CALL_BYTES)
        try:
            method = _BY_PATH.get(request.path)
            response: web.StreamResponse
            if method is None:
                response = await self._page(request)
            elif request.method != "POST":
                response = web.Response(status=405, text="Method Not Allowed\n")
            else:
                response = await self._call(method, request, client, body)
            await body.skip_rest(response)
            return response
        finally:
            body.release()
            client.account.charge(-CALL_BYTES)

    async def _page(self, request: web.BaseRequest) -> web.Response:
        if request.path not in ("/version", "/health", "/readyz", "/livez"):
            return web.Response(status=404, text="Not Found\n")
        if request.method not in ("GET", "HEAD"):
            return web.Response(status=405, text="Method Not Allowed\n")
        if request.path == "/version":
            cluster = VERSION.rpartition(".")[0] + ".0"
            return _response({"etcdserver": VERSION, "etcdcluster": cluster})
        return await self._dispatcher.node.part(HealthPages).respond(request)

    async def _call(
        self, method: Method, request: web.BaseRequest, client: Connection, body: "_RequestBody"
    ) -> web.StreamResponse:
        exchange = _Exchange(method, request, body)
        caller = None
        try:
            caller = caller_of(client, method, request.headers)
            await self._dispatcher.serve(method, caller, exchange)
            return exchange.response
        except ConnectionError:
            client.abort()
            return exchange.response
        except EtcdError as error:
            code = error.code
            message = error.message
        status = HTTPStatus(_STATUS_BY_CODE.get(code, 500))
        if method.streams_replies and caller is not None and not body.is_invalid:
            if not exchange.response.prepared:
                exchange.response.set_status(status)
            # Clients know the names of etcd 3.5, or `code` of 3.6.
            told = {"grpc_code": code, "http_code": status, "message": message}
            told |= {"http_status": status.phrase, "code": code}
            with suppress(ConnectionError):
                await exchange.write(dump({"error": told}) + b"\n")
        elif exchange.response.prepared:
            client.abort()  # the only way to tell that a body is incomplete
        else:
            return _response({"error": message, "message": message, "code": code}, status)
        return exchange.response


class _Exchange:
    """See `dispatcher.Exchange`. A client that does not read stalls its whole connection."""

    def __init__(self, method: Method, request: web.BaseRequest, body: "_RequestBody") -> None:
        # A `Response` would keep its body for as long as the connection waits for its next request.
        self.response = web.StreamResponse(headers=_JSON)
        self._method = method
        self._request = request
        self._body = body

    async def receive(self, bytes_max: int) -> Message | None:
        message = await self._body.next_message(self._method.request, bytes_max * 3 // 2)
        return message if self._method.streams_requests else message or {}

    async def send(self, response: Message, account: Account) -> None:
        body = ResponseBody(account)
        if self._method.streams_replies:
            body.append(b'{"result":')
        await write_json(self._method.response, response, body)
        response.clear()  # it takes much more than its JSON, and the client may never read
        if self._method.streams_replies:
            body.append(b"}\n")
            line = b"".join(body.chunks())  # clients parse each chunk as one document
            account.resize_response(len(line))
            await self.write(line)
        else:
            self.response.content_length = body.size
            for chunk in body.chunks():
                await self.write(chunk)

    async def write(self, data: bytes) -> None:
        if not self.response.prepared:
            await self.response.prepare(self._request)
        await self.response.write(data)


class _RequestBody:
    """The body of an HTTP request. It is read only when a message is needed."""

    def __init__(self, request: web.BaseRequest, client: Connection) -> None:
        self.is_invalid = False
        self._request = request
        self._client = client
        self._messages: list[Message] | None = None  # the next one last
        self._held_bytes = 0
        self._awaits_continue = (
            request.version == HttpVersion11
            and request.headers.get("Expect", "").lower() == "100-continue"
        )

    async def next_message(self, kind: str, bytes_max: int) -> Message | None:
        """Return None after the last message. Raises `EtcdError`."""
        if self._messages is None:
            text = bytearray()
            try:
                await self._read_into(text, bytes_max)
                self._messages = from_json(kind, text)[::-1]
            except EtcdError:
                self.is_invalid = True
                raise
            finally:
                text.clear()  # aiohttp keeps an exception, and with it this frame
                self.release()
            self._charge(sum(map(size_in_memory, self._messages[:-1])))
        if not self._messages:
            self.release()
            return None
        return self._messages.pop()

    async def skip_rest(self, response: web.StreamResponse) -> None:
        """If the body is unread, send the response, and then discard the body. Most clients read
        no response before they have sent everything."""
        if self._request.content.at_eof():
            return
        if self._awaits_continue:  # it may never send the body
            response.force_close()
        try:
            await response.prepare(self._request)
            await response.write_eof()
            while await self._read_piece():
                pass
        except (EtcdError, ConnectionError):
            response.force_close()

    def release(self) -> None:
        self._charge(-self._held_bytes)

    def _charge(self, size: int) -> None:
        self._held_bytes += size
        self._client.account.charge(size)

    async def _read_into(self, body: bytearray, bytes_max: int) -> None:
        if self._awaits_continue:
            self._awaits_continue = False
            self._client.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        while piece := await self._read_piece():
            size = self._request.content_length or len(body) + len(piece)
            if size > bytes_max:
                text = f"grpc: received message larger than max ({size} vs. {bytes_max})"
                raise EtcdError(RESOURCE_EXHAUSTED, text)
            self._charge(len(piece))
            body += piece

    async def _read_piece(self) -> bytes:
        try:
            piece = await self._request.content.readany()
        except (HttpProcessingError, web.RequestPayloadError):
            raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: the body is malformed") from None
        weight = 1 if self._request.content_length else 6  # a chunk of one byte takes six
        self._client.parsed(weight * len(piece))
        return piece


def _response(document: dict[str, Any], status: int = 200) -> web.Response:
    return web.Response(status=status, body=dump(document), headers=_JSON)
