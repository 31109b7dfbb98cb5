"""A raw client of the etcd port's real transports, over a simulated socket."""

from typing import Any

from hpack import Decoder

from dkv_services.etcd.transport.connection import EtcdConnections
from tests.support.etcd import raw
from tests.support.etcd.paced_clients import FakeSocket
from tests.support.etcd.secured_port import certificate_for
from tests.support.waiting import async_wait_until


class WiredClient:
    """Opens a connection, with a client certificate unless `common_name` is empty.

    Attributes:
        statuses: The gRPC status code of each stream that has ended, or "reset".
        goaways: The last stream ID of each GOAWAY frame that has arrived.
    """

    def __init__(
        self, connections: EtcdConnections, common_name: str = "", preface: bytes = raw.PREFACE
    ) -> None:
        self.connection = connections.open()
        self.connection.certificate = certificate_for(common_name) if common_name else None
        self.socket = FakeSocket(self.connection)
        self.send = self.socket.client_send
        self.statuses: dict[int, int | str] = {}
        self.goaways: list[int] = []
        self._decoder = Decoder()
        self._stream = -1
        self.send(preface)

    def begin(self, headers: bytes, body: bytes = b"", flags: int = 0) -> int:
        """Send the beginning of a request, and return its stream ID."""
        self._stream += 2
        self.send(raw.call(self._stream, headers, body, flags))
        return self._stream

    def call(self, method: str, token: str | None = None, /, **request: Any) -> int:
        """Send a whole gRPC request, and return its stream ID."""
        headers = raw.header_block(method, **({"token": token} if token else {}))
        return self.begin(headers, raw.encode_request(method, request), raw.END_STREAM)

    async def status(self, stream: int) -> int | str:
        """Wait until a stream has ended, and return how."""
        await async_wait_until(lambda: stream in self.read().statuses, "the call ends")
        return self.statuses[stream]

    def read(self) -> "WiredClient":
        """Process the frames that have arrived."""
        output = self.socket.output
        while len(output) >= (size := 9 + int.from_bytes(output[:3])):
            frame = self.socket.client_read(size)
            kind, stream, payload = frame[3], int.from_bytes(frame[5:9]), frame[9:]
            if kind == raw.HEADERS:
                headers = dict(self._decoder.decode(payload, raw=True))
                if b"grpc-status" in headers:
                    self.statuses[stream] = int(headers[b"grpc-status"])
            elif kind == raw.RESET:
                self.statuses.setdefault(stream, "reset")
            elif kind == raw.GOAWAY:
                self.goaways.append(int.from_bytes(payload[:4]))
        return self
