"""Runs the etcd port in virtual time, with clients that send and read at a chosen pace.

The transports, the dispatcher and the handlers are real. The sockets and the node are simulated.
"""

import asyncio
import json
import selectors
from base64 import b64encode
from dataclasses import dataclass, field
from typing import Any, Literal
from unittest.mock import Mock

from h2 import events
from h2.connection import H2Connection
from h2.settings import SettingCodes

from dkv._ids import Address
from dkv._limits import KIB, RequestLimits
from dkv._protocol import ops
from dkv.client import ClusterInfo
from dkv.client._results import Response
from dkv_services.etcd.dispatcher import Dispatcher
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.scheduler import FairLoop
from dkv_services.etcd.settings import PortSettings
from dkv_services.etcd.transport.connection import IO_CHUNK_BYTES, EtcdConnection
from dkv_services.etcd.transport.port import PortServer
from tests.support.etcd import raw

TICK_S = 0.1
PAGE_BYTES = 256 * KIB
_WINDOW_BYTES = 2**30


class VirtualTimeLoop(FairLoop):
    """The port's event loop, with a clock that jumps to the next timer."""

    def __init__(self) -> None:
        self._now_s = 0.0
        selector = selectors.SelectSelector()
        selector.select = self._skip
        super().__init__(selector)

    def time(self) -> float:
        return self._now_s

    def _skip(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "all tasks wait for each other"
        self._now_s += timeout
        return []


class FakeNode:
    """Stands in for the port's client. The range that starts at the key b"N" has N pages."""

    def __init__(self) -> None:
        self.written_keys: set[bytes] = set()

    async def members(self) -> ClusterInfo:
        return ClusterInfo(node="n1", leader="n1", limits=RequestLimits().to_dict())

    async def execute(self, op: ops.Operation, timeout: float = 0) -> Response:
        await asyncio.sleep(0.002)
        match op:
            case ops.Put():
                self.written_keys.add(op.key)
                return Response(1, 1)
            case ops.List():
                remaining = int(op.token or op.start)
                item = [b"k", bytes(PAGE_BYTES), 1, 1, 1]
                token = b"%d" % (remaining - 1) if remaining > 1 else b""
                return Response([[item], 1, token, remaining, 1], 1)
        return Response(None, 1)


@dataclass
class PacedCall:
    """A call, and what has become of it.

    Attributes:
        size: The bytes that it writes or reads. A read of 0 bytes gets one missing key.
        bytes_per_s: How fast the client sends and reads.
        stalls_after_bytes: The client stops at this point, until the attribute is raised.
        outcome: The gRPC status code, "reset" if the connection was closed, or None.
        duration_s: The time until the outcome was known.
    """

    method: Literal["KV.Put", "KV.Range", "KV.RangeStream"]
    size: int
    bytes_per_s: float = 1e9
    stalls_after_bytes: float = float("inf")
    key: bytes = b"k"
    outcome: int | str | None = None
    duration_s: float = 0
    moved_bytes: int = 0
    unsent: bytearray = field(default_factory=bytearray, repr=False)

    def request(self) -> dict[str, bytes]:
        if self.method == "KV.Put":
            return {"key": self.key, "value": bytes(self.size)}
        if not self.size:
            return {"key": self.key}
        return {"key": b"%d" % (self.size // PAGE_BYTES), "range_end": b"z"}

    def take_allowance(self, wanted_bytes: int) -> int:
        """Return how many of these bytes the client moves in this tick."""
        allowed = min(self.bytes_per_s * TICK_S, self.stalls_after_bytes - self.moved_bytes)
        size = int(min(wanted_bytes, allowed))
        self.moved_bytes += size
        return size


class FakeSocket:
    """A transport without kernel buffers. Like asyncio's, it pauses a protocol that fills it."""

    def __init__(self, connection: EtcdConnection) -> None:
        self.output = bytearray()
        self.is_closed = False
        self._connection = connection
        self._input = bytearray()
        self._is_reading = True
        self._is_full = False
        self.set_write_buffer_limits = self.get_extra_info = Mock(return_value=None)
        connection.connection_made(self)

    def client_send(self, data: bytes | bytearray) -> None:
        self._input += data
        while self._input and self._is_reading and not self.is_closed:
            buffer = self._connection.get_buffer(-1)
            size = min(len(buffer), len(self._input))
            buffer[:size] = self._input[:size]
            del self._input[:size]
            self._connection.buffer_updated(size)

    def client_read(self, size: int) -> bytes:
        data = bytes(self.output[:size])
        del self.output[:size]
        if self._is_full and len(self.output) <= IO_CHUNK_BYTES // 4 and not self.is_closed:
            self._is_full = False
            self._connection.resume_writing()
        return data

    def write(self, data: bytes) -> None:
        self.output += data
        if len(self.output) > IO_CHUNK_BYTES and not self._is_full:
            self._is_full = True
            self._connection.pause_writing()

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        asyncio.get_running_loop().call_soon(self.client_send, b"")

    def is_closing(self) -> bool:
        return self.is_closed

    def abort(self) -> None:
        self.is_closed = True

    close = abort


class PacedPort:
    """An open port whose memory pool follows the event loop's clock."""

    def __init__(self, memory_bytes: int) -> None:
        self.kv = FakeNode()
        settings = PortSettings("n1", "", Address("", 0), is_open=True, memory_bytes=memory_bytes)
        self.node = NodeView(self.kv, settings)
        dispatcher = Dispatcher(self.node)
        self.memory = dispatcher.budgets.memory
        self._clock = asyncio.get_running_loop().time
        self.memory.clock = dispatcher.budgets.unauthenticated.memory.clock = self._clock
        self._connections = PortServer([], None, dispatcher).connections

    async def run_grpc(self, *calls: PacedCall, link_bytes_per_s: float | None = None) -> None:
        """Make concurrent calls on one connection, each at its own pace or at that of a link."""
        await self.node.initialize()
        connection = self._connections.open()
        client = _GrpcClient(FakeSocket(connection), calls, link_bytes_per_s)
        start_s = self._clock()
        while pending := [call for call in calls if call.outcome is None]:
            await client.tick()
            for call in pending:
                call.duration_s = self._clock() - start_s
        connection.abort()

    async def run_json(self, call: PacedCall) -> None:
        """Make a call over HTTP/1.1, whose pace is that of its whole connection."""
        await self.node.initialize()
        connection = self._connections.open()
        socket = FakeSocket(connection)
        fields = {name: b64encode(value).decode() for name, value in call.request().items()}
        call.unsent += json.dumps(fields).encode()
        path = METHODS[call.method].json_paths[0]
        head = f"POST {path} HTTP/1.1\r\nHost: h\r\nContent-Length: {len(call.unsent)}\r\n\r\n"
        socket.client_send(head.encode())
        start_s = self._clock()
        response = bytearray()
        while call.outcome is None:
            size = call.take_allowance(len(call.unsent))
            socket.client_send(call.unsent[:size])
            del call.unsent[:size]
            response += socket.client_read(call.take_allowance(len(socket.output)))
            await _pause(call)
            call.outcome = _json_outcome(response, socket)
            call.duration_s = self._clock() - start_s
        connection.abort()


async def _pause(*calls: PacedCall) -> None:
    """Wait for the next tick. A fast client reacts sooner, as its socket buffers are small."""
    is_fast = any(
        call.outcome is None and call.bytes_per_s >= 1e9 and call.stalls_after_bytes > 1e9
        for call in calls
    )
    await asyncio.sleep(TICK_S / 20 if is_fast else TICK_S)


def _json_outcome(response: bytearray, socket: FakeSocket) -> int | str | None:
    if response.endswith(b"\r\n0\r\n\r\n") and b'"error"' not in response:
        return 0  # The end of a stream.
    if response.endswith(b"}"):
        head, _, body = bytes(response).partition(b"\r\n\r\n")
        if b"Content-Length: %d\r\n" % len(body) in head:
            return 0 if b" 200 " in head else int(json.loads(body)["code"])
    return "reset" if socket.is_closed and not socket.output else None


class _GrpcClient:
    """Paces each call by HTTP/2's flow control, as gRPC's libraries and proxies do."""

    def __init__(
        self, socket: FakeSocket, calls: tuple[PacedCall, ...], link_bytes_per_s: float | None
    ) -> None:
        self._socket = socket
        self._link_bytes_per_s = link_bytes_per_s or _WINDOW_BYTES / TICK_S
        self._calls = dict(zip(range(1, 2 * len(calls), 2), calls, strict=True))
        self._unread_bytes = dict.fromkeys(self._calls, 0)
        self._next_tick_s = 0.0
        self._h2 = H2Connection()
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(_WINDOW_BYTES)
        if link_bytes_per_s:
            self._h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: _WINDOW_BYTES})
        for stream, call in self._calls.items():
            path = METHODS[call.method].grpc_path
            headers = {":method": "POST", ":path": path, ":scheme": "http", ":authority": "h"}
            self._h2.send_headers(stream, [*headers.items(), ("content-type", "application/grpc")])
            call.unsent += raw.encode_request(call.method, call.request())

    async def tick(self) -> None:
        now_s = asyncio.get_running_loop().time()
        is_full_tick = now_s >= self._next_tick_s
        if is_full_tick:
            self._next_tick_s = now_s + 0.99 * TICK_S
        for stream, call in self._calls.items():
            if call.outcome is None and (is_full_tick or call.bytes_per_s >= 1e9):
                self._advance(stream, call)
        self._socket.client_send(self._h2.data_to_send())
        await _pause(*self._calls.values())
        size = int(self._link_bytes_per_s * (asyncio.get_running_loop().time() - now_s))
        for event in self._h2.receive_data(self._socket.client_read(size)):
            if isinstance(event, events.DataReceived):
                self._unread_bytes[event.stream_id] += len(event.data)
            elif isinstance(event, events.ResponseReceived | events.TrailersReceived) and (
                status := dict(event.headers).get(b"grpc-status")
            ):
                self._calls[event.stream_id].outcome = int(status)
        for call in self._calls.values():
            if call.outcome is None and self._socket.is_closed:
                call.outcome = "reset"

    def _advance(self, stream: int, call: PacedCall) -> None:
        window = self._h2.local_flow_control_window(stream)
        size = call.take_allowance(min(len(call.unsent), window))
        while size:
            frame = bytes(call.unsent[: min(size, raw.FRAME_BYTES)])
            del call.unsent[: len(frame)]
            size -= len(frame)
            self._h2.send_data(stream, frame, end_stream=not call.unsent)
        if size := call.take_allowance(self._unread_bytes[stream]):
            self._unread_bytes[stream] -= size
            self._h2.increment_flow_control_window(size, stream)
