"""Serves etcd's JSON gateway, and endpoints such as /health, on an HTTP/2 stream."""

from urllib.parse import unquote

from dkv_services.etcd.budgets import ResourceAccount
from dkv_services.etcd.dispatcher import Dispatcher, is_browser_request, parse_metadata
from dkv_services.etcd.endpoints import HttpEndpoints
from dkv_services.etcd.errors import EtcdError, message_too_large
from dkv_services.etcd.proto.methods import Method
from dkv_services.etcd.transport.http2 import Headers, Stream
from dkv_services.etcd.transport.json_calls import (
    METHODS_BY_PATH,
    JsonExchange,
    encode_error,
    http_status,
)
from dkv_services.etcd.transport.response_body import ResponseBody

_JSON = "application/json"
_PARSED_QUERY_FACTOR = 20  # A query of many short parameters grows this much when it is parsed.


async def serve_json(dispatcher: Dispatcher, stream: Stream) -> None:
    """Respond to any request other than gRPC. Raises `ConnectionError` if the client has gone."""
    path, _, query = stream.headers.get(":path", "").partition("?")
    # With UTF-8, one wide character would make the path four times as large in memory.
    path = unquote(path, encoding="latin-1")
    method = METHODS_BY_PATH.get(path)
    if method is None:
        await _serve_endpoint(dispatcher, stream, path, query)
    elif stream.headers.get(":method") == "POST":
        await _serve_call(dispatcher, stream, method)
    else:
        stream.headers.clear()
        await stream.discard_request()
        await stream.finish(((b":status", b"405"), (b"allow", b"POST")))


async def _serve_endpoint(dispatcher: Dispatcher, stream: Stream, path: str, query: str) -> None:
    http_method = stream.headers.get(":method", "")
    is_browser = is_browser_request(stream.headers)
    stream.headers.clear()
    endpoints = dispatcher.node.singleton(HttpEndpoints)
    query_bytes = _PARSED_QUERY_FACTOR * len(query)
    stream.memory.charge(query_bytes)
    try:
        response = await endpoints.respond(http_method, path, query, is_browser=is_browser)
    finally:
        stream.memory.charge(-query_bytes)
    headers = _headers(response.status, response.content_type)
    if http_method == "HEAD":
        await stream.finish(headers)
    else:
        await _finish_with(stream, headers, response.body)


async def _serve_call(dispatcher: Dispatcher, stream: Stream, method: Method) -> None:
    exchange = _Http2Exchange(method, stream)
    metadata = None
    try:
        metadata = parse_metadata(stream.memory, stream.headers)
        stream.headers.clear()
        await dispatcher.serve(method, metadata, exchange)
        await stream.finish(() if stream.has_sent_headers else _headers(200, _JSON))
        return
    except EtcdError as error:
        is_valid = metadata is not None and not exchange.is_request_invalid
        status = http_status(error)
        content = encode_error(error, method.streams_responses and is_valid)
    finally:
        exchange.close()
    # An error cannot follow half a document. The unfinished stream is reset instead.
    if not exchange.is_sending:
        await _finish_with(stream, _headers(status, _JSON), content)


async def _finish_with(stream: Stream, headers: Headers, content: bytes) -> None:
    """Send content that belongs to no call, within the same memory limit."""
    stream.headers.clear()
    stream.memory.settle()
    account = ResourceAccount(stream.connection.account.budget, lambda _reason: stream.cancel())
    account.move_to_pool(stream.memory.pool)
    try:
        body = ResponseBody(account)
        body.append(content)
        await stream.discard_request()
        await stream.send(headers, body)
        await stream.finish()
    finally:
        account.close()


def _headers(status: int, content_type: str) -> Headers:
    return (b":status", b"%d" % status), (b"content-type", content_type.encode())


class _Http2Exchange(JsonExchange):
    def __init__(self, method: Method, stream: Stream) -> None:
        super().__init__(method, stream.memory, stream.request)
        self.is_sending = False  # Stays set if sending is interrupted.
        self._stream = stream
        self._awaits_continue = stream.headers.get("expect", "").lower() == "100-continue"

    async def _fill_buffer(self, max_bytes: int) -> None:
        if self._awaits_continue:
            self._stream.send_continue()
        if await self._stream.wait_for(max_bytes + 1):
            raise message_too_large(self._buffer.size, max_bytes)

    async def send(self, body: ResponseBody) -> None:
        self.is_sending = True
        await self._stream.send(_headers(200, _JSON), body)
        self.is_sending = False
