"""What hostile clients need: sockets that send any frame of HTTP/2, and a process's memory."""

import socket
from collections.abc import Iterator
from pathlib import Path

from hpack import Decoder, Encoder, NeverIndexedHeaderTuple

from dkv.etcd.call import Message
from dkv.etcd.proto.methods import METHODS
from dkv.etcd.transport.protobuf_codec import encode
from tests.support.waiting import WAIT_TIMEOUT_S

DATA, HEADERS, PRIORITY, RESET, SETTINGS, PUSH, PING, GOAWAY, WINDOW, CONTINUATION = range(10)
END_STREAM = 1
ACK = 1
END_HEADERS = 4
FRAME_BYTES = 16_384


def frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS) + 2 * frame(SETTINGS, ACK)


def header_block(method: str, **more: str) -> bytes:
    """Return headers that do not depend on those that a connection has had before."""
    headers = {":method": "POST", ":scheme": "http", ":path": METHODS[method].grpc_path}
    headers |= {"content-type": "application/grpc", "te": "trailers", **more}
    return Encoder().encode([NeverIndexedHeaderTuple(*x) for x in headers.items()], huffman=False)


def prefixed(method: str, request: Message) -> bytes:
    body = encode(METHODS[method].request, request)
    return len(body).to_bytes(5) + body


def call(stream: int, block: bytes, body: bytes, flags: int = END_STREAM) -> bytes:
    """Return the frames of a call. `flags` are those of the last one."""
    pieces = [body[i : i + FRAME_BYTES] for i in range(0, len(body), FRAME_BYTES)] or [b""]
    frames = [frame(DATA, 0, stream, piece) for piece in pieces[:-1]]
    last = frame(DATA, flags, stream, pieces[-1])
    return b"".join([frame(HEADERS, END_HEADERS, stream, block), *frames, last])


def connect(address: str, first: bytes = b"") -> socket.socket:
    host, port = address.rsplit(":", 1)
    connection = socket.create_connection((host, int(port)), WAIT_TIMEOUT_S)
    connection.sendall(first)
    return connection


def frames_of(connection: socket.socket) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield kind, flags, stream and payload of each frame, until the connection ends."""
    with connection.makefile("rb") as file:
        try:
            while len(head := file.read(9)) == 9:
                size = int.from_bytes(head[:3])
                yield head[3], head[4], int.from_bytes(head[5:]), file.read(size)
        except ConnectionError:
            return


def endings_of(connection: socket.socket) -> Iterator[dict[str, str]]:
    """Yield the last headers of each call, until the connection ends."""
    decoder = Decoder()
    for kind, flags, _, payload in frames_of(connection):
        if kind == HEADERS:
            headers = dict(decoder.decode(payload))
            if flags & END_STREAM:
                yield headers


def is_closed(connection: socket.socket) -> bool:
    """Whether the other side has closed it by now. What it has sent is thrown away."""
    connection.setblocking(False)
    try:
        while connection.recv(65_536):
            pass
    except BlockingIOError:
        return False
    except ConnectionError:
        pass
    finally:
        connection.settimeout(WAIT_TIMEOUT_S)
    return True


class Memory:
    """How much the memory of a process has grown since now, at its peak."""

    def __init__(self, process: int) -> None:
        self._directory = Path(f"/proc/{process}")
        (self._directory / "clear_refs").write_text("5")
        self._normal = self._kib("VmRSS")

    @property
    def growth_mib(self) -> int:
        return (self._kib("VmHWM") - self._normal) // 1_024

    def _kib(self, field: str) -> int:
        lines = (self._directory / "status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(field))
