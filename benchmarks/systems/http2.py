"""The parts of gRPC over HTTP/2 that a put and a get of etcd need.

A failed call is answered without a message. So an answer counts as a success if it has a message
that is long enough for the request.
"""

import socket
import struct

from benchmarks.harness.workloads import VALUE, VALUE_BYTES, Work, key

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA = 0
_HEADERS = 1
_RESET = 3
_SETTINGS = 4
_PING = 6
_GOAWAY = 7
_WINDOW = 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4
_WIDEST = 2**31 - 1  # flow control windows: nothing here is to be held back
_INITIAL_WINDOW = 4  # the setting's number
_WINDOW_BEFORE = 65_535
_HEAD_BYTES = 9
_GRPC_PREFIX_BYTES = 5


class Ended(OSError):
    """The server has closed this connection."""


def path(work: Work) -> str:
    return PUT if work.operation == "put" else RANGE


def message(work: Work, number: int) -> bytes:
    """Return the body of a call: the gRPC prefix, and the request in protobuf."""
    fields = _field(1, key(number))
    if work.operation == "put":
        fields += _field(2, VALUE)
    elif work.level == "serializable":
        fields += b"\x38\x01"  # field 7, true
    return struct.pack(">BI", 0, len(fields)) + fields


def answer_bytes_min(work: Work) -> int:
    """Return the length of the shortest successful answer."""
    return _GRPC_PREFIX_BYTES + (VALUE_BYTES if work.operation == "get" else 1)


def _field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited field."""
    length = len(content)
    size = b""
    while length > 127:
        size += bytes([length & 127 | 128])
        length >>= 7
    return bytes([number << 3 | 2]) + size + bytes([length]) + content


def _frame(kind: int, flags: int, stream: int, content: bytes) -> bytes:
    head = struct.pack(">I", len(content))[1:] + bytes([kind, flags])
    return head + struct.pack(">I", stream) + content


def _headers(where: str) -> bytes:
    """Encode headers as literals that enter no table, so that the block is always the same."""

    def text(words: str) -> bytes:
        return bytes([len(words)]) + words.encode()

    post_over_http = b"\x83\x86"
    place = b"\x04" + text(where) + b"\x01" + text("127.0.0.1")
    content_type = b"\x0f\x10" + text("application/grpc")
    return post_over_http + place + content_type + b"\x00" + text("te") + text("trailers")


class Calls:
    """A `Talk` in which each request has a stream of its own."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._headers = _headers(path(work))
        self._least = answer_bytes_min(work)
        self._stream = 1
        self._rest = b""
        self._messages: dict[int, int] = {}  # stream → bytes of its answer so far

    def greet(self, sock: socket.socket) -> None:
        settings = _frame(_SETTINGS, 0, 0, struct.pack(">HI", _INITIAL_WINDOW, _WIDEST))
        window = _frame(_WINDOW, 0, 0, struct.pack(">I", _WIDEST - _WINDOW_BEFORE))
        sock.sendall(_PREFACE + settings + window)

    def request(self, number: int) -> tuple[int, bytes]:
        stream = self._stream
        self._stream += 2
        body = message(self._work, number)
        head = _frame(_HEADERS, _END_HEADERS, stream, self._headers)
        return stream, head + _frame(_DATA, _END_STREAM, stream, body)

    def answers(self, received: bytes) -> tuple[list[tuple[int, bool]], bytes]:
        packed = self._rest + received
        at = 0
        done: list[tuple[int, bool]] = []
        back = b""
        while len(packed) - at >= _HEAD_BYTES:
            length = int.from_bytes(packed[at : at + 3], "big")
            kind = packed[at + 3]
            flags = packed[at + 4]
            stream = int.from_bytes(packed[at + 5 : at + 9], "big")
            end = at + _HEAD_BYTES + length
            if end > len(packed):
                break
            if kind == _DATA:
                self._messages[stream] = self._messages.get(stream, 0) + length
            elif kind == _HEADERS and flags & _END_STREAM:
                done.append((stream, self._messages.pop(stream, 0) >= self._least))
            elif kind == _RESET and any(packed[at + _HEAD_BYTES : end]):
                # Not with code 0, which may follow a whole answer (RFC 9113, section 8.1).
                self._messages.pop(stream, None)
                done.append((stream, False))
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                content = packed[at + _HEAD_BYTES : end] if kind == _PING else b""
                back += _frame(kind, _ACK, 0, content)
            elif kind == _GOAWAY:
                raise Ended("the server said GOAWAY")
            at = end
        self._rest = packed[at:]
        return done, back
