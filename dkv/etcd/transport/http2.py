"""An HTTP/2 server that runs a task for each stream, with flow control and flood protection.

The memory that each user can occupy is limited (see `dkv.etcd.budgets`). Each stream is charged to
its connection's `ResourceAccount`: CALL_BYTES for its task and headers, plus its buffered input.
"""

import asyncio
from collections.abc import Awaitable, Callable
from time import monotonic

from h2 import events
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError

from dkv.etcd.budgets import ResourceAccount
from dkv.etcd.errors import too_many_requests
from dkv.etcd.transport.connection import CALL_BYTES, IO_CHUNK_BYTES, Connection
from dkv.etcd.transport.http2_session import Headers, Http2Session
from dkv.etcd.transport.response_body import ResponseBody
from dkv.limits import ETCD_MAX_STREAMS, ETCD_STALL_S, MAX_REQUEST_BYTES

_MAX_UNREAD_BYTES = 2 * MAX_REQUEST_BYTES
_CANCEL_RETRY_S = 0.1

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
_MAX_TOKENS = 4 * ETCD_MAX_STREAMS
_TOKENS_PER_S = 100
_TOKENS_PER_RESPONSE = 4
_MAX_SETTINGS = 32  # h2 also stores unknown settings, so their number must be limited.


class Http2Server(asyncio.Protocol):
    """Serves one HTTP/2 connection.

    Args:
        connection: The client's connection.
        serve: Responds to one request. It is cancelled if the client resets the stream or
            disconnects. If it returns without having finished the stream, the stream is reset.

    Attributes:
        blocked: The streams that wait for flow control or for the socket, by id.
        sent_frames: The number of DATA frames that all streams have sent.
        last_sent_s: Monotonic time at which any stream last sent data.
    """

    def __init__(
        self, connection: Connection, serve: Callable[["Stream"], Awaitable[None]]
    ) -> None:
        self.connection = connection
        self.session = Http2Session()
        self.blocked: dict[int, asyncio.Future[None]] = {}
        self.is_writable = True
        self.sent_frames = 0
        self.last_sent_s = 0.0
        self._serve = serve
        self._loop = asyncio.get_running_loop()
        self._streams: dict[int, Stream] = {}
        self._tokens = float(_MAX_TOKENS)
        self._refilled_s = monotonic()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Announce the server's settings."""
        self.flush()

    def data_received(self, data: bytes) -> None:
        """Process incoming frames. Close the connection on a protocol error or a frame flood."""
        try:
            received = self.session.receive_data(data)
            for event in received:
                self._handle_event(event)
        except ProtocolError:  # h2 has queued a GOAWAY frame with the reason.
            self._close()
            return
        output = self.session.data_to_send()
        if received or output:  # Data for a reset stream produces output but no event.
            # h2 has consumed its buffered input, so stop charging for it.
            self.connection.mark_parsed()
        self.connection.write(output)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel all streams."""
        for stream in self._streams.values():
            stream.cancel()

    def pause_writing(self) -> None:
        """Make streams wait before they send more data."""
        self.is_writable = False

    def resume_writing(self) -> None:
        """Let streams send data again."""
        self.is_writable = True
        self._wake_senders()

    def flush(self) -> None:
        """Pass the frames that the session has queued to the connection."""
        self.connection.write(self.session.data_to_send())

    def record_response(self, size: int) -> None:
        """Add tokens for the control frames that a response of `size` bytes may trigger."""
        self._tokens += _TOKENS_PER_RESPONSE * (1 + size // CALL_BYTES)

    def _handle_event(self, event: events.Event) -> None:
        if cost := _FRAME_COSTS.get(type(event)):
            self._spend_tokens(cost)
        match event:
            case events.RequestReceived():
                self._open_stream(event)
            case events.DataReceived():
                # All streams share the connection's flow-control window. Reopen it immediately, or
                # the unread data of one stream could use it up and block the others.
                size = event.flow_controlled_length
                self.session.acknowledge_received_data(size, event.stream_id)
                if stream := self._streams.get(event.stream_id):
                    stream.feed_data(event.data)
            case events.StreamEnded() if stream := self._streams.get(event.stream_id):
                stream.feed_eof()
            case events.StreamReset() if stream := self._streams.get(event.stream_id):
                stream.cancel()
            case events.WindowUpdated() if event.stream_id:
                _wake(self.blocked.pop(event.stream_id, None))
            case events.WindowUpdated() | events.RemoteSettingsChanged():
                self._wake_senders()
            case events.ConnectionTerminated():
                self._close()

    def _spend_tokens(self, cost: int) -> None:
        now_s = monotonic()
        tokens = self._tokens + (now_s - self._refilled_s) * _TOKENS_PER_S
        self._tokens = min(tokens, _MAX_TOKENS) - cost
        self._refilled_s = now_s
        if self._tokens < 0 or len(self.session.remote_settings) > _MAX_SETTINGS:
            self.session.close_connection(ErrorCodes.ENHANCE_YOUR_CALM)
            raise ProtocolError

    def _open_stream(self, event: events.RequestReceived) -> None:
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in event.headers}
        stream = Stream(self, event.stream_id, headers)
        self._streams[stream.id] = stream
        stream.task = self._loop.create_task(self._run(stream))

    async def _run(self, stream: "Stream") -> None:
        stream.has_started = True
        try:
            if not stream.is_cancelled:
                await self._serve(stream)
        except (ConnectionError, asyncio.CancelledError):
            # Nobody awaits this task. If it ended as cancelled, it would keep the exception, and
            # thus the call's frames, in a reference cycle until the next garbage collection.
            pass
        finally:
            del self._streams[stream.id]
            stream.release()

    def _wake_senders(self) -> None:
        # The first stream may use all the capacity. Streams therefore take turns, or a large
        # response would hold up all others until it ends.
        for stream_id in sorted(self.blocked, key=lambda other: self._streams[other].last_turn):
            _wake(self.blocked[stream_id])
        self.blocked.clear()

    def _close(self) -> None:
        self.flush()
        self.connection.close()
        self.connection_lost(None)


class Stream:
    """One request and its response. Sending raises `ConnectionError` once the client has gone.

    Attributes:
        headers: The request's headers. Clear them before a long wait: hundreds of short headers
            take more memory than the stream is charged for.
        unread: The part of the request's body that has arrived and has not been taken.
        at_eof: Whether the whole body has arrived.
        has_sent_headers: Whether the response has begun.
        last_turn: The server's `sent_frames` when this stream was opened or last sent data.
    """

    def __init__(self, server: Http2Server, stream_id: int, headers: dict[str, str]) -> None:
        self.id = stream_id
        self.connection = server.connection
        self.headers = headers
        self.unread = bytearray()
        self.at_eof = False
        self.has_sent_headers = False
        self.last_turn = server.sent_frames
        self.task: asyncio.Task[None] | None = None
        self.has_started = False
        self.is_cancelled = False
        self._server = server
        self._session = server.session
        self._is_overrun = False
        self._is_finished = False
        self._data_waiter: asyncio.Future[None] | None = None
        self.connection.account.charge(CALL_BYTES)

    # -- The request -----------------------------------------------------------------------------
    async def wait_for(self, size: int) -> bool:
        """Wait until `size` bytes are unread. Return False if the body ends before that.

        Raises:
            EtcdError: The client has sent too much data ahead.
        """
        while len(self.unread) < size and not (self.at_eof or self._is_overrun):
            self._data_waiter = asyncio.get_running_loop().create_future()
            await self._data_waiter
        if self._is_overrun:
            raise too_many_requests()
        return len(self.unread) >= size

    def take(self, start: int, end: int) -> bytes:
        """Return `unread[start:end]`, and discard all bytes before `end`."""
        data = bytes(self.unread[start:end])
        del self.unread[:end]
        self.connection.account.charge(-end)
        return data

    # -- The response ----------------------------------------------------------------------------
    async def send(self, headers: Headers, body: ResponseBody) -> None:
        """Send data, preceded by `headers` unless the response has begun.

        The body's account is evicted if the client does not read.
        """
        self._check_open()
        self._server.record_response(body.size)
        if not self.has_sent_headers:
            self.has_sent_headers = True
            self._session.send_headers(self.id, headers)
        for chunk in body.chunks():
            if unsent := self._send_some(memoryview(chunk)):
                await self._send_when_unblocked(unsent, body.account)

    def send_continue(self) -> None:
        """Ask for the body of a request that has the header `Expect: 100-continue`."""
        self._check_open()
        self._session.send_headers(self.id, ((b":status", b"100"),))
        self._server.flush()

    def finish(self, headers: Headers = ()) -> None:
        """End the response. `headers` are its trailers, or its headers if it has not begun."""
        self._check_open()
        self._is_finished = True
        if headers:
            self._session.send_headers(self.id, headers, end_stream=True)
        else:
            self._session.end_stream(self.id)
        self._server.flush()

    def _send_some(self, data: memoryview) -> memoryview:
        """Send as much as flow control and the socket allow, and return the rest."""
        session = self._session
        while data and self._server.is_writable:
            size = min(session.local_flow_control_window(self.id), session.max_outbound_frame_size)
            if size <= 0:
                break
            session.send_data(self.id, data[:size])
            data = data[size:]
            self._server.last_sent_s = monotonic()
            self._server.sent_frames += 1
            self.last_turn = self._server.sent_frames
        self._server.flush()
        return data

    async def _send_when_unblocked(self, data: memoryview, account: ResourceAccount) -> None:
        try:
            while data:
                # Reading a byte at a time must not extend the timeout.
                account.begin_stall(self._is_waiting_for_others)
                target = max(len(data) - IO_CHUNK_BYTES, 0)
                while len(data) > target:
                    waiter = asyncio.get_running_loop().create_future()
                    self._server.blocked[self.id] = waiter
                    await waiter
                    self._check_open()
                    data = self._send_some(data)
        finally:
            self._server.blocked.pop(self.id, None)
            account.end_stall()

    def _is_waiting_for_others(self) -> bool:
        """Return whether the stream waits only because others are using a slow connection."""
        state = self._session.streams.get(self.id)
        has_window = state is not None and state.outbound_flow_control_window > 0
        return has_window and monotonic() - self._server.last_sent_s < ETCD_STALL_S

    def _is_open(self) -> bool:
        state = self._session.streams.get(self.id)
        return state is not None and not state.closed and not self.connection.is_closing()

    def _check_open(self) -> None:
        if not self._is_open():
            raise ConnectionResetError

    # -- Called by the server --------------------------------------------------------------------
    def feed_data(self, data: bytes) -> None:
        """Buffer a part of the request's body."""
        self._is_overrun |= len(self.unread) > _MAX_UNREAD_BYTES
        if not self._is_overrun:
            self.connection.account.charge(len(data))
            self.unread += data
        _wake(self._data_waiter)

    def feed_eof(self) -> None:
        """Record the end of the request's body."""
        self.at_eof = True
        _wake(self._data_waiter)

    def cancel(self) -> None:
        """Cancel the stream's task, but only once, so as not to interrupt its cleanup."""
        if not self.is_cancelled:
            self.is_cancelled = True
            self._cancel_task()

    def _cancel_task(self) -> None:
        # A task that is cancelled before its first step would never release the stream.
        if self.task is None or not self.has_started:
            return
        if self.task.cancelling():
            # A timeout is cancelling the task, which may handle that and carry on.
            self.task.get_loop().call_later(_CANCEL_RETRY_S, self._cancel_task)
        else:
            self.task.cancel()

    def release(self) -> None:
        """Free the stream's memory, and reset it unless both sides have ended it."""
        self.task = None
        self.connection.account.charge(-CALL_BYTES - len(self.unread))
        self.unread.clear()
        if not (self._is_finished and self.at_eof) and self._is_open():
            # After a complete response, this only asks the client to stop sending (RFC 9113 §8.1).
            code = ErrorCodes.NO_ERROR if self._is_finished else ErrorCodes.INTERNAL_ERROR
            self._session.reset_stream(self.id, code)
            self._server.flush()


def _wake(waiter: asyncio.Future[None] | None) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)
