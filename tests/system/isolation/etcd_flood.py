"""Floods the etcd port with calls of one method, over gRPC and JSON at the same time.

A node's etcd port is the child process that serves etcd's API.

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

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from dkv.etcd.proto import etcd_pb2 as pb
from dkv.etcd.proto.methods import Method
from dkv.etcd.proto.reflection import is_repeated
from dkv.etcd.transport.json_codec import dump, to_json
from dkv.limits import ETCD_MAX_REQUEST_PARTS, ETCD_MAX_STREAMS, MAX_TXN_LIST_LENGTH
from dkv.protocol.ranges import end_of_prefix
from tests.support.etcd import raw
from tests.support.etcd.messages import MessageDict
from tests.system.isolation.harness import ATTACKER_PREFIX

ADMIN = "root"
ATTACKER_LEASE = 666
LARGE_PREFIX = ATTACKER_PREFIX + b"large/"
# A larger flood counts as started once this many connections are up, because its own traffic delays
# its remaining TLS handshakes.
_ENOUGH_CONNECTIONS = 300
_MESSAGES_PER_STREAM = 200

# Field values, by name and type, that the attacker is allowed to use and that cause the most work.
_COSTLY_VALUES = {
    ("key", FieldDescriptor.TYPE_BYTES): LARGE_PREFIX,
    ("range_end", FieldDescriptor.TYPE_BYTES): end_of_prefix(LARGE_PREFIX),
    ("value", FieldDescriptor.TYPE_BYTES): bytes(1_000),
    ("name", FieldDescriptor.TYPE_BYTES): LARGE_PREFIX.rstrip(b"/"),
    ("name", FieldDescriptor.TYPE_STRING): ADMIN,
    ("password", FieldDescriptor.TYPE_STRING): "wrong",
    ("ID", FieldDescriptor.TYPE_INT64): ATTACKER_LEASE,
    ("lease", FieldDescriptor.TYPE_INT64): ATTACKER_LEASE,
    ("start_revision", FieldDescriptor.TYPE_INT64): 1,
    ("prev_kv", FieldDescriptor.TYPE_BOOL): True,
    ("fragment", FieldDescriptor.TYPE_BOOL): True,
    ("keys", FieldDescriptor.TYPE_BOOL): True,
}


def costly_request(descriptor: Descriptor) -> MessageDict:
    """Fill in a message from its schema, so that a new method needs no code here."""
    request: MessageDict = {}
    for field in descriptor.fields:
        if field.message_type is pb.Compare.DESCRIPTOR:
            continue
        if field.message_type:
            inner = costly_request(field.message_type)
            request[field.name] = [inner] * MAX_TXN_LIST_LENGTH if is_repeated(field) else inner
        elif (field.name, field.type) in _COSTLY_VALUES:
            request[field.name] = _COSTLY_VALUES[field.name, field.type]
        if field.containing_oneof:
            break
    return request


def _inflating_request(descriptor: Descriptor) -> MessageDict:
    """Return the message that grows most when it is decoded; an empty one if it has no list."""
    for field in descriptor.fields:
        if is_repeated(field) and field.message_type:
            # The limit counts the elements of all repeated fields in a request.
            return {field.name: [{}] * (ETCD_MAX_REQUEST_PARTS // 2 - 1)}
    return {}


def _grpc_calls(method: Method, request: MessageDict, token: str, reads: bool) -> Iterator[bytes]:
    headers = raw.header_block(method.name, token=token)
    body = raw.encode_request(method.name, request)
    flags = raw.END_STREAM
    if method.streams_requests:
        body *= _MESSAGES_PER_STREAM
        flags = 0
    yield raw.PREFACE + (raw.OPEN_WINDOWS if reads else raw.ZERO_STREAM_WINDOW)
    # Stay within the stream limit, or the port would end the attack by closing the connection.
    streams = count(1, 2) if reads else range(1, 2 * ETCD_MAX_STREAMS, 2)
    for stream in streams:
        yield raw.call(stream, headers, body, flags)


def _json_calls(method: Method, request: MessageDict, token: str) -> Iterator[bytes]:
    body = dump(to_json(method.request(**request)))
    body *= _MESSAGES_PER_STREAM if method.streams_requests else 1
    # The HTTP counterpart of the gRPC health service is a monitoring endpoint.
    target = f"POST {method.json_paths[0]}" if method.path else "GET /metrics"
    head = f"{target} HTTP/1.1\r\nHost: h\r\nAuthorization: {token}\r\n"
    return repeat(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)


def create_senders(method: Method, token: str, reads: bool) -> list["Sender"]:
    """Return four senders: a costly and an inflating request, each over gRPC and JSON."""
    senders = []
    for request in (
        costly_request(method.request.DESCRIPTOR),
        _inflating_request(method.request.DESCRIPTOR),
    ):
        senders.append(Sender(partial(_grpc_calls, method, request, token, reads), reads))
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
        self.is_established = False
        tcp_socket = raw.connect(address)
        tcp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
        # Reset on close, or the port would go on reading this flood during the next test.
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
        self.is_established = self.socket.version() is not None
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            for _ in range(100 if self.sender.reads else 0):
                if not self.socket.recv(65_536):
                    raise ConnectionResetError


@contextmanager
def flood(
    address: str, senders: list[tuple[ssl.SSLContext, Sender]], while_starting: Callable[[], None]
) -> Iterator[None]:
    """Saturate one connection per sender during the block, reconnecting when it is closed.

    Connecting can take longer than a lease lasts, so `while_starting` is called once a second.
    """
    is_running = threading.Event()
    stop = threading.Event()

    def run() -> None:
        connections = [_Connection(address, tls, sender) for tls, sender in senders]
        starting = set(range(len(connections)))
        try:
            while not stop.wait(0.005):
                for number, connection in enumerate(connections):
                    try:
                        connection.pump()
                    except OSError:
                        connection.socket.close()
                        connections[number] = _Connection(address, *senders[number])
                    if connection.is_established:
                        starting.discard(number)
                if len(connections) - len(starting) >= min(len(connections), _ENOUGH_CONNECTIONS):
                    is_running.set()
        finally:
            for connection in connections:
                connection.socket.close()

    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(run)
        try:
            while not is_running.wait(1):
                assert not future.done(), "the flood has failed"
                while_starting()
            yield
        finally:
            stop.set()
            future.result()
