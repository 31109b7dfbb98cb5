"""Decides who may connect to the node's ports, using ZeroMQ's authentication protocol ZAP (RFC 27).

The ZAP handler must run before any port is bound, because a port without a handler rejects all
connections. Its thread also keeps the ports' connection tables up to date and closes unwanted
connections. An exception must never escape the thread, or all later handshakes would hang.

- The peer port admits the keys of verified node certificates. The User-Id is the Z85-encoded key
  and not the node's name, which may change during the connection. Other keys get status 300, so
  that libzmq retries: the key may be admitted later, and after status 400 libzmq gives up for good.
- The client port admits any key, and again the User-Id is the key. A client may do nothing else
  until it has presented a certificate for that key.
- In insecure mode both ports admit everyone, with the NULL mechanism and the User-Id "insecure".

The handler also assigns each connection's routing id, as a property of the ZAP reply. Otherwise
libzmq would accept an id chosen by the client, who could then receive another client's responses.
A client could also choose the id that libzmq will generate next, which aborts the process.

A client may still send an id of its own in the handshake, and libzmq keeps whichever of the two it
reads last. The handler therefore replies only after libzmq's I/O thread has read the client's id
(see `_Barrier`). If the client's id won, two connections could share an id, and libzmq would
neither deliver nor free the messages of the second.

pyzmq's own handler cannot assign ids, and stops silently on an exception. Checking who last used an
id before responding would not do either: an attacker can take one over without sending anything.
"""

import mmap
import struct
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

import zmq
from zmq.utils import z85

from dkv._host.clock import monotonic_us
from dkv._host.heap import trim_heap
from dkv._host.resources import count_page_faults
from dkv._host.tcp_traffic import is_traffic_counted, read_traffic
from dkv._limits import MIB
from dkv._protocol.status import ConnectionCounts
from dkv._security.certificate import PUBLIC_KEY_BYTES
from dkv_actors.core.counters import Counters
from dkv_actors.core.messages.messages import LogLine
from dkv_actors.core.principal import KeyHolder
from dkv_actors.runtime.net.connections import Connection, Connections, trust_all
from dkv_actors.runtime.net.descriptors import (
    SocketHandle,
    capacity_advice,
    compute_connection_limits,
)
from dkv_actors.runtime.net.mailbox import Context, has_more
from dkv_actors.runtime.net.rejection_counter import RejectionCounter
from dkv_actors.runtime.net.sockets import AFFINITIES, CLIENT_DOMAIN, PEER_DOMAIN, ZAP_HANDLER
from dkv_actors.runtime.net.unread_limit import select_connections_to_close

# libzmq buffers unread messages without limit, so the handler checks for connections that have too
# many. A backlog can only grow while the process uses CPU to receive data. The pause between checks
# is therefore measured in CPU time, so an idle node rarely checks. A check costs about 3 µs per
# connection, and is followed by a pause 20 times as long.
_CHECK_PAUSE_FACTOR = 20
# The pause ends early if the process touches this many new pages of memory.
_CHECK_PAGES = 16 * MIB // mmap.PAGESIZE
_BUSY_POLL_MS = 10  # The poll timeout directly after a check.
_IDLE_POLL_MS = 50
_NO_TRAFFIC_COUNTERS_WARNING = (
    "cannot disconnect clients that flood this node with data, because the kernel does not "
    "report TCP byte counters (tested on 127.0.0.1). Anyone who can connect to this node can "
    "exhaust its memory; run it on Linux 4.1 or later, outside a sandbox"
)
_UNREACHABLE_ENDPOINT = "ipc:///dev/null"  # Connecting to it fails immediately.
_EVENT = struct.Struct("=HI")  # A socket monitor's message: event type and file descriptor.
_ID_PROPERTY = b"\x08Identity"  # A length-prefixed property name, as in ZMTP 3.1.


class _ZapReply(NamedTuple):
    """The outcome of a handshake. `user_id` is only set on success."""

    status: bytes
    text: bytes
    user_id: bytes = b""


class _Barrier:
    """Waits until one of libzmq's I/O threads has finished its current work.

    The barrier queues a connection attempt on that thread, and waits for the report of its failure.
    """

    def __init__(self, context: Context) -> None:
        self._socket = context.socket(zmq.PUSH)
        self._socket.set(zmq.LINGER, 0)
        self._socket.set(zmq.IMMEDIATE, 1)
        self._socket.set(zmq.RECONNECT_IVL, 2**30)  # Never retry, so there is exactly one report.
        self._socket.monitor("inproc://dkv/barrier", zmq.EVENT_CONNECT_RETRIED)
        self._reports = _connect_monitor(context, "inproc://dkv/barrier")

    def wait(self, affinity: int, while_waiting: Callable[[], None]) -> None:
        """Wait for the I/O thread with this affinity, calling `while_waiting` periodically."""
        self._socket.set(zmq.AFFINITY, affinity)
        self._socket.connect(_UNREACHABLE_ENDPOINT)
        while not self._reports.poll(_BUSY_POLL_MS):
            while_waiting()
        self._reports.recv_multipart()
        self._socket.disconnect(_UNREACHABLE_ENDPOINT)

    def close(self) -> None:
        self._socket.close()
        self._reports.close()


class ZapHandler(threading.Thread):
    """The thread that authenticates and closes the connections of both ports.

    Args:
        context: The ZeroMQ context of the ports.
        peers: The names of the nodes that may use the peer port, by 32-byte public key.
        insecure: Whether to admit everyone, without encryption.
        max_open_files: The process's open file limit.
        get_key_holder: Returns who has authenticated with a client's User-Id, or None.
        log: Receives log lines.

    Attributes:
        peers: To change it, assign a new mapping. This thread may be reading the old one.
        connections: Each port's connection table, by ZAP domain.
        rejections: Counts the connections that were rejected because a port was full.
        incoming_peers: The source IPs of members that have just connected, by name. They are
            consumed by `PeerLinks`, which manages the outgoing connections to those members.
    """

    def __init__(
        self,
        context: Context,
        peers: Mapping[bytes, str],
        *,
        insecure: bool,
        max_open_files: int = 1_024,
        get_key_holder: Callable[[str], KeyHolder | None] = trust_all,
        log: Callable[[LogLine], None] | None = None,
    ) -> None:
        super().__init__(name="zap", daemon=True)
        self.peers = peers
        self.counters = Counters()
        self._insecure = insecure
        peer_limits, client_limits = compute_connection_limits(max_open_files)
        self.connections = {
            PEER_DOMAIN: Connections(
                peer_limits, accepts_any_id=insecure, monitor_endpoint="inproc://dkv/peer/events"
            ),
            CLIENT_DOMAIN: Connections(
                client_limits,
                get_key_holder,
                accepts_any_id=insecure,
                monitor_endpoint="inproc://dkv/client/events",
            ),
        }
        self.rejections = RejectionCounter()
        self._max_open_files = max_open_files
        self._log = log
        self._socket_handle = SocketHandle()
        self._backlog_closures = RejectionCounter()
        # Unread messages are next checked at this CPU time or page fault count.
        self._next_check_cpu_s = 0.0
        self._next_check_faults = 0
        # Handshakes that are postponed because earlier, closed connections with the same key left
        # too many unread messages behind (`is_blocked`). They resume when the port has caught up.
        self._deferred_requests: list[list[bytes]] = []
        if log is not None and not is_traffic_counted():
            log(
                LogLine(
                    severity="warning", reason="unprotected", message=_NO_TRAFFIC_COUNTERS_WARNING
                )
            )
        self.incoming_peers: dict[str, str] = {}
        self._socket = context.socket(zmq.ROUTER)
        self._socket.set(zmq.LINGER, 0)
        self._socket.bind(ZAP_HANDLER)
        self._barrier = _Barrier(context)
        self._monitors = {
            _connect_monitor(context, connections.monitor_endpoint): connections
            for connections in self.connections.values()
        }

    def status(self) -> ConnectionCounts:
        """Return connection counts for monitoring. Any thread may call this."""
        clients = self.connections[CLIENT_DOMAIN]
        return ConnectionCounts(
            peers=len(self.connections[PEER_DOMAIN]),
            clients=len(clients),
            clients_max=clients.limits.capacity,
            full=self.rejections.is_recent(monotonic_us()),
        )

    def run(self) -> None:
        """Serve until the context is terminated."""
        poller = zmq.Poller()
        for socket in (self._socket, *self._monitors):
            poller.register(socket, zmq.POLLIN)
        try:
            while True:
                is_due = (
                    time.process_time() >= self._next_check_cpu_s
                    or count_page_faults() >= self._next_check_faults
                )
                if is_due:
                    self._enforce_unread_limits()
                if (
                    poller.poll(_BUSY_POLL_MS if is_due else _IDLE_POLL_MS)
                    or self._deferred_requests
                ):
                    self._serve()
        except zmq.ContextTerminated:
            for socket in (self._socket, *self._monitors):
                socket.close()
            self._barrier.close()
            self._socket_handle.close()

    def _serve(self) -> None:
        """Handle all pending ZAP requests, connection events and requests to close."""
        requests = self._deferred_requests
        self._deferred_requests = []
        while has_more(self._socket):
            requests.append(self._socket.recv_multipart())
        for domain, affinity in AFFINITIES.items():
            if any(domain in frames for frames in requests):
                self._barrier.wait(affinity, self._enforce_unread_limits)
        self._read_events()  # New connections must be recorded before their ids are issued.
        for frames in requests:
            self._handle_request(frames)
        for connections in self.connections.values():
            while connections.to_close:
                self._close_connection(connections, connections.to_close.popleft())

    def _read_events(self) -> None:
        """Record which connections have opened and closed."""
        for monitor, connections in self._monitors.items():
            while has_more(monitor):
                header, endpoint = monitor.recv_multipart()
                event, descriptor = _EVENT.unpack(header)
                if event == zmq.EVENT_ACCEPTED:
                    if not connections.add(descriptor, monotonic_us()):
                        self._record_rejection()
                elif event == zmq.EVENT_DISCONNECTED:
                    connections.note_disconnect(descriptor)
                elif event == zmq.EVENT_CLOSED and endpoint:
                    # The listener has closed, and libzmq drops its connections without reporting
                    # them. A listener that failed to bind also closes, but has no endpoint.
                    for connection in connections.all():
                        connections.remove(connection.descriptor)

    def _close_connection(self, connections: Connections, connection: Connection) -> str:
        """Close a connection, and return its remote address, or "" if it was already closed.

        libzmq may close the descriptor at any time, and reuse its number for a new connection that
        must not be shut down. `attach` duplicates the descriptor, so reuse after that call is
        harmless. To detect reuse before it, the events are read again: libzmq reports a disconnect
        before it closes a descriptor, so `is_open` would then be False.
        """
        address = ""
        with suppress(OSError):  # The connection has already closed.
            self._socket_handle.attach(connection.descriptor)
            try:
                self._read_events()
                if connection.is_open:
                    connections.remove(connection.descriptor)
                    address = self._socket_handle.peer_address()
                    self._socket_handle.shutdown()
            finally:
                self._socket_handle.detach()
        return address

    def _enforce_unread_limits(self) -> None:
        """Close connections whose unread messages use too much memory."""
        start_s = time.thread_time()
        self._next_check_faults = count_page_faults() + _CHECK_PAGES
        to_close = [
            (connections, connection)
            for connections in self.connections.values()
            for connection in select_connections_to_close(connections, read_traffic, monotonic_us())
        ]
        pause_s = max(_BUSY_POLL_MS / 1_000, _CHECK_PAUSE_FACTOR * (time.thread_time() - start_s))
        self._next_check_cpu_s = time.process_time() + (0 if to_close else pause_s)
        for connections, connection in to_close:
            if address := self._close_connection(connections, connection):
                self.counters.add("connections_closed_input_backlog")
                if self._backlog_closures.add(monotonic_us()) and self._log is not None:
                    message = (
                        f"closed the connection from {address}: it sent data faster than this "
                        "node could read it"
                    )
                    self._log(LogLine(severity="warning", reason="input_backlog", message=message))
        if to_close:
            trim_heap()  # Return the freed memory to the operating system.

    # -- Handshakes ------------------------------------------------------------------------------
    def _handle_request(self, frames: list[bytes]) -> None:
        if len(frames) == 2:  # Not a ZAP request: a port woke this thread to close a connection.
            return
        try:
            *route, empty, version, request, domain, address, _identity, mechanism = frames[:8]
            credentials = frames[8:]
        except ValueError:
            self.counters.add("zap_malformed")
            return
        reply = _ZapReply(b"400", b"not admitted")
        if version == b"1.0" and not empty:
            reply = self._authenticate(domain, address, mechanism, credentials)
        properties = b""
        if reply.status == b"200":
            user_id = reply.user_id.decode()
            if self.connections[domain].is_blocked(user_id):
                self._deferred_requests.append(frames)
                return
            if domain == CLIENT_DOMAIN and not self._admit_client(user_id):
                reply = _ZapReply(b"500", b"full")
            else:
                properties = self._generate_id_property(domain)
        self.counters.add(f"zap_{domain.decode('ascii', 'replace')}_{reply.status.decode()}")
        self._socket.send_multipart(
            [*route, b"", b"1.0", request, reply.status, reply.text, reply.user_id, properties]
        )

    def _generate_id_property(self, domain: bytes) -> bytes:
        """Return a new routing id, encoded as a ZMTP property."""
        routing_id = self.connections[domain].generate_id()
        return _ID_PROPERTY + struct.pack(">I", len(routing_id)) + routing_id

    def _admit_client(self, user_id: str) -> bool:
        """Return whether the client port has a slot for this client, and log it if not."""
        key = "" if self._insecure else user_id  # In insecure mode all clients share one User-Id.
        is_admitted = self.connections[CLIENT_DOMAIN].admit(key, monotonic_us())
        if not is_admitted:
            self._record_rejection()
        return is_admitted

    def _record_rejection(self) -> None:
        # `add` returns whether a log line is due, which limits their rate.
        if self.rejections.add(monotonic_us()) and self._log is not None:
            count = len(self.connections[CLIENT_DOMAIN])
            message = f"connection limit reached ({count} clients), rejecting new connections"
            self._log(
                LogLine(
                    severity="warning",
                    reason="connections_full",
                    message=f"{message}: {capacity_advice(self._max_open_files)}",
                )
            )

    def _authenticate(
        self, domain: bytes, address: bytes, mechanism: bytes, credentials: list[bytes]
    ) -> _ZapReply:
        if self._insecure:
            if mechanism != b"NULL":
                return _ZapReply(b"400", b"no security here")
            return _ZapReply(b"200", b"OK", b"insecure")
        if mechanism != b"CURVE" or [len(key) for key in credentials] != [PUBLIC_KEY_BYTES]:
            return _ZapReply(b"400", b"CURVE is required")
        [key] = credentials
        if domain != CLIENT_DOMAIN:
            name = self.peers.get(key) if domain == PEER_DOMAIN else None
            if name is None:
                return _ZapReply(b"300", b"not a member's key, for now")
            self.incoming_peers[name] = address.decode("ascii", "replace").removeprefix("::ffff:")
        return _ZapReply(b"200", b"OK", z85.encode(key))


def _connect_monitor(context: Context, address: str) -> zmq.Socket[bytes]:
    """Subscribe to a socket monitor. The queue is unbounded, so the I/O thread never blocks."""
    monitor = context.socket(zmq.PAIR)
    monitor.set(zmq.LINGER, 0)
    monitor.set(zmq.RCVHWM, 0)
    monitor.connect(address)
    return monitor
