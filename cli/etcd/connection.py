"""The connections of the etcd port, and the bounds on their number and on their memory.

A `Connection` stands between its socket and the library that speaks its protocol. So the bounds
are the same for gRPC and JSON, and do not depend on what a library buffers.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from operator import attrgetter
from typing import Any, cast

from dkv.cli.etcd.errors import RESOURCE_EXHAUSTED, EtcdError
from dkv.cli.etcd.log import warn_rarely
from dkv.limits import ETCD_HELD_BYTES_MAX, ETCD_REPLY_BYTES_MAX, KIB, MIB

PIECE_BYTES = 32 * KIB  # read or written at once, so that connections take turns
CALL_BYTES = 16 * KIB  # what a call counts beside its messages: its task, stream and headers
_UNPARSED_BYTES_MAX = 8 * PIECE_BYTES
_STALLED_BYTES = 3 * PIECE_BYTES  # in asyncio and OpenSSL, while a client does not read
_held = attrgetter("held")


def check_reply_size(size: int) -> None:
    """Raise `EtcdError` for a reply that would cost its client the connection."""
    if size > ETCD_REPLY_BYTES_MAX:
        text = f"a reply may have {ETCD_REPLY_BYTES_MAX // MIB} MiB; ask for fewer keys at once"
        raise EtcdError(RESOURCE_EXHAUSTED, f"etcdserver: dkv: {text}")


class Connections:
    """At most `places` connections, which together hold at most ETCD_HELD_BYTES_MAX.

    `speak(connection, is_http2)` returns the protocol for a connection."""

    def __init__(self, places: int, speak: Callable[["Connection", bool], asyncio.Protocol]):
        self.speak, self.held = speak, 0
        self.all: set[Connection] = set()
        # Those without a call, the longest idle first. A stranger has never had a `begin_call`.
        self.strangers: OrderedDict[Connection, None] = OrderedDict()
        self.idle: OrderedDict[Connection, None] = OrderedDict()
        self.read_buffer = memoryview(bytearray(PIECE_BYTES))
        self._places = places

    def open(self) -> "Connection | None":
        """Return a new connection, or None if all places are taken by connections with calls.

        Strangers make room first. But they keep an eighth of the places, or each new client would
        end the one before it in the middle of its handshake."""
        if len(self.all) >= self._places:
            warn_rarely(
                f"all {self._places:,} connections are taken, so idle ones are closed; "
                "let clients share connections, or allow more open files (ulimit -n)"
            )
            are_many = len(self.strangers) > self._places // 8
            leaving = self.strangers if are_many else self.idle or self.strangers
            if not leaving:
                return None
            next(iter(leaving)).abort()
        connection = Connection(self)
        self.all.add(connection)
        self.strangers[connection] = None
        return connection

    def shed(self) -> None:
        """Close connections until the others fit: the one that holds most, or the oldest stranger
        while strangers hold more than an eighth. So strangers cannot crowd out a large request."""
        while self.held > ETCD_HELD_BYTES_MAX:
            strangers = [connection for connection in self.strangers if connection.held]
            are_many = sum(map(_held, strangers)) > ETCD_HELD_BYTES_MAX // 8
            leaving = strangers[0] if are_many else max(self.all, key=_held)
            leaving.drop(f"requests and replies took more than {ETCD_HELD_BYTES_MAX // MIB} MiB")


class Connection(asyncio.BufferedProtocol, asyncio.Transport):
    """The protocol of a socket, and the transport of the library that its first bytes choose.

    `held` is the bytes that it keeps in memory. `handshake` is the task that sets it up."""

    def __init__(self, connections: Connections) -> None:
        self.held, self.host = 0, ""
        self.handshake: asyncio.Task[None] | None = None
        self.certificate: dict[str, Any] | None = None
        self._connections, self._loop = connections, asyncio.get_running_loop()
        self._socket: asyncio.Transport | None = None
        self._library: asyncio.Protocol | None = None
        self._first, self._unsent = b"", bytearray()
        self._calls = self._unparsed = 0
        self._is_closing = self._is_gone = self._is_stalled = False
        self._is_library_waiting = self._is_library_full = False

    # -- for those who serve its calls -----------------------------------------------------------
    def hold(self, count: int) -> None:
        """Count so many bytes more, or fewer if negative. This may close any connection."""
        if not self._is_gone:
            self.held += count
            self._connections.held += count
            if self._connections.held > ETCD_HELD_BYTES_MAX:
                self._connections.shed()

    def parsed(self, count: int = _UNPARSED_BYTES_MAX) -> None:
        """Note that the library has handed over so many of the received bytes; by default, all."""
        count = min(count, self._unparsed)
        self._unparsed -= count
        self.hold(-count)

    def begin_call(self) -> None:
        """Keep its place until `end_call`. Only a user's call does so, or any at an open port."""
        self._calls += 1
        self._connections.strangers.pop(self, None)
        self._connections.idle.pop(self, None)

    def end_call(self) -> None:
        self._calls -= 1
        if not self._calls and not self._is_gone:
            self._connections.idle[self] = None

    def drop(self, why: str) -> None:
        """Close it at once, and log why."""
        warn_rarely(f"closed a connection from {self.host or 'a client'}: {why}")
        self.abort()

    # -- as the socket's protocol ----------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast(asyncio.Transport, transport)
        self._socket.set_write_buffer_limits(PIECE_BYTES)
        self.host = self.get_extra_info("peername", ("",))[0]
        self.certificate = transport.get_extra_info("peercert") or None
        if self._is_gone:
            self._socket.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._connections.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        received = bytes(self._connections.read_buffer[:nbytes])
        self._unparsed += nbytes
        self.hold(nbytes)
        if self._unparsed > _UNPARSED_BYTES_MAX:
            self.drop("its headers are too long, or it sends requests far ahead of the replies")
        if self._is_closing:
            return
        if self._library is None:
            received = self._first + received
            if len(received) < 3:
                self._first = received
                return
            self._library = self._connections.speak(self, received.startswith(b"PRI"))
            self._library.connection_made(self)
        self._library.data_received(received)

    def pause_writing(self) -> None:
        self._is_stalled = True
        self.hold(_STALLED_BYTES)
        self._steer_reading()

    def resume_writing(self) -> None:
        self._is_stalled = False
        self.hold(-_STALLED_BYTES)
        self._steer_reading()
        self._loop.call_soon(self._flush)

    def connection_lost(self, exc: Exception | None) -> None:
        self._socket = None
        self.abort()

    def _steer_reading(self) -> None:
        """A client that does not read is not heard, so it cannot pile up answers, as to pings."""
        if self._socket is not None and not self._is_gone:
            if self._is_stalled or self._is_library_full:
                self._socket.pause_reading()
            else:
                self._socket.resume_reading()

    # -- as the library's transport --------------------------------------------------------------
    def write(self, data: bytes | bytearray | memoryview) -> None:
        """What is written in one round of the event loop leaves with one system call."""
        if self._is_closing or not data:
            return
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent += data
        if len(self._unsent) > 2 * PIECE_BYTES and not self._is_library_waiting:
            assert self._library is not None
            self._is_library_waiting = True
            self._library.pause_writing()
        self.hold(len(data))

    def _flush(self) -> None:
        if self._socket is None or self._is_gone:
            return
        while self._unsent and not self._is_stalled and not self._socket.is_closing():
            piece = self._unsent[:PIECE_BYTES]
            del self._unsent[:PIECE_BYTES]
            self.hold(-len(piece))
            self._socket.write(piece)
        if self._unsent:
            return
        if self._is_closing:
            if not self._socket.is_closing():
                self._socket.close()
        elif self._is_library_waiting:
            assert self._library is not None
            self._is_library_waiting = False
            self._library.resume_writing()

    def close(self) -> None:
        """Close it when all that was written has left."""
        self._is_closing = True
        self._loop.call_soon(self._flush)

    def abort(self) -> None:
        if self._is_gone:
            return
        self.hold(-self.held)
        self._is_closing = self._is_gone = True
        self._unsent.clear()
        self._connections.all.remove(self)
        self._connections.strangers.pop(self, None)
        self._connections.idle.pop(self, None)
        if self._socket is not None:
            self._socket.abort()
        elif self.handshake is not None:
            self.handshake.cancel()
        if self._library is not None:  # later, because the library may be the caller
            self._loop.call_soon(self._library.connection_lost, None)
            self._library = None

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self._is_library_full = True
        self._steer_reading()

    def resume_reading(self) -> None:
        if self._is_library_full:
            self._is_library_full = False
            self._steer_reading()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if self._socket is None or self._is_gone:
            return default
        return self._socket.get_extra_info(name) or default
