"""The connections of the etcd port: how many each user has, and when their input is parsed.

A `Connection` stands between its socket and the library that speaks its protocol. It decrypts and
parses input only in its user's turn, and charges its buffers to that user. So the limits are the
same for gRPC and JSON, and do not depend on what a library does.

A connection is unauthenticated until one of its calls has shown a user.
"""

import asyncio
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from contextvars import Context
from ssl import SSLContext, SSLError
from time import monotonic, perf_counter
from typing import Any, cast

from dkv.etcd.budgets import Account, Budget, Budgets
from dkv.etcd.errors import RESOURCE_EXHAUSTED, EtcdError
from dkv.etcd.log import warn_rarely
from dkv.etcd.scheduler import OWNER, SLICE_S, RunQueue
from dkv.etcd.transport.tls import TlsSession
from dkv.limits import ETCD_LOGIN_CONNECTIONS, ETCD_MAX_CONNECTIONS, KIB

PIECE_BYTES = 32 * KIB  # read from a socket at once
CALL_BYTES = 20 * KIB  # what a call counts beside its messages: its task, stream and headers
# Parsing cannot be interrupted, and every nine bytes can be a frame that starts a call.
_PARSE_BYTES = 4 * KIB
_UNAUTHENTICATED_PARSE_BYTES = 512
_UNAUTHENTICATED_READ_BYTES = 4 * KIB
_RECORD_BYTES = 16 * KIB  # the largest of TLS; OpenSSL's buffers never shrink
_TLS_BYTES = 32 * KIB  # what OpenSSL keeps for a connection
_HANDSHAKE_S = 10.0
_UNPARSED_BYTES_MAX = 8 * PIECE_BYTES
_STALLED_BYTES = 2 * PIECE_BYTES  # in asyncio, while a client does not read


class Connections:
    """The connections of one port.

    Users cannot take all places. The rest is for unauthenticated connections, which displace only
    each other. So a new client can always show who it is, and a flood of connections closes none
    of a user.

    Args:
        places: How many connections may be open.
        budgets: Where connections are charged.
        speak: Returns the protocol for a connection, given whether it speaks HTTP/2.
    """

    def __init__(
        self, places: int, budgets: Budgets, speak: Callable[["Connection", bool], asyncio.Protocol]
    ) -> None:
        self.budgets = budgets
        self.speak = speak
        self.all: set[Connection] = set()
        self.read_buffer = memoryview(bytearray(PIECE_BYTES))
        self.unauthenticated: dict[Connection, None] = {}  # the oldest first
        # Each user's connections, the least recently used first.
        self._by_user: dict[Budget, OrderedDict[Connection, None]] = defaultdict(OrderedDict)
        self._places = places
        self._user_places = (
            places * ETCD_MAX_CONNECTIONS // (ETCD_MAX_CONNECTIONS + ETCD_LOGIN_CONNECTIONS)
        )

    def is_full(self) -> bool:
        return len(self.all) >= self._places

    def open(self, host: str = "", tls: SSLContext | None = None) -> "Connection":
        """Return a new connection, for which an unauthenticated one may have been closed."""
        if self.is_full():
            self._warn_of_shortage()
            ((busiest, _count),) = Counter(x.host for x in self.unauthenticated).most_common(1)
            next(each for each in self.unauthenticated if each.host == busiest).abort()
        connection = Connection(self, host, tls)
        self.all.add(connection)
        self.unauthenticated[connection] = None
        return connection

    def assign(self, connection: "Connection", budget: Budget) -> None:
        """See `Connection.assign`."""
        is_new = connection in self.unauthenticated
        if is_new and len(self.all) - len(self.unauthenticated) >= self._user_places:
            self._make_room_for(budget)
        self.remove(connection)
        self.all.add(connection)
        self._by_user[budget][connection] = None
        connection.account.move_to(budget)

    def remove(self, connection: "Connection") -> None:
        self.all.remove(connection)
        if connection in self.unauthenticated:
            del self.unauthenticated[connection]
        else:
            del self._by_user[connection.account.budget][connection]

    def _make_room_for(self, budget: Budget) -> None:
        """Close a connection of the user who has most, if possible one without a call."""
        self._warn_of_shortage()
        own = self._by_user[budget]
        most = max(self._by_user.values(), key=len)
        # Users with equal parts would otherwise take one place from each other for ever.
        candidates = own if own and len(most) <= len(own) + 1 else most
        leaving = next((each for each in candidates if not each.account.calls), None)
        if leaving is None and candidates is own:
            text = "this user has too many connections; let its clients share them"
            raise EtcdError(RESOURCE_EXHAUSTED, f"etcdserver: dkv: {text}")
        (leaving or next(reversed(candidates))).abort()

    def _warn_of_shortage(self) -> None:
        warn_rarely(
            f"all {self._user_places:,} connections are taken, so some are closed; "
            "let clients share connections, or allow more open files (ulimit -n)"
        )


class Connection(asyncio.BufferedProtocol, asyncio.Transport):
    """The protocol of a socket, and the transport of the library that its first bytes choose.

    Attributes:
        account: For the memory that it and its library keep.
        certificate: The client's, if TLS has verified one.
        login_attempts: How many of its logins have failed or are waiting.
    """

    def __init__(self, connections: Connections, host: str, tls: SSLContext | None) -> None:
        self.host = host
        self.account = Account(connections.budgets.unauthenticated, self.drop)
        self.account.waiting_since_s = monotonic()  # for its first whole request
        self.certificate: dict[str, Any] | None = None
        self.login_attempts = 0
        self.turns = 0
        self.virtual_time_s = 0.0
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._context = Context()  # which the library's tasks inherit
        self._context.run(OWNER.set, self.account)
        self._socket: asyncio.Transport | None = None
        self._library: asyncio.Protocol | None = None
        self._tls_context = tls
        self._tls: TlsSession | None = None
        self._handshake_timer = self._loop.call_later(_HANDSHAKE_S, self.abort) if tls else None
        self._first = b""
        self._received = bytearray()
        self._unsent = bytearray()
        self._unparsed = 0  # bytes that the library has, and has not handed over
        self._suspensions = 0
        self._has_input = False
        self._queued_in: RunQueue | None = None
        self._is_closing = False
        self._is_gone = False
        self._is_stalled = False
        self._is_library_waiting = False
        self._is_library_full = False

    # -- for those who serve its calls -----------------------------------------------------------
    def assign(self, budget: Budget) -> None:
        """Charge the connection to the user whom its latest call has shown.

        Raises:
            EtcdError: All places are taken, and this user has at least its part of them.
            ConnectionResetError: The connection is closed.
        """
        if self._is_gone:
            raise ConnectionResetError
        self._connections.assign(self, budget)
        if self._queued_in not in (None, budget.run_queue):
            self._leave_queue()
            self._request_turn()

    def parsed(self, count: int = _UNPARSED_BYTES_MAX) -> None:
        """Note that the library has handed over so many of the received bytes; by default, all."""
        count = min(count, self._unparsed)
        self._unparsed -= count
        self.account.charge(-count)

    def begin_call(self) -> None:
        self.account.calls += 1
        if not self._is_stalled:
            self.account.waiting_since_s = 0

    def end_call(self) -> None:
        self.account.calls -= 1

    def suspend_input(self) -> None:
        """Parse nothing until `resume_input` has been called as often."""
        self._suspensions += 1

    def resume_input(self) -> None:
        self._suspensions -= 1
        self._request_turn()

    def drop(self, why: str) -> None:
        """Close it at once, and log why."""
        warn_rarely(f"closed a connection from {self.host or 'a client'}: {why}")
        self.abort()

    # -- as the socket's protocol ----------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast(asyncio.Transport, transport)
        self._socket.set_write_buffer_limits(PIECE_BYTES)
        if self._is_gone:
            self._socket.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        if self.account.budget.is_authenticated:
            return self._connections.read_buffer
        return self._connections.read_buffer[:_UNAUTHENTICATED_READ_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        if not self._is_closing:
            self.account.charge(nbytes)
        if self._socket is None:
            return
        if self._is_closing:
            self._socket.pause_reading()
            return
        self._received += self._connections.read_buffer[:nbytes]
        # Below this, reading goes on, to notice a client that has left.
        if self._has_input and len(self._received) >= _UNAUTHENTICATED_READ_BYTES:
            self._socket.pause_reading()
        self._has_input = True
        self._request_turn()

    def pause_writing(self) -> None:
        self._is_stalled = True
        self.account.begin_stall()
        self.account.charge(_STALLED_BYTES)

    def resume_writing(self) -> None:
        self._is_stalled = False
        self.account.end_stall()
        self.account.charge(-_STALLED_BYTES)
        self._request_turn()
        self._loop.call_soon(self._flush)

    def connection_lost(self, exc: Exception | None) -> None:
        self._socket = None
        self.abort()

    # -- input -----------------------------------------------------------------------------------
    def parse_input(self) -> None:
        """See `scheduler.Source`."""
        self._queued_in = None
        try:
            self._context.run(self._parse)
        except SSLError as error:
            if self._handshake_timer is not None and error.reason:
                warn_rarely(f"a client's TLS handshake failed: {error.reason}")
            self.close()
        except EOFError:
            self.close()
        except Exception:
            self.abort()
            raise
        self._send_tls_records()
        if self._has_input:
            # Not at once: the calls that it has started run first, and may suspend the input.
            self._loop.call_soon(self._request_turn)
        elif self._socket is not None:
            self._socket.resume_reading()

    def _can_parse(self) -> bool:
        """A client that does not read is not heard, so it cannot pile up answers, as to pings."""
        is_blocked = self._is_stalled or self._is_library_full or self._suspensions
        return self._has_input and not is_blocked and not self._is_closing

    def _request_turn(self) -> None:
        if self._queued_in is None and self._can_parse():
            self._queued_in = self.account.run_queue
            self.account.run_queue.add_source(self._loop, self)

    def _leave_queue(self) -> None:
        if self._queued_in is not None:
            self._queued_in.remove_source(self)
            self._queued_in = None

    def _parse(self) -> None:
        is_authenticated = self.account.budget.is_authenticated
        size = _PARSE_BYTES if is_authenticated else _UNAUTHENTICATED_PARSE_BYTES
        end_s = perf_counter() + SLICE_S
        while self._can_parse():
            data = self._decrypt(size) if self._tls_context else self._take_received(size)
            is_decrypting = bool(data) and self._tls is not None and self._tls.has_input()
            self._has_input = is_decrypting or bool(self._received)
            if data:
                self._deliver(data)
            if not is_authenticated or perf_counter() > end_s:
                break

    def _take_received(self, size: int) -> bytes:
        data = bytes(self._received[:size])
        del self._received[:size]
        self.account.charge(-len(data))
        return data

    def _decrypt(self, size: int) -> bytes:
        if self._tls is None:
            assert self._tls_context is not None
            self.account.charge(_TLS_BYTES)
            self._tls = TlsSession(self._tls_context)
        records = b"" if self._tls.has_input() else self._take_received(_PARSE_BYTES)
        self._tls.receive(records)
        if self._handshake_timer is not None:
            self._count_unparsed(len(records))  # OpenSSL collects long handshake messages
            if not self._tls.shake_hands():
                return b""
            self.parsed()
            self._handshake_timer.cancel()
            self._handshake_timer = None
            self.certificate = self._tls.peer_certificate()
        return self._tls.read(size)

    def _count_unparsed(self, size: int) -> None:
        self._unparsed += size
        self.account.charge(size)
        if self._unparsed > _UNPARSED_BYTES_MAX:
            self.drop("its headers are too long, or it sends requests far ahead of the replies")

    def _deliver(self, data: bytes) -> None:
        self._count_unparsed(len(data))
        if self._is_closing:
            return
        library = self._library
        if library is None:
            data = self._first + data
            if len(data) < 3:
                self._first = data
                return
            library = self._library = self._connections.speak(self, data.startswith(b"PRI"))
            library.connection_made(self)
        library.data_received(data)

    # -- as the library's transport --------------------------------------------------------------
    def write(self, data: bytes | bytearray | memoryview) -> None:
        """What is written in one round of the event loop leaves together."""
        if self._is_closing or not data:
            return
        self.account.charge(len(data))
        if self._is_gone:
            return
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent += data
        if len(self._unsent) > 2 * PIECE_BYTES and not self._is_library_waiting:
            assert self._library is not None
            self._is_library_waiting = True
            self._library.pause_writing()

    def _flush(self) -> None:
        if self._socket is None or self._is_gone:
            return
        while self._unsent and not self._is_stalled and not self._socket.is_closing():
            piece = self._unsent[: _RECORD_BYTES if self._tls else PIECE_BYTES]
            del self._unsent[: len(piece)]
            self.account.charge(-len(piece))
            try:
                self._socket.write(self._tls.encrypt(piece) if self._tls else piece)
            except SSLError:  # the session has failed while reading
                self.abort()
        if self._unsent or self._socket.is_closing():
            return
        if self._is_closing:
            if self._tls is not None:
                self._tls.close()
                self._send_tls_records()
            self.account.begin_stall()  # the socket stays open until its buffer is empty
            self._socket.close()
        elif self._is_library_waiting:
            assert self._library is not None
            self._is_library_waiting = False
            self._library.resume_writing()

    def _send_tls_records(self) -> None:
        if self._tls is not None and self._socket is not None and not self._socket.is_closing():
            self._socket.write(self._tls.take_output())

    def close(self) -> None:
        """Close it when all that was written has left."""
        self._is_closing = True
        self._loop.call_soon(self._flush)

    def abort(self) -> None:
        if self._is_gone:
            return
        self._is_closing = True
        self._is_gone = True
        self.account.close()
        self._received.clear()
        self._unsent.clear()
        self._connections.remove(self)
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        if self._socket is not None:
            self._socket.abort()
        self._loop.call_soon(self._release)  # later, because the library may be the caller

    def _release(self) -> None:
        self._tls = None
        self._leave_queue()
        if self._library is not None:
            self._library.connection_lost(None)
            self._library = None

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self._is_library_full = True

    def resume_reading(self) -> None:
        if self._is_library_full:
            self._is_library_full = False
            self._request_turn()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if self._socket is None or self._is_gone:
            return default
        return self._socket.get_extra_info(name) or default
