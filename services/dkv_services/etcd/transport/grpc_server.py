"""Serves a gRPC call on an HTTP/2 stream, as specified in gRPC's PROTOCOL-HTTP2.md."""

from urllib.parse import quote

from google.protobuf.message import Message

from dkv_services.etcd.budgets import ResourceAccount
from dkv_services.etcd.dispatcher import Dispatcher, parse_metadata
from dkv_services.etcd.errors import (
    INVALID_ARGUMENT,
    UNIMPLEMENTED,
    EtcdError,
    message_too_large,
)
from dkv_services.etcd.handlers.registry import unsupported_method_error
from dkv_services.etcd.proto.methods import METHODS, Method
from dkv_services.etcd.transport.http2 import Headers, Stream
from dkv_services.etcd.transport.protobuf_codec import decode_request, write_protobuf
from dkv_services.etcd.transport.response_body import ResponseBody

_METHODS_BY_PATH = {method.grpc_path: method for method in METHODS.values()}
_CONTENT_TYPES = ("application/grpc", "application/grpc+proto")
_RESPONSE_HEADERS: Headers = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_OK_TRAILERS: Headers = ((b"grpc-status", b"0"),)
_PREFIX_BYTES = 5  # Each gRPC message starts with a compression flag and a 4-byte length.
_UNESCAPED = bytes(range(0x20, 0x7F)).replace(b"%", b"")  # In the grpc-message header.


def is_grpc(stream: Stream) -> bool:
    """Return whether a request is meant as a gRPC call."""
    has_grpc_type = stream.headers.get("content-type", "").startswith("application/grpc")
    return has_grpc_type or stream.headers.get(":path") in _METHODS_BY_PATH


async def serve_grpc(dispatcher: Dispatcher, stream: Stream) -> None:
    """Run a call, and send its status. Raises `ConnectionError` if the client has gone."""
    response_headers = _RESPONSE_HEADERS
    trailers = _OK_TRAILERS
    method = None
    try:
        if stream.headers.get("content-type") not in _CONTENT_TYPES:
            response_headers = ((b":status", b"415"),)
            raise EtcdError(UNIMPLEMENTED, "dkv: unsupported content type; use application/grpc")
        method = _find_method(stream.headers.get(":path", ""))
        metadata = parse_metadata(stream.memory, method, stream.headers)
        stream.headers.clear()
        await dispatcher.serve(method, metadata, _GrpcExchange(stream, method))
    except EtcdError as error:
        text = quote(error.message, safe=_UNESCAPED).encode()
        trailers = ((b"grpc-status", b"%d" % error.code), (b"grpc-message", text))
    if not stream.is_finished:
        stream.request.close()
        if method and not (method.streams_requests or stream.has_sent_headers):
            await stream.discard_request()
        await stream.finish(trailers if stream.has_sent_headers else response_headers + trailers)


def _find_method(path: str) -> Method:
    if path not in _METHODS_BY_PATH:
        raise unsupported_method_error(path.rpartition(".")[2].replace("/", "."))
    return _METHODS_BY_PATH[path]


class _GrpcExchange:
    """Receives and sends the messages of one call, as a `dispatcher.Exchange`."""

    def __init__(self, stream: Stream, method: Method) -> None:
        self._stream = stream
        self._method = method

    async def receive(self, max_bytes: int, account: ResourceAccount) -> Message | None:
        stream = self._stream
        request = stream.request
        if await stream.wait_for(_PREFIX_BYTES):
            prefix = request.peek(_PREFIX_BYTES)
            if prefix[0]:
                raise EtcdError(UNIMPLEMENTED, "etcdserver: not supported by dkv: compression")
            size = int.from_bytes(prefix[1:])
            if size > max_bytes:
                raise message_too_large(size, max_bytes)
            end = _PREFIX_BYTES + size
            if request.size >= end or await stream.wait_for(end):
                message = await request.take(_PREFIX_BYTES, end, self._method, account)
                if not self._method.streams_requests:
                    request.close()
                return decode_request(self._method.request, message)
        if request.size:
            raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: the request is truncated")
        return None

    async def encode(self, response: Message, account: ResourceAccount) -> ResponseBody:
        body = ResponseBody(account)
        prefix = body.add_placeholder()
        await write_protobuf(response, body)
        body.fill_placeholder(prefix, body.size.to_bytes(_PREFIX_BYTES))
        return body

    async def send(self, body: ResponseBody) -> None:
        is_unary = not self._method.streams_responses
        if not (is_unary and self._stream.try_send_whole(_RESPONSE_HEADERS, body, _OK_TRAILERS)):
            await self._stream.send(_RESPONSE_HEADERS, body)
