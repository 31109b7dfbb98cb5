"""Serves etcd's JSON gateway over HTTP/1.1: the same methods as gRPC, /version and /health."""

import json
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from http import HTTPStatus
from typing import Any, cast

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from dkv.cli.etcd.call import Message
from dkv.cli.etcd.connection import CALL_BYTES, PIECE_BYTES, Connection, check_reply_size
from dkv.cli.etcd.dispatcher import Caller, Dispatcher, caller_of
from dkv.cli.etcd.errors import INVALID_ARGUMENT, RESOURCE_EXHAUSTED, EtcdError
from dkv.cli.etcd.health import HealthPages
from dkv.cli.etcd.json_codec import from_json, to_json
from dkv.cli.etcd.maintenance import VERSION
from dkv.cli.etcd.methods import METHODS, Method
from dkv.limits import ETCD_HEADER_BYTES_MAX, ETCD_REQUEST_BYTES_MAX

_BY_PATH = {path: method for method in METHODS.values() for path in method.json_paths}
_BODY_BYTES_MAX = ETCD_REQUEST_BYTES_MAX * 3 // 2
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
_dumps = json.JSONEncoder(separators=(",", ":")).encode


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
            max_field_size=ETCD_HEADER_BYTES_MAX,
        )

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        client = cast(Connection | None, request.transport)
        if client is None:
            raise ConnectionResetError
        header_bytes = len(request.raw_path) + 64
        header_bytes += sum(len(name) + len(value) + 4 for name, value in request.raw_headers)
        client.parsed(header_bytes)
        if header_bytes > ETCD_HEADER_BYTES_MAX:
            refusal = web.Response(status=431, text="Request Header Fields Too Large\n")
            refusal.force_close()
            client.hold(2 * header_bytes)  # until the connection has ended
            return refusal
        body = bytearray()
        client.hold(CALL_BYTES)
        try:
            await _read(request, client, body)
            method = _BY_PATH.get(request.path)
            if method is None:
                return await self._page(request)
            if request.method != "POST":
                return web.Response(status=405, text="Method Not Allowed\n")
            return await self._call(method, request, client, body)
        except EtcdError as error:
            told = {"error": error.message, "message": error.message, "code": error.code}
            return _response(told, _STATUS_BY_CODE.get(error.code, 500))
        finally:
            client.hold(-CALL_BYTES - len(body))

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
        self, method: Method, request: web.BaseRequest, client: Connection, body: bytearray
    ) -> web.StreamResponse:
        caller = caller_of(client, method, request.headers)
        messages = from_json(method.request, body)
        asked = _each(messages) if method.streams_requests else messages[0] if messages else {}
        if method.streams_replies:
            return await self._stream(method, caller, asked, request)
        # A `Response` would keep its body for as long as the connection waits for its next request.
        response = web.StreamResponse(headers=_JSON)

        async def send(reply: Message) -> None:
            text = _encoded(to_json(method.response, reply))
            response.content_length = len(text)
            await response.prepare(request)
            await response.write(text)

        try:
            await self._dispatcher.serve(method, caller, asked, len(body), send)
        except EtcdError:
            if not response.prepared:  # else the client is only slow to read the whole reply
                raise
        return response

    async def _stream(
        self,
        method: Method,
        caller: Caller,
        asked: Message | AsyncIterator[Message],
        request: web.BaseRequest,
    ) -> web.StreamResponse:
        """Each message is one chunk, because clients parse each chunk as one document."""
        response = web.StreamResponse(headers=_JSON)

        async def write(document: dict[str, Any]) -> None:
            line = _encoded(document) + b"\n"
            if not response.prepared:
                await response.prepare(request)
            await response.write(line)

        async def send(reply: Message) -> None:
            await write({"result": to_json(method.response, reply)})

        with suppress(ConnectionError):
            try:
                await self._dispatcher.serve(method, caller, asked, 0, send)
            except EtcdError as error:
                status = HTTPStatus(_STATUS_BY_CODE.get(error.code, 500))
                if not response.prepared:
                    response.set_status(status)
                # Clients know the names of etcd 3.5, or `code` of 3.6.
                told = {"grpc_code": error.code, "http_code": status, "message": error.message}
                await write({"error": told | {"http_status": status.phrase, "code": error.code}})
        return response


async def _read(request: web.BaseRequest, client: Connection, body: bytearray) -> None:
    """Add the request's body to `body`, and hold it. Raises `EtcdError`. A body that is too large
    is read to its end, because clients read no answer before they have sent all."""
    if (
        request.version == HttpVersion11
        and request.headers.get("Expect", "").lower() == "100-continue"
    ):
        client.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    size, weight = 0, 1 if request.content_length else 6  # a chunk of one byte takes six
    try:
        while piece := await request.content.readany():
            client.parsed(weight * len(piece))
            size += len(piece)
            if size <= _BODY_BYTES_MAX:
                body += piece
                client.hold(len(piece))
    except (HttpProcessingError, web.RequestPayloadError):
        raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: the body is malformed") from None
    if size > _BODY_BYTES_MAX:
        text = f"grpc: received message larger than max ({size} vs. {_BODY_BYTES_MAX})"
        raise EtcdError(RESOURCE_EXHAUSTED, text)


async def _each(messages: list[Message]) -> AsyncIterator[Message]:
    """Empty the list, which takes far more memory than the body that is counted."""
    messages.reverse()
    while messages:
        yield messages.pop()


def _encoded(document: dict[str, Any]) -> bytes:
    text = _dumps(document)
    check_reply_size(len(text))
    return text.encode()


def _response(document: dict[str, Any], status: int = 200) -> web.Response:
    return web.Response(status=status, body=_encoded(document), headers=_JSON)
