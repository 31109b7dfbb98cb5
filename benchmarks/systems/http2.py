"""A minimal gRPC client over HTTP/2 for etcd's unary KV calls.

Response headers are not decoded. A failed call has no response message, so a call counts as
successful if its response is long enough.
"""

import socket
import struct

from benchmarks.harness.workloads import VALUE, VALUE_BYTES, Workload, key

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
_PATHS = {"put": PUT, "get": RANGE, "update": "/etcdserverpb.KV/Txn"}
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA = 0
_HEADERS = 1
_RST_STREAM = 3
_SETTINGS = 4
_PING = 6
_GOAWAY = 7
_WINDOW_UPDATE = 8
_END_STREAM = 1
_ACK = 1
_END_HEADERS = 4
_MAX_WINDOW = 2**31 - 1  # The largest window, so that flow control never throttles the load.
_SETTINGS_INITIAL_WINDOW_SIZE = 4
_DEFAULT_WINDOW = 65_535
_FRAME_HEADER_BYTES = 9
GRPC_PREFIX_BYTES = 5


class GoAwayError(OSError):
    """The server has closed this connection."""


def method_path(workload: Workload) -> str:
    return _PATHS[workload.operation]


def encode_request(workload: Workload, number: int) -> bytes:
    """Return the body of a call: the gRPC prefix, and the request in protobuf."""
    fields = _encode_field(1, key(number))
    if workload.operation == "put":
        fields += _encode_field(2, VALUE)
    return add_prefix(fields)


def add_prefix(message: bytes) -> bytes:
    """Prepend gRPC's compression flag and length to an encoded message."""
    return struct.pack(">BI", 0, len(message)) + message


def min_response_bytes(workload: Workload) -> int:
    """Return the length of the shortest successful response."""
    return GRPC_PREFIX_BYTES + (VALUE_BYTES if workload.operation == "get" else 1)


def _encode_field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited field."""
    length = len(content)
    size = b""
    while length > 127:
        size += bytes([length & 127 | 128])
        length >>= 7
    return bytes([number << 3 | 2]) + size + bytes([length]) + content


def _encode_frame(kind: int, flags: int, stream: int, content: bytes) -> bytes:
    header = struct.pack(">I", len(content))[1:] + bytes([kind, flags])
    return header + struct.pack(">I", stream) + content


def _encode_headers(path: str) -> bytes:
    """Encode the headers without HPACK's dynamic table, so that the block can be reused."""

    def literal(text: str) -> bytes:
        return bytes([len(text)]) + text.encode()

    post_over_http = b"\x83\x86"
    path_and_authority = b"\x04" + literal(path) + b"\x01" + literal("127.0.0.1")
    content_type = b"\x0f\x10" + literal("application/grpc")
    return (
        post_over_http
        + path_and_authority
        + content_type
        + b"\x00"
        + literal("te")
        + literal("trailers")
    )


class GrpcProtocol:
    """A `closed_loop.ClientProtocol` that sends each request on a new HTTP/2 stream."""

    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        self._headers = _encode_headers(method_path(workload))
        self._min_response_bytes = min_response_bytes(workload)
        self._stream = 1
        self._buffer = b""
        self._response_bytes: dict[int, int] = {}  # The bytes received so far, by stream id.

    def handshake(self, sock: socket.socket) -> None:
        settings = _encode_frame(
            _SETTINGS, 0, 0, struct.pack(">HI", _SETTINGS_INITIAL_WINDOW_SIZE, _MAX_WINDOW)
        )
        window = _encode_frame(
            _WINDOW_UPDATE, 0, 0, struct.pack(">I", _MAX_WINDOW - _DEFAULT_WINDOW)
        )
        sock.sendall(_PREFACE + settings + window)

    def request(self, number: int) -> tuple[int, bytes]:
        stream = self._stream
        self._stream += 2
        body = self.encode_body(stream, number)
        header = _encode_frame(_HEADERS, _END_HEADERS, stream, self._headers)
        return stream, header + _encode_frame(_DATA, _END_STREAM, stream, body)

    def encode_body(self, stream: int, number: int) -> bytes:
        """Return the body of a new call for the key with this number."""
        return encode_request(self._workload, number)

    def add_data(self, stream: int, data: bytes) -> None:
        """Record a part of a response."""
        self._response_bytes[stream] = self._response_bytes.get(stream, 0) + len(data)

    def finish_call(self, stream: int) -> bool:
        """Forget a call whose response is complete, and return whether it succeeded."""
        return self._response_bytes.pop(stream, 0) >= self._min_response_bytes

    def parse_responses(self, received: bytes) -> tuple[list[tuple[int, bool]], bytes]:
        buffer = self._buffer + received
        offset = 0
        responses: list[tuple[int, bool]] = []
        acks = b""
        while len(buffer) - offset >= _FRAME_HEADER_BYTES:
            length = int.from_bytes(buffer[offset : offset + 3], "big")
            kind = buffer[offset + 3]
            flags = buffer[offset + 4]
            stream = int.from_bytes(buffer[offset + 5 : offset + 9], "big")
            end = offset + _FRAME_HEADER_BYTES + length
            if end > len(buffer):
                break
            if kind == _DATA:
                self.add_data(stream, buffer[end - length : end])
            elif kind == _HEADERS and flags & _END_STREAM:
                responses.append((stream, self.finish_call(stream)))
            elif kind == _RST_STREAM and any(buffer[offset + _FRAME_HEADER_BYTES : end]):
                # Error code 0 is ignored: it may follow a complete response (RFC 9113, section
                # 8.1).
                self._response_bytes.pop(stream, None)
                responses.append((stream, False))
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                content = buffer[offset + _FRAME_HEADER_BYTES : end] if kind == _PING else b""
                acks += _encode_frame(kind, _ACK, 0, content)
            elif kind == _GOAWAY:
                raise GoAwayError("the server sent GOAWAY")
            offset = end
        self._buffer = buffer[offset:]
        return responses, acks
