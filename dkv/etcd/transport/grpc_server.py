"""Serves gRPC on the HTTP/2 streams of grpclib and h2.

grpclib's own `Server` is not used. It reads a message of any size, it keeps a stream that is reset
before its task has begun, and Go's clients cannot read its answer to an unknown method.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import cast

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

from dkv.etcd.budgets import Account
from dkv.etcd.call import Message
from dkv.etcd.dispatcher import Dispatcher, caller_of
from dkv.etcd.errors import (
    INVALID_ARGUMENT,
    RESOURCE_EXHAUSTED,
    UNIMPLEMENTED,
    EtcdError,
    too_many_requests,
)
from dkv.etcd.proto.methods import METHODS, Method
from dkv.etcd.services.registry import not_served
from dkv.etcd.transport.connection import CALL_BYTES, Connection
from dkv.etcd.transport.protobuf_codec import decode, write_protobuf
from dkv.etcd.transport.response_body import ResponseBody
from dkv.limits import (
    ETCD_MAX_HEADER_BYTES,
    ETCD_MAX_REQUEST_BYTES,
    ETCD_MAX_REQUEST_PARTS,
    ETCD_MAX_STREAMS,
    ETCD_STALL_S,
)

_BY_PATH = {method.grpc_path: method for method in METHODS.values()}
_CONTENT_TYPES = ("application/grpc", "application/grpc+proto")
_HEAD = [(":status", "200"), ("content-type", "application/grpc")]
_OK = [("grpc-status", "0")]
_PREFIX_BYTES = 5  # before each message: whether it is compressed, and its length
_UNREAD_BYTES_MAX = 2 * ETCD_MAX_REQUEST_BYTES

# Frames that ask for no work have an allowance. Time and replies refill it, because clients ping
# when data arrives, and may reset each stream.
_FRAME_COSTS: dict[type, int] = {
    events.StreamReset: 1,
    events.PingReceived: 1,
    events.PriorityUpdated: 1,
    events.UnknownFrameReceived: 1,
    events.RemoteSettingsChanged: 100,
}
# grpclib does not know the first, and would keep trailers, which gRPC's clients never send.
_IGNORED = events.UnknownFrameReceived, events.TrailersReceived
_ALLOWANCE_MAX = 4 * ETCD_MAX_STREAMS
_ALLOWANCE_PER_S = 100
_ALLOWANCE_PER_REPLY = 4
_SETTINGS_MAX = 32  # h2 keeps those that it does not know, too

H2Connection.DEFAULT_MAX_HEADER_LIST_SIZE = ETCD_MAX_HEADER_BYTES
H2Connection.MAX_CLOSED_STREAMS = 256  # that it remembers; its default takes megabytes
# Extensions must be ignored (RFC 9113 §5.5). h2 raises KeyError for some that hyperframe can read.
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
        self._allowance, self._refilled_s = float(_ALLOWANCE_MAX), self._loop.time()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._h2 = self.connection._connection
        self._h2.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: ETCD_MAX_STREAMS})

    def data_received(self, data: bytes) -> None:
        try:
            happened = self.connection.feed(data)
            for event in happened:
                if type(event) in _FRAME_COSTS and not self._allows(_FRAME_COSTS[type(event)]):
                    self._h2.close_connection(ErrorCodes.ENHANCE_YOUR_CALM)
                    raise ProtocolError
                if not isinstance(event, _IGNORED):
                    self.processor.process(event)
        except ProtocolError:  # h2 has prepared the GOAWAY that says why
            self._client.write(self._h2.data_to_send())
            self.processor.close()
            return
        answers = self._h2.data_to_send()
        if happened or answers:  # data for a stream that was reset gets only an answer
            self._client.parsed()
        self._client.write(answers)

    def _allows(self, cost: int) -> bool:
        now_s = self._loop.time()
        refilled = self._allowance + (now_s - self._refilled_s) * _ALLOWANCE_PER_S
        self._allowance = min(refilled, _ALLOWANCE_MAX) - cost
        self._refilled_s = now_s
        return self._allowance >= 0 and len(self._h2.remote_settings) <= _SETTINGS_MAX

    def note_response(self, size: int) -> None:
        """Allow the frames with which a client reacts to a response of `size` bytes."""
        self._allowance += _ALLOWANCE_PER_REPLY * (1 + size // CALL_BYTES)

    def is_sending_other_streams(self, stream: Stream) -> bool:
        """Whether a stream waits only because it shares a slow connection, which is being read."""
        state = self._h2.streams.get(stream.id or 0)
        is_open = state is not None and state.outbound_flow_control_window > 0
        return is_open and monotonic() - (self.connection.last_data_sent or 0) < ETCD_STALL_S

    # -- what grpclib tells its handler ----------------------------------------------------------
    def accept(
        self, stream: Stream, headers: list[tuple[str, str]], release_stream: Callable[[], None]
    ) -> None:
        inbox = _Inbox(stream, self._client)
        stream.buffer = cast(Buffer, inbox)

        def release(_task: object) -> None:
            del self._tasks[stream]
            release_stream()
            inbox.release()

        task = self._tasks[stream] = self._loop.create_task(self._run(stream, dict(headers), inbox))
        task.add_done_callback(release)

    def cancel(self, stream: Stream) -> None:
        if not self._tasks[stream].cancelling():  # a second time would end the handler's clean-up
            self._tasks[stream].cancel()

    def close(self) -> None:
        for stream in self._tasks:
            self.cancel(stream)

    # -- one call --------------------------------------------------------------------------------
    async def _run(self, stream: Stream, headers: dict[str, str], inbox: "_Inbox") -> None:
        head = _HEAD
        trailers = _OK
        exchange = None
        with suppress(ConnectionError, ProtocolError):  # the client has left
            try:
                if headers.get("content-type") not in _CONTENT_TYPES:
                    head = [(":status", "415")]
                    raise EtcdError(UNIMPLEMENTED, "dkv: HTTP/2 is for gRPC; send JSON by HTTP/1.1")
                method = _method(headers)
                caller = caller_of(self._client, method, headers)
                headers.clear()  # hundreds of short ones take more than CALL_BYTES
                exchange = _Exchange(self, stream, method, inbox)
                await self._dispatcher.serve(method, caller, exchange)
            except EtcdError as error:
                text = NeverIndexedHeaderTuple("grpc-message", encode_grpc_message(error.message))
                trailers = [("grpc-status", str(error.code)), cast(tuple[str, str], text)]
            if exchange is not None and exchange.has_sent_headers:
                head = []
            await stream.send_headers(head + trailers, end_stream=True)
            if not inbox.has_ended and stream.closable:
                await stream.reset()


def _method(headers: dict[str, str]) -> Method:
    path = headers.get(":path", "")
    if path not in _BY_PATH:
        raise not_served(path.rpartition(".")[2].replace("/", "."))
    return _BY_PATH[path]


class _Exchange:
    """See `dispatcher.Exchange`."""

    def __init__(
        self, server: GrpcConnection, stream: Stream, method: Method, inbox: "_Inbox"
    ) -> None:
        self.has_sent_headers = False
        self._server = server
        self._stream = stream
        self._method = method
        self._inbox = inbox

    async def receive(self, bytes_max: int) -> Message | None:
        encoded = await self._inbox.next_message(bytes_max)
        if encoded is None:
            return None
        return decode(self._method.request, encoded, ETCD_MAX_REQUEST_PARTS)

    async def send(self, response: Message, account: Account) -> None:
        body = ResponseBody(account)
        prefix = body.leave_gap()
        await write_protobuf(self._method.response, response, body)
        body.fill_gap(prefix, body.size.to_bytes(_PREFIX_BYTES))
        response.clear()  # it takes twenty times as much, and the client may never read
        self._server.note_response(body.size)
        try:
            for chunk in body.chunks():
                account.begin_stall(self._is_waiting_for_others)
                if not self.has_sent_headers:
                    await self._stream.send_headers(_HEAD)
                    self.has_sent_headers = True
                await self._stream.send_data(chunk)
        except ProtocolError:
            raise ConnectionResetError from None
        finally:
            account.end_stall()

    def _is_waiting_for_others(self) -> bool:
        return self._server.is_sending_other_streams(self._stream)


class _Inbox:
    """The messages that a stream receives. It takes the place of grpclib's `Buffer`, which cannot
    tell how much it holds."""

    def __init__(self, stream: Stream, client: Connection) -> None:
        self.has_ended = False
        self._acknowledge = stream.connection.ack
        self._id = stream.id or 0
        self._client = client
        self._unread = bytearray()
        self._is_overrun = False
        self._arrival: asyncio.Future[None] | None = None
        client.account.charge(CALL_BYTES)

    def add(self, data: bytes, ack_size: int) -> None:
        """The window opens at once, or a stream that waits would stop the connection's others."""
        if not self._client.is_closing():
            self._acknowledge(self._id, ack_size)
        self._is_overrun |= len(self._unread) > _UNREAD_BYTES_MAX
        if not self._is_overrun:
            self._client.account.charge(len(data))
            self._unread += data
        self._wake()

    def eof(self) -> None:
        self.has_ended = True
        self._wake()

    def unacked_size(self) -> int:
        return 0

    def release(self) -> None:
        self._client.account.charge(-CALL_BYTES - len(self._unread))
        self._unread.clear()

    async def next_message(self, bytes_max: int) -> bytes | None:
        """Return None if the client has sent its last one. Raises `EtcdError`."""
        while True:
            unread = self._unread
            if self._is_overrun:
                raise too_many_requests()
            if len(unread) >= _PREFIX_BYTES:
                size = int.from_bytes(unread[1:_PREFIX_BYTES])
                if unread[0]:
                    raise EtcdError(UNIMPLEMENTED, "etcdserver: not supported by dkv: compression")
                if size > bytes_max:
                    sizes = f"{size} vs. {bytes_max}"
                    text = f"grpc: received message larger than max ({sizes})"
                    raise EtcdError(RESOURCE_EXHAUSTED, text)
                if len(unread) >= (end := _PREFIX_BYTES + size):
                    body = bytes(unread[_PREFIX_BYTES:end])
                    del unread[:end]
                    self._client.account.charge(-end)
                    return body
            if self.has_ended:
                if unread:
                    raise EtcdError(INVALID_ARGUMENT, "etcdserver: dkv: the request is cut off")
                return None
            self._arrival = asyncio.get_running_loop().create_future()
            await self._arrival

    def _wake(self) -> None:
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)
