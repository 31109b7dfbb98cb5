"""Serves a gRPC call on an HTTP/2 stream, as specified in gRPC's PROTOCOL-HTTP2.md."""

import asyncio
from contextlib import closing, suppress
from urllib.parse import quote

from google.protobuf.message import Message

from dkv_services.etcd.budgets import ResourceAccount
from dkv_services.etcd.dispatcher import Dispatcher, is_java_request, parse_metadata
from dkv_services.etcd.errors import (
    INVALID_ARGUMENT,
    UNAVAILABLE,
    UNIMPLEMENTED,
    EtcdError,
    invalid_token,
    message_too_large,
)
from dkv_services.etcd.handlers.registry import unsupported_method_error
from dkv_services.etcd.proto import etcd_pb2 as pb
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
_WATCH = METHODS["Watch.Watch"]
_REJECTED_WATCH_S = 5.0  # How long a client with an invalid token may keep its stream open.
_REACTION_CHECK_S = 0.2  # Well within the 0.5 s after which jetcd opens its next stream.


def is_grpc(stream: Stream) -> bool:
    """Return whether a request is meant as a gRPC call."""
    has_grpc_type = stream.headers.get("content-type", "").startswith("application/grpc")
    return has_grpc_type or stream.headers.get(":path") in _METHODS_BY_PATH


async def serve_grpc(dispatcher: Dispatcher, stream: Stream) -> None:
    """Run a call, and send its status. Raises `ConnectionError` if the client has gone."""
    response_headers = _RESPONSE_HEADERS
    trailers = _OK_TRAILERS
    method = None
    is_java = is_java_request(stream.headers)
    try:
        if stream.headers.get("content-type") not in _CONTENT_TYPES:
            response_headers = ((b":status", b"415"),)
            raise EtcdError(UNIMPLEMENTED, "dkv: unsupported content type; use application/grpc")
        method = _find_method(stream.headers.get(":path", ""))
        metadata = parse_metadata(stream.memory, stream.headers)
        stream.headers.clear()
        await dispatcher.serve(method, metadata, _GrpcExchange(stream, method))
    except EtcdError as error:
        if is_java and method is _WATCH and error.message == invalid_token().message:
            await _cancel_watch(stream, error.message)
            return
        trailers = _error_trailers(error.code, error.message)
    if not stream.is_finished:
        stream.request.close()
        if method and not (method.streams_requests or stream.has_sent_headers):
            await stream.discard_request()
        await stream.finish(trailers if stream.has_sent_headers else response_headers + trailers)


async def _cancel_watch(stream: Stream, message: str) -> None:
    """Reject a Java client's token as etcd does, by cancelling the stream's first watch.

    After that response, jetcd and IBM's etcd-java log in and open a new stream. jetcd would give up
    its watch after the status UNAUTHENTICATED, and Node.js's client after this response.

    etcd then leaves the stream open, which a stranger must not be able to use. So it ends as soon
    as the client has reacted. If it ended earlier, etcd-java would not log in. If it ended over
    half a second later, or with another status, jetcd would duplicate or close its watch.

    Both clients begin with a create request, so the requests are discarded instead of decoded.
    """
    stream.memory.unassign()
    account = ResourceAccount(stream.connection.account.budget, lambda _reason: stream.cancel())
    account.move_to_pool(stream.memory.pool)
    exchange = _GrpcExchange(stream, _WATCH)
    response = pb.WatchResponse(
        header=pb.ResponseHeader(),
        watch_id=-1,
        created=True,
        canceled=True,
        cancel_reason=f"rpc error: code = Unauthenticated desc = {message}",
    )
    is_sending = False
    with closing(account), suppress(TimeoutError, EtcdError):
        async with asyncio.timeout(_REJECTED_WATCH_S):
            if await stream.wait_for(1):
                stream.request.close()
                is_sending = True
                await exchange.send(await exchange.encode(response, account))
                is_sending = False
                await _wait_for_reaction(stream)
    if not is_sending:  # A status cannot follow half a message. The stream is reset instead.
        trailers = _error_trailers(UNAVAILABLE, f"{message}; authenticate again")
        await stream.finish(trailers if stream.has_sent_headers else _RESPONSE_HEADERS + trailers)


async def _wait_for_reaction(stream: Stream) -> None:
    """Wait until the client has half-closed the stream, or may have done so unnoticed.

    An unauthenticated connection is not parsed while one of its logins or tokens is being checked.
    """
    while not stream.at_eof:
        with suppress(TimeoutError):
            async with asyncio.timeout(_REACTION_CHECK_S):
                await stream.wait_for_eof()
        if stream.connection.has_input:
            return


def _error_trailers(code: int, message: str) -> Headers:
    text = quote(message, safe=_UNESCAPED).encode()
    return (b"grpc-status", b"%d" % code), (b"grpc-message", text)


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
