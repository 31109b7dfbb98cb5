"""Floods the etcd port with calls of one method, over gRPC and JSON at the same time.

Throughout, `reads` is whether the attacker reads its responses.
"""

import socket
import ssl
import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, islice, repeat
from typing import NamedTuple

from google.protobuf.descriptor import Descriptor

from dkv_services.etcd.limits import ETCD_MAX_REQUEST_PARTS
from dkv_services.etcd.proto.methods import Method
from dkv_services.etcd.proto.reflection import is_repeated
from dkv_services.etcd.transport.json_codec import dump, to_json
from tests.support.etcd import raw
from tests.support.etcd.costly_requests import costly_request
from tests.support.etcd.messages import MessageDict

_MESSAGES_PER_STREAM = 200
_UNREAD_CALLS = 1_024
# The port's metrics do not tell gRPC from JSON. gRPC floods therefore include calls of a method
# that JSON lacks. Their count shows that the port accepts the flood's frames.
GRPC_ARRIVAL = "Check started"
_CALLS_PER_MARKER = 16
_guess_numbers = count()


def marker_call(stream: int) -> bytes:
    """Return a call that is counted as `GRPC_ARRIVAL`."""
    return raw.call(stream, raw.header_block("Health.Check"), bytes(5))


def _inflating_request(descriptor: Descriptor) -> MessageDict:
    """Return the message that grows most when it is decoded; an empty one if it has no list."""
    for field in descriptor.fields:
        if is_repeated(field) and field.message_type:
            # The limit counts the elements of all repeated fields in a request.
            return {field.name: [{}] * (ETCD_MAX_REQUEST_PARTS // 2 - 1)}
    return {}


def _bodies(
    method: Method, request: MessageDict, encode: Callable[[MessageDict], bytes]
) -> Iterator[bytes]:
    """Return a body for each call. Every login has its own guess, because equal ones are cheap."""
    if method.name == "Auth.Authenticate":
        return (encode(request | {"password": f"guess {number}"}) for number in _guess_numbers)
    return repeat(encode(request) * (_MESSAGES_PER_STREAM if method.streams_requests else 1))


def _grpc_calls(
    method: Method, request: MessageDict, token: str, reads: bool, user_agent: str
) -> Iterator[bytes]:
    headers = raw.header_block(method.name, token=token, **{"user-agent": user_agent})
    bodies = _bodies(method, request, partial(raw.encode_request, method.name))
    flags = 0 if method.streams_requests else raw.END_STREAM
    yield raw.PREFACE + (raw.OPEN_WINDOWS if reads else raw.ZERO_STREAM_WINDOW)
    # With endless unread calls, the port would end the attack by closing the connection.
    streams = count(1, 2) if reads else range(1, 2 * _UNREAD_CALLS, 2)
    for number, stream in enumerate(streams):
        is_marker = number % _CALLS_PER_MARKER == 1
        yield marker_call(stream) if is_marker else raw.call(stream, headers, next(bodies), flags)


def _json_calls(method: Method, request: MessageDict, token: str) -> Iterator[bytes]:
    bodies = _bodies(method, request, lambda fields: dump(to_json(method.request(**fields))))
    # The HTTP counterpart of the gRPC health service is a monitoring endpoint.
    target = f"POST {method.json_paths[0]}" if method.path else "GET /metrics"
    head = f"{target} HTTP/1.1\r\nHost: h\r\nAuthorization: {token}\r\n"
    return (f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body for body in bodies)


def create_senders(method: Method, token: str, reads: bool, user_agent: str) -> list[Sender]:
    """Return four senders: a costly and an inflating request, each over gRPC and JSON."""
    senders = []
    for request in (
        costly_request(method.request.DESCRIPTOR),
        _inflating_request(method.request.DESCRIPTOR),
    ):
        senders.append(
            Sender(partial(_grpc_calls, method, request, token, reads, user_agent), reads)
        )
        senders.append(Sender(partial(_json_calls, method, request, token), reads))
    return senders


class Sender(NamedTuple):
    """The behaviour of one flooding connection.

    Attributes:
        generate_data: Returns the byte strings to send on a new connection.
        reads: Whether the connection reads its responses.
    """

    generate_data: Callable[[], Iterator[bytes]]
    reads: bool


class _Connection:
    """A non-blocking TLS connection that sends a `Sender`'s data."""

    def __init__(self, address: str, tls: ssl.SSLContext, sender: Sender) -> None:
        self.sender = sender
        tcp_socket = raw.connect(address)
        tcp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
        # Reset on close, or the port would go on reading the flood after its end.
        tcp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        tcp_socket.setblocking(False)
        host = address.rpartition(":")[0]
        self.socket = tls.wrap_socket(
            tcp_socket, server_hostname=host, do_handshake_on_connect=False
        )
        self._data = sender.generate_data()
        self._unsent = b""

    def pump(self) -> None:
        """Send and read as much as possible. Raises `OSError` if the connection was closed."""
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            self._unsent = self._unsent or b"".join(islice(self._data, 64))
            if self._unsent:
                self._unsent = self._unsent[self.socket.send(self._unsent) :]
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            for _ in range(100 if self.sender.reads else 0):
                if not self.socket.recv(65_536):
                    raise ConnectionResetError


@contextmanager
def flood(address: str, senders: list[tuple[ssl.SSLContext, Sender]]) -> Iterator[None]:
    """Saturate one connection per sender during the block, reconnecting when it is closed."""
    stop = threading.Event()

    def run() -> None:
        connections = [_Connection(address, tls, sender) for tls, sender in senders]
        try:
            while not stop.wait(0.005):
                for number, connection in enumerate(connections):
                    try:
                        connection.pump()
                    except OSError:
                        connection.socket.close()
                        connections[number] = _Connection(address, *senders[number])
        finally:
            for connection in connections:
                connection.socket.close()

    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(run)
        try:
            yield
        finally:
            stop.set()
            future.result()
