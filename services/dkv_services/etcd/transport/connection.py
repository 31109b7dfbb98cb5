"""Connection limits, buffer accounting and input scheduling for etcd clients.

An `EtcdConnection` sits between a socket and an HTTP protocol object from `http2` or aiohttp. It
decrypts and parses input only when its user is scheduled (see `scheduler`), and charges its buffers
to that user (see `budgets`). The limits are therefore the same for gRPC and JSON, and do not depend
on the behavior of either library.

A charge that exceeds the memory limit can close the connection. The user is unknown until one of
the connection's calls has been authenticated. Until then the connection is unauthenticated, and
shares one budget with all other such connections. It returns there when it has no valid credential
left. Each call is charged according to its own credential (see `CallMemory`).
"""

import asyncio
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from contextvars import Context
from ssl import SSLContext, SSLError
from time import perf_counter
from typing import Any, cast

from dkv._limits import KIB
from dkv_services.etcd.auth.caller import EtcdCaller
from dkv_services.etcd.budgets import Budget, Budgets, ResourceAccount
from dkv_services.etcd.errors import RESOURCE_EXHAUSTED, EtcdError
from dkv_services.etcd.limits import ETCD_LOGIN_CONNECTIONS, ETCD_MAX_CONNECTIONS
from dkv_services.etcd.logging_config import throttled_logger
from dkv_services.etcd.memory import MemoryAccount, MemoryPool
from dkv_services.etcd.scheduler import SLICE_S, TASK_OWNER, RunQueue
from dkv_services.etcd.transport.tls import TlsSession, describe_handshake_error, issuer_name
from dkv_services.etcd.watch_order import WatchBacklog, WatchOrder

IO_CHUNK_BYTES = 32 * KIB  # The size of the buffers of asyncio and aiohttp.
# Size of one socket read. A busy user's input is parsed only every few turns, one read at a time,
# so small reads would make a large request take seconds to arrive.
_READ_BYTES = 256 * KIB
_WRITE_BYTES = 128 * KIB  # Size of one socket write.
CALL_BYTES = 20 * KIB  # Memory overhead of a call: its task, stream and headers.
# The HTTP library parses all the input that it is given without yielding. An HTTP/2 frame of only
# nine bytes can start a call, so one socket read could start thousands of calls and block other
# users. Input is therefore passed to the library in small pieces.
_PARSE_BYTES = 4 * KIB
_UNAUTHENTICATED_PARSE_BYTES = 512
_UNAUTHENTICATED_READ_BYTES = 4 * KIB
_TLS_BYTES = 32 * KIB  # OpenSSL's memory per connection.
_HANDSHAKE_TIMEOUT_S = 10.0
_MAX_UNPARSED_BYTES = 8 * IO_CHUNK_BYTES
# A connection is stalled while its client does not read. asyncio then buffers this much output.
_STALLED_BYTES = IO_CHUNK_BYTES + _WRITE_BYTES


class EtcdConnections:
    """The connections of one port.

    Part of the capacity is reserved for unauthenticated connections, which only displace each
    other. A new client can therefore always authenticate, and a connection flood never closes an
    authenticated connection.

    Args:
        capacity: The maximum number of open connections.
        budgets: Where connections are charged.
        protocol_factory: Creates the protocol for a connection, given whether it uses HTTP/2.
    """

    def __init__(
        self,
        capacity: int,
        budgets: Budgets,
        protocol_factory: Callable[[EtcdConnection, bool], asyncio.Protocol],
    ) -> None:
        self.budgets = budgets
        self.protocol_factory = protocol_factory
        self.all: set[EtcdConnection] = set()
        self.read_buffer = memoryview(bytearray(_READ_BYTES))
        self.unauthenticated: dict[EtcdConnection, None] = {}  # An ordered set, oldest first.
        # The distinct certificates of closed authenticated connections, until they are reported.
        self._closed_certificates: dict[object, dict[str, Any]] = {}
        # Each user's connections, the least recently used first.
        self._by_user: dict[Budget, OrderedDict[EtcdConnection, None]] = defaultdict(OrderedDict)
        self._capacity = capacity
        # The reserve for logins shrinks in proportion if the capacity is lower than usual.
        self._authenticated_capacity = (
            capacity * ETCD_MAX_CONNECTIONS // (ETCD_MAX_CONNECTIONS + ETCD_LOGIN_CONNECTIONS)
        )

    def is_full(self) -> bool:
        """Return whether the connection limit has been reached."""
        return len(self.all) >= self._capacity

    def open(self, host: str = "", tls: SSLContext | None = None) -> EtcdConnection:
        """Create a connection. At the limit, this closes an unauthenticated connection."""
        if self.is_full():
            self._warn_limit_reached()
            counts = Counter(other.host for other in self.unauthenticated)
            ((busiest_host, _count),) = counts.most_common(1)
            oldest = next(other for other in self.unauthenticated if other.host == busiest_host)
            oldest.abort()
        connection = EtcdConnection(self, host, tls)
        self.all.add(connection)
        self.unauthenticated[connection] = None
        return connection

    def assign(self, connection: EtcdConnection, budget: Budget) -> None:
        """Move a connection to a user's budget, closing another connection if necessary."""
        if connection.account.budget is budget:
            self._by_user[budget].move_to_end(connection)
            return
        is_new = connection in self.unauthenticated
        if is_new and len(self.all) - len(self.unauthenticated) >= self._authenticated_capacity:
            self._free_slot_for(budget)
        self.remove(connection)
        self.all.add(connection)
        self._by_user[budget][connection] = None
        connection.account.move_to(budget)

    def unassign_invalid(self, is_valid: Callable[[EtcdCaller], bool]) -> None:
        """Move calls and connections whose credentials are invalid to the unauthenticated budget.

        A connection stays while its latest caller, or that of any open call, is valid.
        """
        for connection in self.all - self.unauthenticated.keys():
            # Thousands of a connection's calls may have the same credential.
            validity: dict[object, bool] = {}
            for memory in list(connection.call_memories):
                if caller := memory.caller:
                    key = caller.credential, caller.token
                    if key not in validity:
                        validity[key] = is_valid(caller)
                    if not validity[key]:
                        memory.unassign()
            is_in_use = any(memory.caller for memory in connection.call_memories)
            has_user = is_in_use or (connection.caller and is_valid(connection.caller))
            if not has_user and connection in self.all:
                self.remove(connection)
                self.all.add(connection)
                self.unauthenticated[connection] = None
                connection.account.move_to(self.budgets.unauthenticated)

    def remove(self, connection: EtcdConnection) -> None:
        """Stop tracking a connection."""
        self.all.remove(connection)
        if connection in self.unauthenticated:
            del self.unauthenticated[connection]
        else:
            del self._by_user[connection.account.budget][connection]
            if certificate := connection.certificate:
                key = (certificate["issuer"], certificate["serialNumber"])
                self._closed_certificates[key] = certificate

    def open_certificates(self) -> list[dict[str, Any]]:
        """Return the certificates of the authenticated connections."""
        return [
            connection.certificate
            for connection in self.all
            if connection.certificate and connection not in self.unauthenticated
        ]

    def take_closed_certificates(self) -> list[dict[str, Any]]:
        """Return the certificates of the authenticated connections closed since the last call."""
        certificates = list(self._closed_certificates.values())
        self._closed_certificates.clear()
        return certificates

    def drop_untrusted(self, issuers: set[str]) -> None:
        """Close the connections that may rely on a CA whose common name is not in `issuers`."""
        for connection in list(self.all):
            certificate = connection.certificate
            # A handshake finishes with the CAs that were trusted when it began.
            if connection.is_handshaking or (
                certificate and issuer_name(certificate) not in issuers
            ):
                connection.drop("a client CA is no longer trusted")

    def _free_slot_for(self, budget: Budget) -> None:
        """Close a connection of the user who has the most, preferably an idle connection."""
        self._warn_limit_reached()
        user_connections = self._by_user[budget]
        largest_share = max(self._by_user.values(), key=len)
        # Take a slot from another user only if that user has at least two more connections, or if
        # this user has none. With a difference of one, the two users would just swap places, and
        # would keep closing each other's connections as their clients reconnect.
        candidates = (
            user_connections
            if user_connections and len(largest_share) <= len(user_connections) + 1
            else largest_share
        )
        idle_connection = next((other for other in candidates if not other.account.calls), None)
        if idle_connection is None and candidates is user_connections:
            text = "this user has too many connections; reuse existing connections"
            raise EtcdError(RESOURCE_EXHAUSTED, f"etcdserver: dkv: {text}")
        (idle_connection or next(reversed(candidates))).abort()

    def _warn_limit_reached(self) -> None:
        throttled_logger.warning(
            "connection limit of %s reached, closing some connections; "
            "make clients reuse connections, or raise the open file limit (ulimit -n)",
            f"{self._authenticated_capacity:,}",
        )


class EtcdConnection(asyncio.BufferedProtocol, asyncio.Transport):
    """Acts as the protocol of a socket, and as the transport of an HTTP protocol object.

    The first bytes from the client select HTTP/2 or HTTP/1.1.

    Attributes:
        account: Tracks the memory of the connection and of its HTTP protocol.
        sender: With HTTP/1.1, the account of the response that is being sent, or None.
        certificate: The client's certificate, if TLS has verified one.
        caller: Who made the latest authenticated call (see `Authenticator`).
        call_memories: What the transport holds for each open call.
        watch_order: Keeps writes behind the watches that were requested before them.
        unauthenticated_pool: Pays for the calls that have proved no user.
        login_attempts: The number of failed or pending logins on this connection.
        turns: How many times the scheduler has called `parse_input`.
        virtual_time_s: The parsing time by which the scheduler orders a user's connections.
    """

    def __init__(self, connections: EtcdConnections, host: str, tls: SSLContext | None) -> None:
        self.host = host
        self.account = ResourceAccount(connections.budgets.unauthenticated, self.drop)
        self.sender: ResourceAccount | None = None
        self.certificate: dict[str, Any] | None = None
        self.caller: EtcdCaller | None = None
        self.call_memories: set[CallMemory] = set()
        self.watch_order = WatchOrder()
        self.unauthenticated_pool = connections.budgets.unauthenticated.memory
        self.login_attempts = 0
        self.turns = 0
        self.virtual_time_s = 0.0
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._context = Context()  # The HTTP protocol's tasks inherit this context.
        self._context.run(TASK_OWNER.set, self.account)
        self._socket: asyncio.Transport | None = None
        self._protocol: asyncio.Protocol | None = None
        self._tls_context = tls
        self._tls: TlsSession | None = None
        self._handshake_timer = (
            self._loop.call_later(_HANDSHAKE_TIMEOUT_S, self.abort) if tls else None
        )
        self._preface = b""
        self._input = bytearray()
        self._output = bytearray()
        self._unparsed_bytes = 0  # Input that is buffered inside the HTTP protocol.
        self._suspensions = 0
        self._has_input = False
        self._queued_in: RunQueue | None = None
        self._is_closing = False
        self._is_closed = False
        self._is_stalled = False
        self._is_writing_paused = False
        self._is_reading_paused = False

    # -- Interface for the dispatcher and the servers --------------------------------------------
    @property
    def is_handshaking(self) -> bool:
        """Whether the TLS handshake has begun, but not finished."""
        return self._tls is not None and self._handshake_timer is not None

    @property
    def has_input(self) -> bool:
        """Whether any input has not been parsed yet, even if parsing is suspended."""
        return self._has_input

    @property
    def has_backlog(self) -> bool:
        """Whether input waits for its turn to be parsed."""
        return self._can_parse()

    def assign(self, budget: Budget) -> None:
        """Charge the connection to the user who made its latest authenticated call.

        Raises:
            EtcdError: The connection limit is reached, and this user already has a fair share.
            ConnectionResetError: The connection is closed.
        """
        if self._is_closed:
            raise ConnectionResetError
        self._connections.assign(self, budget)
        if self._queued_in not in (None, budget.run_queue):
            self._leave_queue()
            self._schedule_parsing()

    def mark_parsed(self, count: int = _MAX_UNPARSED_BYTES) -> None:
        """Release the charge for `count` bytes that the HTTP protocol has parsed (default: all)."""
        count = min(count, self._unparsed_bytes)
        self._unparsed_bytes -= count
        self.account.charge(-count)

    def limit_unparsed(self, max_bytes: int) -> None:
        """Record that the HTTP protocol buffers at most `max_bytes` of its input."""
        self.mark_parsed(max(self._unparsed_bytes - max_bytes, 0))

    def begin_call(self) -> None:
        """Record that a call has started."""
        self.account.calls += 1

    def end_call(self) -> None:
        """Record that a call has finished."""
        self.account.calls -= 1

    def suspend_input(self) -> None:
        """Stop parsing until the matching `resume_input`. Suspensions can be nested."""
        self._suspensions += 1

    def resume_input(self) -> None:
        """Undo one `suspend_input`."""
        self._suspensions -= 1
        self._schedule_parsing()

    def drop(self, reason: str) -> None:
        """Abort the connection, and log the reason."""
        throttled_logger.warning("closed a connection from %s: %s", self.host or "a client", reason)
        self.abort()

    # -- asyncio.BufferedProtocol, called by the socket's transport ------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Attach the socket."""
        self._socket = cast(asyncio.Transport, transport)
        self._socket.set_write_buffer_limits(IO_CHUNK_BYTES)
        if self._is_closed:
            self._socket.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the shared read buffer, or a small part of it before authentication."""
        if self.account.budget.is_authenticated:
            return self._connections.read_buffer
        return self._connections.read_buffer[:_UNAUTHENTICATED_READ_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        """Store received bytes, and queue the connection for parsing."""
        if not self._is_closing:
            self.account.charge(nbytes)
        if self._socket is None:
            return
        if self._is_closing:
            self._socket.pause_reading()
            return
        self._input += self._connections.read_buffer[:nbytes]
        # A disconnect is only noticed by reading from the socket. So keep reading while little
        # input is waiting to be parsed.
        if self._has_input and len(self._input) >= _UNAUTHENTICATED_READ_BYTES:
            self._socket.pause_reading()
        self._has_input = True
        self._schedule_parsing()

    def pause_writing(self) -> None:
        """Stop input and output, because the client is not reading."""
        self._is_stalled = True
        self.account.begin_client_wait()
        self.account.charge(_STALLED_BYTES)

    def resume_writing(self) -> None:
        """Resume input and output."""
        self._is_stalled = False
        self.account.end_client_wait()
        self.account.charge(-_STALLED_BYTES)
        self._schedule_parsing()
        self._loop.call_soon(self._flush)

    def connection_lost(self, exc: Exception | None) -> None:
        """Clean up after the socket has closed."""
        self._socket = None
        self.abort()

    # -- Input -----------------------------------------------------------------------------------
    def parse_input(self) -> None:
        """Parse buffered input for about one time slice (SLICE_S). The scheduler calls this."""
        self._queued_in = None
        try:
            self._context.run(self._parse)
        except SSLError as error:
            if self._handshake_timer is not None and error.reason:
                throttled_logger.warning(
                    "TLS handshake failed for a connection from %s: %s",
                    self.host or "a client",
                    describe_handshake_error(error),
                )
            self.close()
        except EOFError:
            self.close()
        except Exception:
            self.abort()
            raise
        self._send_tls_records()
        if self._has_input:
            # Let the newly started calls run first, because they may suspend the input.
            self._loop.call_soon(self._schedule_parsing)
        elif self._socket is not None:
            self._socket.resume_reading()

    def _can_parse(self) -> bool:
        # Parsing produces output, such as the replies to HTTP/2 pings. It therefore stops while the
        # client does not read, or that output would pile up.
        is_blocked = self._is_stalled or self._is_reading_paused or self._suspensions
        return self._has_input and not is_blocked and not self._is_closing

    def _schedule_parsing(self) -> None:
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
            data = self._decrypt(size) if self._tls_context else self._take_input(size)
            is_decrypting = bool(data) and self._tls is not None and self._tls.has_input()
            self._has_input = is_decrypting or bool(self._input)
            if data:
                self._deliver(data)
            if not is_authenticated or perf_counter() > end_s:
                break

    def _take_input(self, size: int) -> bytes:
        data = bytes(self._input[:size])
        del self._input[:size]
        self.account.charge(-len(data))
        return data

    def _decrypt(self, size: int) -> bytes:
        if self._tls is None:
            assert self._tls_context is not None
            self.account.charge(_TLS_BYTES)
            self._tls = TlsSession(self._tls_context)
        records = b"" if self._tls.has_input() else self._take_input(_PARSE_BYTES)
        self._tls.receive(records)
        if self._handshake_timer is not None:
            self._count_unparsed(len(records))  # OpenSSL buffers long handshake messages.
            if not self._tls.do_handshake():
                return b""
            self.mark_parsed()
            self._handshake_timer.cancel()
            self._handshake_timer = None
            self.certificate = self._tls.peer_certificate()
        return self._tls.read(size)

    def _count_unparsed(self, size: int) -> None:
        self._unparsed_bytes += size
        self.account.charge(size)
        if self._unparsed_bytes > _MAX_UNPARSED_BYTES:
            self.drop("request headers too large, or too many pipelined requests")

    def _deliver(self, data: bytes) -> None:
        self._count_unparsed(len(data))
        if self._is_closing:
            return
        protocol = self._protocol
        if protocol is None:
            data = self._preface + data
            if len(data) < 3:
                self._preface = data
                return
            is_http2 = data.startswith(b"PRI")
            protocol = self._connections.protocol_factory(self, is_http2)
            self._protocol = protocol
            protocol.connection_made(self)
        protocol.data_received(data)

    # -- asyncio.Transport, called by the HTTP protocol ------------------------------------------
    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Buffer output. All writes of one event loop iteration are sent together."""
        if self._is_closing or not data:
            return
        self.account.charge(len(data))
        if self._is_closed:
            return
        if not self._output:
            self._loop.call_soon(self._flush)
        self._output += data
        if len(self._output) >= _WRITE_BYTES and not self._is_writing_paused:
            assert self._protocol is not None
            self._is_writing_paused = True
            self._protocol.pause_writing()

    def _flush(self) -> None:
        if self._socket is None or self._is_closed:
            return
        while self._output and not self._is_stalled and not self._socket.is_closing():
            chunk = self._output[:_WRITE_BYTES]
            del self._output[: len(chunk)]
            self.account.record_transfer(len(chunk))
            if self.sender is not None:
                self.sender.record_transfer(len(chunk))
            self.account.charge(-len(chunk))
            try:
                self._socket.write(self._tls.encrypt(chunk) if self._tls else chunk)
            except SSLError:  # The TLS session failed during an earlier read.
                self.abort()
        if self._output or self._socket.is_closing():
            return
        if self._is_closing:
            if self._tls is not None:
                self._tls.close()
                self._send_tls_records()
            self._socket.close()
        elif self._is_writing_paused:
            assert self._protocol is not None
            self._is_writing_paused = False
            self._protocol.resume_writing()

    def _send_tls_records(self) -> None:
        if self._tls is not None and self._socket is not None and not self._socket.is_closing():
            self._socket.write(self._tls.take_output())

    def close(self) -> None:
        """Close the connection after flushing its output."""
        self._is_closing = True
        self._loop.call_soon(self._flush)

    def abort(self) -> None:
        """Close the connection immediately, discarding its buffers."""
        if self._is_closed:
            return
        self._is_closing = True
        self._is_closed = True
        self.account.close()
        self._input.clear()
        self._output.clear()
        self._connections.remove(self)
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        if self._socket is not None:
            self._socket.abort()
        self._loop.call_soon(self._release)  # Deferred, as the HTTP protocol may be the caller.

    def _release(self) -> None:
        self._tls = None
        self._leave_queue()
        if self._protocol is not None:
            self._protocol.connection_lost(None)
            self._protocol = None

    def is_closing(self) -> bool:
        """Return whether the connection is closing or closed."""
        return self._is_closing

    def pause_reading(self) -> None:
        """Stop delivering input to the HTTP protocol."""
        self._is_reading_paused = True

    def resume_reading(self) -> None:
        """Resume delivering input to the HTTP protocol."""
        if self._is_reading_paused:
            self._is_reading_paused = False
            self._schedule_parsing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return information about the underlying socket."""
        if self._socket is None or self._is_closed:
            return default
        return self._socket.get_extra_info(name) or default


class CallMemory:
    """The memory of one call's task, headers and request. Call `start`, and finally `close`.

    A connection's user says nothing about its next call: a proxy sends the calls of many clients on
    one connection, and a credential can be revoked. So a call that proves no user has its own
    account in the unauthenticated pool, whose eviction does not harm the connection's other calls.

    Until its task has run for the first time, a call is charged to its connection. Most calls prove
    their user in that step, so a flood of the unauthenticated pool cannot evict them.

    Args:
        connection: The call's connection.
        cancel: Ends the call, if it is evicted from the unauthenticated pool.

    Attributes:
        caller: Who the call has proved to be, or None.
        body: The account of a large request, which is kept in the same pool.
        watch_backlog: The unhandled requests of a Watch stream, or None for other calls.
    """

    __slots__ = ("_account", "_cancel", "_size", "body", "caller", "connection", "watch_backlog")

    def __init__(self, connection: EtcdConnection, cancel: Callable[[], None]) -> None:
        self.connection = connection
        self.caller: EtcdCaller | None = None
        self.body: MemoryAccount | None = None
        self.watch_backlog: WatchBacklog | None = None
        self._cancel: Callable[[], None] | None = cancel  # None once the call has ended.
        self._account: MemoryAccount = connection.account
        self._size = 0
        connection.call_memories.add(self)
        self.charge(CALL_BYTES)

    @property
    def pool(self) -> MemoryPool:
        """The pool that pays for the call."""
        return self._account.pool

    def charge(self, size: int) -> None:
        """Add `size` bytes, which may be negative. May evict the call or its connection."""
        self._size += size
        self._account.charge(size)

    def start(self) -> None:
        """Call this in the first step of the call's task. It runs `settle` after that step."""
        asyncio.get_running_loop().call_soon(self.settle)

    def settle(self) -> None:
        """Move the call to the unauthenticated pool, unless it has proved a user."""
        if self.caller is None and self._cancel and self._account is self.connection.account:
            pool = self.connection.unauthenticated_pool
            self._move_to(MemoryAccount(pool, self._evict, self.connection.account))

    def assign(self, caller: EtcdCaller, budget: Budget) -> None:
        """Charge the call and its connection to the user that the call has proved.

        Raises:
            EtcdError: The user has too many connections.
            ConnectionResetError: The connection is closed.
        """
        self.connection.assign(budget)
        self.caller = caller
        if self._account is not self.connection.account:
            self._move_to(self.connection.account)
        elif self.body is not None:
            self.body.move_to_pool(self.pool)

    def unassign(self) -> None:
        """Undo `assign` for the call, because its credential is no longer valid."""
        self.caller = None
        self.settle()

    def close(self) -> None:
        """Release all charges."""
        self._release()
        self._size = 0
        self._cancel = None
        self.connection.call_memories.remove(self)

    def _move_to(self, account: MemoryAccount) -> None:
        self._release()
        self._account = account
        account.charge(self._size)
        if self.body is not None:
            self.body.move_to_pool(account.pool)

    def _release(self) -> None:
        if self._account is self.connection.account:
            self._account.charge(-self._size)
        else:
            self._account.close()

    def _evict(self, reason: str) -> None:
        host = self.connection.host or "a client"
        throttled_logger.warning("aborted a request from %s: %s", host, reason)
        assert self._cancel is not None
        self._cancel()
