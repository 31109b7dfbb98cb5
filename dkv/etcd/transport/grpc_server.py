"""Serves gRPC on the HTTP/2 streams of grpclib and h2.

grpclib's own `Server` is not used: it accepts messages of any size, it leaks a stream that is reset
before its task has started, and Go clients cannot parse its response to an unknown method.

This server limits the memory that each user can occupy (see `dkv.etcd.budgets`). It charges what a
call or connection holds to a `ResourceAccount`. Each stream costs CALL_BYTES for its task and
headers, plus its buffered input.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import cast

from google.protobuf.message import Message
from grpclib.config import Configuration
from grpclib.metadata import encode_grpc_message
from grpclib.protocol import AbstractHandler, Buffer, H2Protocol, Stream
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes
from hpack import NeverIndexedHeaderTuple
from hyperframe.frame import FRAMES

from dkv.etcd.budgets import ResourceAccount
from dkv.etcd.dispatcher import Dispatcher, parse_metadata
from dkv.etcd.errors import (
    INVALID_ARGUMENT,
    RESOURCE_EXHAUSTED,
    UNIMPLEMENTED,
    EtcdError,
    too_many_requests,
)
from dkv.etcd.proto.methods import METHODS, Method
from dkv.etcd.services.registry import unsupported_method_error
from dkv.etcd.transport.connection import CALL_BYTES, Connection
from dkv.etcd.transport.protobuf_codec import decode_request, write_protobuf
from dkv.etcd.transport.response_body import ResponseBody
from dkv.limits import (
    ETCD_MAX_HEADER_BYTES,
    ETCD_MAX_REQUEST_BYTES,
    ETCD_MAX_STREAMS,
    ETCD_STALL_S,
)

_METHODS_BY_PATH = {method.grpc_path: method for method in METHODS.values()}
_CONTENT_TYPES = ("application/grpc", "application/grpc+proto")
_RESPONSE_HEADERS = [(":status", "200"), ("content-type", "application/grpc")]
_OK_TRAILERS = [("grpc-status", "0")]
_PREFIX_BYTES = 5  # Each gRPC message starts with a compression flag and a 4-byte length.
_MAX_UNREAD_BYTES = 2 * ETCD_MAX_REQUEST_BYTES

# Control frames are rate-limited by a token bucket, which refills over time. A well-behaved client
# sends more such frames the more responses it gets: it pings when data arrives, and may reset each
# stream when it is done. Each response therefore adds tokens too.
_FRAME_COSTS: dict[type, int] = {
    events.StreamReset: 1,
    events.PingReceived: 1,
    events.PriorityUpdated: 1,
    events.UnknownFrameReceived: 1,
    events.RemoteSettingsChanged: 100,
}
# grpclib cannot handle unknown frames, and would store trailers, which gRPC clients never send.
_IGNORED_EVENTS = events.UnknownFrameReceived, events.TrailersReceived
_MAX_TOKENS = 4 * ETCD_MAX_STREAMS
_TOKENS_PER_S = 100
_TOKENS_PER_RESPONSE = 4
_MAX_SETTINGS = 32  # h2 also stores unknown settings, so their number must be limited.

H2Connection.DEFAULT_MAX_HEADER_LIST_SIZE = ETCD_MAX_HEADER_BYTES
H2Connection.MAX_CLOSED_STREAMS = 256  # By default, remembering closed streams takes megabytes.
# Extension frames, whose types are above 9, must be ignored (RFC 9113 §5.5). h2 raises KeyError for
# some that its parser, hyperframe, recognizes. Unregister them, so that they count as unknown.
for _extension in FRAMES.keys() - range(10):
    del FRAMES[_extension]
_CONFIG = Configuration(_keepalive_time=None).__for_server__()
_H2_CONFIG = H2Configuration(
    client_side=False,
    header_encoding="latin-1",
    validate_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_inbound_headers=False,
    normalize_outbound_headers=False,
)


class GrpcConnection(H2Protocol, AbstractHandler):
    """One HTTP/2 connection. Each of its streams is a call, and has a task."""

    def __init__(self, dispatcher: Dispatcher, client: Connection) -> None:
        super().__init__(self, _CONFIG, _H2_CONFIG)
        self._dispatcher = dispatcher
        self._client = client
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[Stream, asyncio.Task[None]] = {}
        self._tokens = float(_MAX_TOKENS)
        self._refilled_s = self._loop.time()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the HTTP/2 session, and announce the stream limit."""
        super().connection_made(transport)
        self._h2 = self.connection._connection
        self._h2.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: ETCD_MAX_STREAMS})

    def data_received(self, data: bytes) -> None:
        """Process incoming frames. Close the connection on a protocol error or a frame flood."""
        try:
            h2_events = self.connection.feed(data)
            for event in h2_events:
                if type(event) in _FRAME_COSTS and not self._spend_tokens(
                    _FRAME_COSTS[type(event)]
                ):
                    self._h2.close_connection(ErrorCodes.ENHANCE_YOUR_CALM)
                    raise ProtocolError
                if not isinstance(event, _IGNORED_EVENTS):
                    self.processor.process(event)
        except ProtocolError:  # h2 has queued a GOAWAY frame with the reason.
            self._client.write(self._h2.data_to_send())
            self.processor.close()
            return
        output = self._h2.data_to_send()
        if h2_events or output:  # Data for a reset stream produces output but no event.
            # h2 has consumed its buffered input, so stop charging for it.
            self._client.mark_parsed()
        self._client.write(output)

    def _spend_tokens(self, cost: int) -> bool:
        now_s = self._loop.time()
        tokens = self._tokens + (now_s - self._refilled_s) * _TOKENS_PER_S
        self._tokens = min(tokens, _MAX_TOKENS) - cost
        self._refilled_s = now_s
        return self._tokens >= 0 and len(self._h2.remote_settings) <= _MAX_SETTINGS

    def record_response(self, size: int) -> None:
        """Add tokens for the control frames that a response of `size` bytes may trigger."""
        self._tokens += _TOKENS_PER_RESPONSE * (1 + size // CALL_BYTES)

    def is_sending_other_streams(self, stream: Stream) -> bool:
        """Return whether a stream waits only because other streams are using a slow connection."""
        state = self._h2.streams.get(stream.id or 0)
        is_open = state is not None and state.outbound_flow_control_window > 0
        return is_open and monotonic() - (self.connection.last_data_sent or 0) < ETCD_STALL_S

    # -- grpclib's AbstractHandler ---------------------------------------------------------------
    def accept(
        self, stream: Stream, headers: list[tuple[str, str]], release_stream: Callable[[], None]
    ) -> None:
        """Start the task for a new stream."""
        inbox = _Inbox(stream, self._client)
        stream.buffer = cast(Buffer, inbox)

        def release(_task: object) -> None:
            del self._tasks[stream]
            release_stream()
            inbox.release()

        task = self._loop.create_task(self._run(stream, dict(headers), inbox))
        self._tasks[stream] = task
        task.add_done_callback(release)

    def cancel(self, stream: Stream) -> None:
        """Cancel a stream's task, but only once, so as not to interrupt the handler's cleanup."""
        if not self._tasks[stream].cancelling():
            self._tasks[stream].cancel()

    def close(self) -> None:
        """Cancel the tasks of all streams."""
        for stream in self._tasks:
            self.cancel(stream)

    async def _run(self, stream: Stream, headers: dict[str, str], inbox: "_Inbox") -> None:
        response_headers = _RESPONSE_HEADERS
        trailers = _OK_TRAILERS
        exchange = None
        with suppress(ConnectionError, ProtocolError):  # The client has disconnected.
            try:
                if headers.get("content-type") not in _CONTENT_TYPES:
                    response_headers = [(":status", "415")]
                    raise EtcdError(
                        UNIMPLEMENTED,
                        "dkv: only gRPC is supported over HTTP/2; use HTTP/1.1 for JSON",
                    )
                method = _find_method(headers)
                metadata = parse_metadata(self._client, method, headers)
                headers.clear()  # Hundreds of short headers would exceed the CALL_BYTES charged.
                exchange = _Exchange(self, stream, method, inbox)
                await self._dispatcher.serve(method, metadata, exchange)
            except EtcdError as error:
                text = NeverIndexedHeaderTuple("grpc-message", encode_grpc_message(error.message))
                trailers = [("grpc-status", str(error.code)), cast(tuple[str, str], text)]
            if self._client.is_closing():
                # Closing a connection normally cancels its tasks. But `cancel` skips a task that
                # the dispatcher is already aborting, so that task can get here. If it sent its
                # trailers, it would wait forever for the closed connection to become writable.
                return
            if exchange is not None and exchange.has_sent_headers:
                response_headers = []
            await stream.send_headers(response_headers + trailers, end_stream=True)
            if not inbox.at_eof and stream.closable:
                await stream.reset()


def _find_method(headers: dict[str, str]) -> Method:
    path = headers.get(":path", "")
    if path not in _METHODS_BY_PATH:
        raise unsupported_method_error(path.rpartition(".")[2].replace("/", "."))
    return _METHODS_BY_PATH[path]


class _Exchange:
    """Receives and sends the messages of one HTTP/2 stream, as a `dispatcher.Exchange`."""

    def __init__(
        self, server: GrpcConnection, stream: Stream, method: Method, inbox: "_Inbox"
    ) -> None:
        self.has_sent_headers = False
        self._server = server
        self._stream = stream
        self._method = method
        self._inbox = inbox

    async def receive(self, max_bytes: int) -> Message | None:
        encoded = await self._inbox.next_message(max_bytes)
        if encoded is None:
            return None
        return decode_request(self._method.request, encoded)

    async def encode(self, response: Message, account: ResourceAccount) -> ResponseBody:
        body = ResponseBody(account)
        prefix = body.add_placeholder()
        await write_protobuf(response, body)
        body.fill_placeholder(prefix, body.size.to_bytes(_PREFIX_BYTES))
        return body

    async def send(self, body: ResponseBody) -> None:
        account = body.account
        self._server.record_response(body.size)
        try:
            for chunk in body.chunks():
                # Start the timeout after which a client that does not read is evicted.
                account.begin_stall(self._is_waiting_for_others)
                if not self.has_sent_headers:
                    await self._stream.send_headers(_RESPONSE_HEADERS)
                    self.has_sent_headers = True
                await self._stream.send_data(chunk)
        except ProtocolError:
            raise ConnectionResetError from None
        finally:
            account.end_stall()

    def _is_waiting_for_others(self) -> bool:
        return self._server.is_sending_other_streams(self._stream)


class _Inbox:
    """A stream's receive buffer. Replaces grpclib's `Buffer`, which does not report its size."""

    def __init__(self, stream: Stream, client: Connection) -> None:
        self.at_eof = False
        self._acknowledge = stream.connection.ack
        self._id = stream.id or 0
        self._client = client
        self._unread = bytearray()
        self._is_overrun = False
        self._data_waiter: asyncio.Future[None] | None = None
        client.account.charge(CALL_BYTES)

    def add(self, data: bytes, ack_size: int) -> None:
        # All streams share the connection's flow-control window. Reopen it immediately, or the
        # unread data of one stream could use it up and block the others.
        if not self._client.is_closing():
            self._acknowledge(self._id, ack_size)
        self._is_overrun |= len(self._unread) > _MAX_UNREAD_BYTES
        if not self._is_overrun:
            self._client.account.charge(len(data))
            self._unread += data
        self._wake()

    def eof(self) -> None:
        self.at_eof = True
        self._wake()

    def unacked_size(self) -> int:
        return 0

    def release(self) -> None:
        self._client.account.charge(-CALL_BYTES - len(self._unread))
        self._unread.clear()

    async def next_message(self, max_bytes: int) -> bytes | None:
        """Return the next encoded message, or None at the end of the stream.

        Raises:
            EtcdError: The message is too large, compressed or truncated, or the buffer overflowed.
        """
        while True:
            unread = self._unread
            if self._is_overrun:
                raise too_many_requests()
            if len(unread) >= _PREFIX_BYTES:
                size = int.from_bytes(unread[1:_PREFIX_BYTES])
                if unread[0]:
                    raise EtcdError(UNIMPLEMENTED, "etcdserver: not supported by dkv: compression")
                if size > max_bytes:
                    sizes = f"{size} vs. {max_bytes}"
                    text = f"grpc: received message larger than max ({sizes})"
                    raise EtcdError(RESOURCE_EXHAUSTED, text)
                if len(unread) >= (end := _PREFIX_BYTES + size):
                    body = bytes(unread[_PREFIX_BYTES:end])
                    del unread[:end]
                    self._client.account.charge(-end)
                    return body
            if self.at_eof:
                if unread:
                    raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: the request is truncated")
                return None
            self._data_waiter = asyncio.get_running_loop().create_future()
            await self._data_waiter

    def _wake(self) -> None:
        if self._data_waiter is not None and not self._data_waiter.done():
            self._data_waiter.set_result(None)
