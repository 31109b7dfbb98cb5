"""An HTTP/2 server that runs a task for each stream, with flow control and flood protection.

This is the only module that uses ngh2, the binding of libnghttp2.

The memory that clients can occupy is limited. Each stream has a `CallMemory` for its task and
headers. Flow control never holds back a request.

As in etcd, a connection may have any number of streams. A client that reaches a limit silently
queues its calls, and watches never end to make room.

ngh2 does no I/O, so the port controls buffers and parsing time. It is an alpha release, and
therefore pinned and fuzzed. Its header validation cannot be turned off, and rejects some old Go
clients. But h2, and grpclib on top of it, take ten times the CPU time per call. grpcio cannot share
its port with the JSON gateway, zttp limits streams, httpunk does not report its buffers or floods,
and an ASGI server would take over connections, TLS and limits. Our own implementation, or rewriting
frames for ngh2, would have to be hardened against malicious input.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic

import ngh2

from dkv._limits import KIB, MIB
from dkv_services.etcd.limits import ETCD_MAX_HEADER_BYTES
from dkv_services.etcd.logging_config import throttled_logger
from dkv_services.etcd.memory import MemoryAccount
from dkv_services.etcd.transport.connection import CallMemory, EtcdConnection
from dkv_services.etcd.transport.request_buffer import RequestBuffer
from dkv_services.etcd.transport.response_body import ResponseBody

Headers = tuple[tuple[bytes, bytes], ...]

_CANCEL_RETRY_S = 0.1
_UNUSED_BODY_TIMEOUT_S = 2.0
_FRAME_BYTES = 16 * KIB  # HTTP/2's default for the largest frame.
_WINDOW_BYTES = 4 * MIB  # Of the connection, and of each stream.
# As in etcd, the number of streams is not limited. Their memory is.
_SETTINGS = {
    ngh2.Setting.MAX_HEADER_LIST_SIZE: ETCD_MAX_HEADER_BYTES,
    ngh2.Setting.INITIAL_WINDOW_SIZE: _WINDOW_BYTES,
}
_CONFIG = ngh2.Configuration(
    max_inbound_header_list_size=ETCD_MAX_HEADER_BYTES,
    max_inbound_header_count=128,
    # A client may cancel all of its calls. Rapid resets (CVE-2023-44487) evade no limit, because a
    # stream is charged until its task has ended.
    stream_reset_rate_limit=(2**32, 2**32),
)
_MAX_HEADER_BLOCK_BYTES = (1 + _CONFIG.max_continuations) * _FRAME_BYTES
_IDLE_STREAM_BYTES = 512  # libnghttp2 keeps the priority of a stream that may never be opened.
# The hash tables of streams, here and in the library, do not shrink when streams close. A small
# table is part of a connection's fixed cost. Further slots are charged until the connection closes.
_UNCHARGED_TABLE_SLOTS = 32
_TABLE_SLOT_BYTES = 256

# A token bucket limits PING and SETTINGS, which need a reply. Other useless frames only cost their
# sender's turns in the scheduler. Sending adds tokens, because gRPC clients ping when data arrives,
# to measure the bandwidth.
_MAX_TOKENS = 4_096
_TOKENS_PER_S = 100
_TOKENS_PER_SENT_FRAME = 4
_PING_TOKENS = 1
_SETTINGS_TOKENS = 100  # It can change the window of every stream.


class Http2Server(asyncio.Protocol):
    """Serves one HTTP/2 connection.

    Invariants:

    - The session holds no output: it gets only what flow control permits, and is flushed at once.
      Unsent data thus stays with its call, which is charged for it and can discard it.
    - A stream with unsent output is in `send_queue`, unless its own window is exhausted.
    - The queue is served as soon as there is capacity, so no stream can overtake it.

    Args:
        connection: The client's connection.
        serve: Responds to one request. It is cancelled if the client resets the stream or
            disconnects. If it returns without having finished the stream, the stream is reset.

    Attributes:
        send_queue: The streams that wait for `capacity`, in round-robin order.
        data_frame_count: How many parts of request bodies have arrived.
    """

    def __init__(
        self, connection: EtcdConnection, serve: Callable[[Stream], Awaitable[None]]
    ) -> None:
        self.connection = connection
        self.session = ngh2.Connection(ngh2.Role.SERVER, _CONFIG)
        self.send_queue: OrderedDict[Stream, None] = OrderedDict()
        self.data_frame_count = 0
        self._serve = serve
        self._loop = asyncio.get_running_loop()
        self._streams: dict[int, Stream] = {}
        self._table_slots = _UNCHARGED_TABLE_SLOTS
        self._is_writable = True
        self._unreported_bytes = 0  # Sent since the queued streams last heard of progress.
        self._tokens = float(_MAX_TOKENS)
        self._refilled_s = monotonic()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Announce the server's settings."""
        self.session.initiate_connection(_SETTINGS)
        self.session.set_local_window_size(_WINDOW_BYTES)
        self.flush()

    def data_received(self, data: bytes) -> None:
        """Process incoming frames. Close the connection on a protocol error or a frame flood."""
        try:
            self.session.receive_data(data)
        except ngh2.NGH2Error as error:  # The session cannot even send a GOAWAY frame any more.
            self.connection.drop(str(error))
            return
        # Without an event, the session has either buffered the input or ignored it.
        self.connection.limit_unparsed(0 if self.flush() else _MAX_HEADER_BLOCK_BYTES)
        if self._tokens < 0 and not self.connection.is_closing():
            self.session.terminate_connection(ngh2.ErrorCode.ENHANCE_YOUR_CALM)
            self.flush()
        self._serve_send_queue()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel all streams."""
        for stream in self._streams.values():
            stream.mark_closed()

    def pause_writing(self) -> None:
        """Make streams wait before they send more data."""
        self._is_writable = False

    def resume_writing(self) -> None:
        """Let streams send data again."""
        self._is_writable = True
        self._serve_send_queue()

    def announce_shutdown(self) -> None:
        """Ask the client to send its next requests elsewhere, and serve those on their way."""
        if not self.connection.is_closing():
            self.session.send_shutdown_notice()
            self.flush()

    def refuse_new_streams(self) -> None:
        """Tell the client that later requests are ignored, so that it can resend them elsewhere."""
        if not self.connection.is_closing():
            self.session.send_goaway()
            self.flush()

    def capacity(self) -> int:
        """Return how many bytes the socket and the connection's window permit to send."""
        if self._is_writable and not self.connection.is_closing():
            return self.session.remote_window_size
        return 0

    def flush(self) -> bool:
        """Write the session's output, and handle its events. Return whether there were events."""
        self.connection.write(self.session.data_to_send())
        events = self.session.events()
        for event in events:
            self._handle_event(event)
        return bool(events)

    def send_data(self, stream_id: int, data: memoryview) -> None:
        """Pass data to the session. It must fit both `capacity` and the stream's window."""
        self.session.send_data(stream_id, data)
        self._tokens += _TOKENS_PER_SENT_FRAME * (1 + len(data) // _FRAME_BYTES)
        self._unreported_bytes += len(data)
        if self._unreported_bytes >= MIB:
            # These streams wait for their turn on the connection, and not for their own reader.
            for stream in self.send_queue:
                if stream.sender is not None:
                    stream.sender.record_shared_transfer(self._unreported_bytes)
            self._unreported_bytes = 0

    def _handle_event(self, event: ngh2.Event) -> None:
        """Handle an event without using the session, whose state may be ahead of the event."""
        match event:
            case ngh2.RequestReceived():
                self._open_stream(event)
            case ngh2.DataReceived() if stream := self._streams.get(event.stream_id):
                self.data_frame_count += 1
                stream.feed(event.data, event.end_stream)
            case ngh2.StreamClosed() if stream := self._streams.get(event.stream_id):
                stream.mark_closed()
            case ngh2.StreamClosed(error_code=ngh2.ErrorCode.PROTOCOL_ERROR):
                throttled_logger.warning(
                    "rejected a request from %s: invalid HTTP/2 headers; if the client is etcdctl "
                    "or uses etcd's Go library, upgrade it to 3.5.1 or later",
                    self.connection.host or "a client",
                )
            case ngh2.TrailersReceived() if stream := self._streams.get(event.stream_id):
                stream.feed(b"", at_eof=True)
            case ngh2.WindowUpdated() if stream := self._streams.get(event.stream_id):
                stream.queue_unsent()
            case ngh2.PingReceived():
                self._spend_tokens(_PING_TOKENS)
            case ngh2.SettingsReceived():
                self._spend_tokens(_SETTINGS_TOKENS)
                for stream in self._streams.values():
                    stream.queue_unsent()
            case ngh2.PriorityUpdateReceived() if event.prioritized_stream_id not in self._streams:
                self.connection.account.charge(_IDLE_STREAM_BYTES)
            case ngh2.ConnectionClosed():
                self.connection.close()
                self.connection_lost(None)

    def _spend_tokens(self, cost: int) -> None:
        now_s = monotonic()
        tokens = self._tokens + (now_s - self._refilled_s) * _TOKENS_PER_S
        self._tokens = min(tokens, _MAX_TOKENS) - cost
        self._refilled_s = now_s

    def _open_stream(self, event: ngh2.RequestReceived) -> None:
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in event.headers}
        stream = Stream(self, event.stream_id, headers)
        stream.at_eof = event.end_stream
        self._streams[stream.id] = stream
        if len(self._streams) > self._table_slots:
            self._table_slots += 1
            self.connection.account.charge(_TABLE_SLOT_BYTES)
        stream.task = self._loop.create_task(self._run(stream))

    async def _run(self, stream: Stream) -> None:
        stream.has_started = True
        stream.memory.start()
        try:
            if not stream.is_cancelled:
                await self._serve(stream)
        except ConnectionError, asyncio.CancelledError:
            # Nobody awaits this task. If it ended as cancelled, it would keep the exception, and
            # thus the call's frames, in a reference cycle until the next garbage collection.
            pass
        finally:
            del self._streams[stream.id]
            stream.release()

    def _serve_send_queue(self) -> None:
        while self.send_queue and self.capacity():
            stream, _ = self.send_queue.popitem(last=False)
            stream.send_some()


class Stream:
    """One request and its response. Sending raises `ConnectionError` once the client has gone.

    Attributes:
        headers: The request's headers. Clear them before a long wait: hundreds of short headers
            take more memory than the stream is charged for.
        memory: Where the stream is charged.
        request: The request's body, as far as it has arrived.
        at_eof: Whether the whole body has arrived.
        sender: The account of the response that is being sent, or None.
        has_sent_headers: Whether the response has begun.
        is_finished: Whether the response has ended.
    """

    def __init__(self, server: Http2Server, stream_id: int, headers: dict[str, str]) -> None:
        self.id = stream_id
        self.connection = server.connection
        self.headers = headers
        self.at_eof = False
        self.sender: MemoryAccount | None = None
        self.has_sent_headers = False
        self.task: asyncio.Task[None] | None = None
        self.has_started = False
        self.is_cancelled = False
        self._server = server
        self._session = server.session
        self.is_finished = False
        self._is_closed = False
        self._unsent_data: memoryview | None = None
        self._unsent_trailers: Headers | None = None
        self._data_waiter: asyncio.Future[None] | None = None
        self._send_waiter: asyncio.Future[None] | None = None
        self.memory = CallMemory(self.connection, self.cancel)
        self.request = RequestBuffer(self.memory)

    # -- The request -----------------------------------------------------------------------------
    async def wait_for(self, size: int) -> bool:
        """Wait until `request` holds `size` bytes. Return False if the body ends before that.

        Raises:
            EtcdError: The request has been refused.
        """
        request = self.request
        request.check()
        while request.size < size and not self.at_eof:
            await request.wait_for_client(self._next_data())
            request.check()
        return request.size >= size

    async def wait_for_eof(self) -> None:
        """Wait until the client has ended the body."""
        while not self.at_eof:
            await self._next_data()

    async def discard_request(self) -> None:
        """Discard the rest of the body. Return when it has ended, or the connection falls silent.

        If a response ends before its request, HAProxy cancels the stream or closes the connection,
        and its client never sees the response.
        """
        self.request.close()
        while not self.at_eof:
            frame_count = self._server.data_frame_count
            with suppress(TimeoutError):
                async with asyncio.timeout(_UNUSED_BODY_TIMEOUT_S):
                    await self.wait_for_eof()
            if frame_count == self._server.data_frame_count and not self.connection.has_backlog:
                return

    def _next_data(self) -> asyncio.Future[None]:
        self._data_waiter = asyncio.get_running_loop().create_future()
        return self._data_waiter

    # -- The response ----------------------------------------------------------------------------
    async def send(self, headers: Headers, body: ResponseBody) -> None:
        """Send data, preceded by `headers` unless the response has begun."""
        self._check_open()
        if not self.has_sent_headers:
            self.has_sent_headers = True
            self._session.send_response(self.id, headers)
        for chunk in body.chunks():
            await self._send_chunk(chunk, body.account)

    def try_send_whole(self, headers: Headers, body: ResponseBody, trailers: Headers) -> bool:
        """Send a complete response in one step. Return False if it is large or must wait."""
        self._check_open()
        window = self._session.stream_remote_window_size(self.id)
        if body.size >= min(window, self._server.capacity(), _FRAME_BYTES):
            return False
        self.has_sent_headers = True
        self.is_finished = True
        self._session.send_response(self.id, headers)
        for chunk in body.chunks():
            self._server.send_data(self.id, chunk)
        self._session.send_trailers(self.id, trailers)
        self._server.flush()
        return True

    def send_continue(self) -> None:
        """Ask for the body of a request that has the header `Expect: 100-continue`."""
        self._check_open()
        self._session.send_informational_response(self.id, ((b":status", b"100"),))
        self._server.flush()

    async def finish(self, headers: Headers = ()) -> None:
        """End the response. `headers` are its trailers, or its headers if it has not begun.

        libnghttp2 applies flow control to trailers too. The wait needs no timeout, because the
        call has released its response, and the stream costs no more than an idle one.
        """
        self._check_open()
        if not self.has_sent_headers:
            self.is_finished = True
            self._session.send_response(self.id, headers, end_stream=True)
            self._server.flush()
            return
        self._unsent_trailers = headers
        self.send_some()
        while not self.is_finished:
            await self._wait_for_progress()

    async def _send_chunk(self, chunk: memoryview, account: MemoryAccount) -> None:
        unsent_bytes = len(chunk)
        self._unsent_data = chunk
        self.sender = account
        try:
            self.send_some()
            while True:
                remaining_bytes = len(self._unsent_data or b"")
                account.record_transfer(unsent_bytes - remaining_bytes)
                if not remaining_bytes:
                    return
                unsent_bytes = remaining_bytes
                account.begin_client_wait()
                await self._wait_for_progress()
        finally:
            self._unsent_data = self.sender = None
            account.end_client_wait()

    async def _wait_for_progress(self) -> None:
        self._check_open()
        self._send_waiter = asyncio.get_running_loop().create_future()
        await self._send_waiter

    def _is_open(self) -> bool:
        return not self._is_closed and not self.connection.is_closing()

    def _check_open(self) -> None:
        if not self._is_open():
            raise ConnectionResetError

    # -- Called by the server --------------------------------------------------------------------
    def send_some(self) -> None:
        """Send as much as flow control and the socket allow, and queue the stream for the rest."""
        if not self._is_open():
            return
        window = self._session.stream_remote_window_size(self.id)
        size = min(window, self._server.capacity())
        if size > 0:
            self._submit(size)
            _wake(self._send_waiter)
        if window > size:
            self.queue_unsent()
        self._server.flush()

    def _submit(self, max_bytes: int) -> None:
        if data := self._unsent_data:
            self._server.send_data(self.id, data[:max_bytes])
            self._unsent_data = data[max_bytes:] or None  # An empty view would retain the buffer.
        elif (trailers := self._unsent_trailers) is not None:
            self._unsent_trailers = None
            self.is_finished = True
            if trailers:
                self._session.send_trailers(self.id, trailers)
            else:
                self._session.end_stream(self.id)

    def queue_unsent(self) -> None:
        """Join the server's send queue, if there is anything to send."""
        if self._unsent_data or self._unsent_trailers is not None:
            self._server.send_queue[self] = None

    def feed(self, data: bytes, at_eof: bool) -> None:
        """Buffer a part of the request's body."""
        self.at_eof = at_eof
        self.request.append(data)
        _wake(self._data_waiter)

    def mark_closed(self) -> None:
        """Record that the session has closed the stream, and cancel an unfinished call."""
        self._is_closed = True
        if not self.is_finished:
            self.cancel()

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
        self.request.close()
        self.memory.close()
        self._server.send_queue.pop(self, None)
        if self._is_open():
            # After a complete response, this only asks the client to stop sending (RFC 9113 §8.1).
            code = ngh2.ErrorCode.NO_ERROR if self.is_finished else ngh2.ErrorCode.INTERNAL_ERROR
            self._session.reset_stream(self.id, code)
            self._server.flush()


def _wake(waiter: asyncio.Future[None] | None) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)
