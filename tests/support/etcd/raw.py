"""Builds and reads raw HTTP/2 frames, for tests with hostile clients."""

import socket
from collections.abc import Iterator
from random import Random
from typing import NamedTuple

from hpack import Decoder, Encoder, NeverIndexedHeaderTuple

from dkv_services.etcd.proto.methods import METHODS
from tests.support.etcd.messages import MessageDict, encode
from tests.support.waiting import WAIT_TIMEOUT_S

DATA, HEADERS, PRIORITY, RESET, SETTINGS, PUSH, PING, GOAWAY, WINDOW, CONTINUATION = range(10)
PRIORITY_UPDATE = 16
END_STREAM = 1
ACK = 1
END_HEADERS = 4
FRAME_BYTES = 16_384


class Frame(NamedTuple):
    """A received HTTP/2 frame."""

    kind: int
    flags: int
    stream: int
    payload: bytes


def frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS) + frame(SETTINGS, ACK)

# Frames for flow control. With a window of zero, the server can send neither data nor trailers.
_INITIAL_WINDOW_SIZE = b"\0\4"  # the identifier of this setting
_LARGE_WINDOW = (2**30).to_bytes(4)
ZERO_STREAM_WINDOW = frame(SETTINGS, payload=_INITIAL_WINDOW_SIZE + bytes(4))
OPEN_CONNECTION_WINDOW = frame(WINDOW, payload=_LARGE_WINDOW)
OPEN_WINDOWS = (
    frame(SETTINGS, payload=_INITIAL_WINDOW_SIZE + _LARGE_WINDOW) + OPEN_CONNECTION_WINDOW
)


def header_block(method: str, **extra_headers: str) -> bytes:
    """Encode a call's headers without HPACK indexing, so they are valid on any connection."""
    headers = {":method": "POST", ":scheme": "http", ":path": METHODS[method].grpc_path}
    headers |= {":authority": "h", "content-type": "application/grpc", "te": "trailers"}
    headers |= extra_headers
    return Encoder().encode(
        [NeverIndexedHeaderTuple(*header) for header in headers.items()], huffman=False
    )


def encode_request(method: str, request: MessageDict) -> bytes:
    body = encode(METHODS[method].request, request)
    return len(body).to_bytes(5) + body


def call(stream: int, block: bytes, body: bytes, flags: int = END_STREAM) -> bytes:
    """Return the HEADERS and DATA frames of a call. `flags` apply to the last frame."""
    pieces = [body[i : i + FRAME_BYTES] for i in range(0, len(body), FRAME_BYTES)] or [b""]
    frames = [frame(DATA, 0, stream, piece) for piece in pieces[:-1]]
    last = frame(DATA, flags, stream, pieces[-1])
    return b"".join([frame(HEADERS, END_HEADERS, stream, block), *frames, last])


def reset(stream: int) -> bytes:
    return frame(RESET, 0, stream, bytes(4))


def mutate(valid: bytes, random: Random) -> bytes:
    data = bytearray(valid)
    for _ in range(random.choice((1, 1, 1, 2, 5))):
        offset = random.randrange(len(data))
        length = random.randint(1, 9)
        match random.randrange(6):
            case 0 | 1:
                data[offset] ^= 1 << random.randrange(8)
            case 2:
                data[offset : offset + 1] = b"\xff" * length + b"\1"
            case 3:
                data[offset:offset] = random.randbytes(length)
            case 4:
                data[offset:offset] = data[offset : offset + length] * random.choice((1, 2, 50))
            case _:
                data[offset : offset + length] = b"\0"
    return bytes(data)


def connect(address: str, initial_data: bytes = b"") -> socket.socket:
    host, port = address.rsplit(":", 1)
    connection = socket.create_connection((host, int(port)), WAIT_TIMEOUT_S)
    connection.sendall(initial_data)
    return connection


def read_frames(connection: socket.socket) -> Iterator[Frame]:
    """Yield the received frames until the connection closes."""
    with connection.makefile("rb") as file:
        try:
            while len(head := file.read(9)) == 9:
                size = int.from_bytes(head[:3])
                yield Frame(
                    kind=head[3],
                    flags=head[4],
                    stream=int.from_bytes(head[5:]),
                    payload=file.read(size),
                )
        except ConnectionError:
            return


def read_trailers(connection: socket.socket) -> Iterator[dict[str, str]]:
    """Yield the trailers of each call until the connection closes."""
    decoder = Decoder()
    for kind, flags, _, payload in read_frames(connection):
        if kind == HEADERS:
            headers = {
                name.decode(): value.decode() for name, value in decoder.decode(payload, raw=True)
            }
            if flags & END_STREAM:
                yield headers


def is_closed(connection: socket.socket) -> bool:
    """Return whether the server has closed the connection, discarding any unread data."""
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
