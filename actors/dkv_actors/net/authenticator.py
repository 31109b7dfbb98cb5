"""The ZAP handler (ZeroMQ RFC 27): decides who may connect to the node's ports, and issues the
routing id of each connection.

It answers at inproc://zeromq.zap.01 and must run before any port is bound: without a handler, a
port admits nobody (`ZAP_ENFORCE_DOMAIN`). It hears from the ports' monitors which connections open
and close, records that in `connections`, and ends connections. No exception may leave its thread:
all later handshakes would hang.

The handler sets each connection's routing id, as a property of its answer. libzmq alone would
accept the id that the client chose, so a client could receive the replies of another one. Or it
would take the next of its own numbers, and it aborts the process if a client has chosen that number
before.

libzmq keeps the id that it reads last. So the handler answers only after the I/O thread has read
the client's (`_Barrier`). Otherwise two connections could have the same id, and libzmq would
neither deliver the messages of the second nor ever free them.

    peer port     Admits the keys of verified node certificates. The User-Id is the key (Z85), not
                  the node's name, because the name that a key stands for can change while the
                  connection lasts. Other keys get status 300, after which libzmq tries again: the
                  key may be admitted later. (After a 400 it would never try again.)
    client port   Admits any key; the User-Id is the key. A client that has not shown a certificate
                  for its key yet is a guest, and may do nothing but show one.
    insecure      Both ports admit everybody, with the NULL mechanism and the User-Id "insecure".
"""

import ctypes
import os
import resource
import struct
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

import zmq
from zmq.utils import z85

from dkv.counters import Counters
from dkv.host.heap import trim_heap
from dkv.limits import MIB
from dkv.messages.messages import LogLine
from dkv.security.certificate import PUBLIC_KEY_BYTES
from dkv_actors.net.connections import Connection, Connections, KeyHolder, trust_all
from dkv_actors.net.descriptors import SocketHandle, capacity_advice, is_traffic_counted, compute_connection_limits, read_traffic
from dkv_actors.net.mailbox import Context, has_more
from dkv_actors.net.rejection_counter import RejectionCounter
from dkv_actors.net.sockets import AFFINITIES, CLIENT_DOMAIN, PEER_DOMAIN, ZAP_HANDLER
from dkv_actors.net.unread_limit import select_connections_to_close

# Unread messages are checked by the processor time of the process, because nothing arrives without
# it. A check takes 3 µs per connection.
_CHECK_PAUSE_FACTOR = 20  # checks take at most 1/20 of it,
_CHECK_PAGES = 16 * MIB // resource.getpagesize()  # unless the process takes so much new memory
# how long the thread sleeps: after a check, and otherwise
_BUSY_POLL_MS = 10
_IDLE_POLL_MS = 50
_NOT_COUNTED = (
    "this system does not count the bytes of a TCP connection (tried on 127.0.0.1), so whoever "
    "reaches a port can fill this node's memory; run it on Linux 4.1 or later, without a sandbox"
)
_UNREACHABLE_ENDPOINT = "ipc:///dev/null"  # an attempt to connect fails at once
_EVENT = struct.Struct("=HI")  # a monitor's message: the kind of event, and the descriptor
_ID_PROPERTY = b"\x08Identity"  # a property's name after its length, as in ZMTP 3.1


def seed_ids() -> None:
    """Make the numbers that libzmq gives to connections start at a random value. Call this before
    the first context is created."""
    ctypes.CDLL(None).srand(int.from_bytes(os.urandom(4), "big"))


class _Barrier:
    """Tells when an I/O thread has finished what it is doing now. The thread gets one more job, a
    connection that fails, and reports that."""

    def __init__(self, context: Context) -> None:
        self._socket = context.socket(zmq.PUSH)
        self._socket.set(zmq.LINGER, 0)
        self._socket.set(zmq.IMMEDIATE, 1)
        self._socket.set(zmq.RECONNECT_IVL, 2**30)  # one attempt, so one report
        self._socket.monitor("inproc://dkv/barrier", zmq.EVENT_CONNECT_RETRIED)
        self._reports = _connect_monitor(context, "inproc://dkv/barrier")

    def wait(self, affinity: int, while_waiting: Callable[[], None]) -> None:
        """Wait for the I/O thread with this affinity. If that takes long, call `while_waiting`."""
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
    """The handler and its thread. `peers` maps Curve public keys (32 bytes) to node names. To
    change it, assign a new mapping; never modify the old one, which this thread reads."""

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
        """`files`: how many files this process may open. `holder_of` tells who has shown a key's
        certificate. `say` takes lines for the node's log."""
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
                client_limits, get_key_holder, accepts_any_id=insecure, monitor_endpoint="inproc://dkv/client/events"
            ),
        }
        self.rejections = RejectionCounter()
        self._max_open_files = max_open_files
        self._log = log
        self._socket_handle = SocketHandle()
        self._backlog_closures = RejectionCounter()
        self._next_check_cpu_s = 0.0  # processor time at which unread messages are checked next,
        self._next_check_faults = 0  # or this count of `_count_page_faults`
        self._deferred_requests: list[list[bytes]] = []  # requests of keys that are barred (`Connections`)
        if log is not None and not is_traffic_counted():
            log(LogLine("warning", "unprotected", _NOT_COUNTED))
        self.incoming_peers: dict[str, str] = {}  # see `PeerLinks`, which removes them
        self._socket = context.socket(zmq.ROUTER)
        self._socket.set(zmq.LINGER, 0)
        self._socket.bind(ZAP_HANDLER)
        self._barrier = _Barrier(context)
        self._monitors = {
            _connect_monitor(context, connections.monitor_endpoint): connections
            for connections in self.connections.values()
        }

    def status(self) -> dict[str, int]:
        """The numbers of connections, for `status` and metrics. Any thread may call this."""
        clients = self.connections[CLIENT_DOMAIN]
        return {
            "peers": len(self.connections[PEER_DOMAIN]),
            "clients": len(clients),
            "clients_max": clients.limits.capacity,
            "full": int(self.rejections.is_recent(_now_us())),
        }

    def run(self) -> None:
        """Serve until the context is terminated."""
        poller = zmq.Poller()
        for each in (self._socket, *self._monitors):
            poller.register(each, zmq.POLLIN)
        try:
            while True:
                is_due = time.process_time() >= self._next_check_cpu_s or _count_page_faults() >= self._next_check_faults
                if is_due:
                    self._enforce_unread_limits()
                if poller.poll(_BUSY_POLL_MS if is_due else _IDLE_POLL_MS) or self._deferred_requests:
                    self._serve()
        except zmq.ContextTerminated:
            for each in (self._socket, *self._monitors):
                each.close()
            self._barrier.close()
            self._socket_handle.close()

    def _serve(self) -> None:
        """Handle all waiting requests and events. New connections must be recorded before ids are
        issued (see `Connections`)."""
        requests = self._deferred_requests
        self._deferred_requests = []
        while has_more(self._socket):
            requests.append(self._socket.recv_multipart())
        for domain, affinity in AFFINITIES.items():
            if any(domain in frames for frames in requests):
                self._barrier.wait(affinity, self._enforce_unread_limits)
        self._read_events()
        for frames in requests:
            self._handle_request(frames)
        for connections in self.connections.values():
            while connections.to_close:
                self._close_connection(connections, connections.to_close.popleft())

    def _read_events(self) -> None:
        """Record which connections have opened and closed. libzmq reports nothing of those that end
        with their listener. (A listener that could not bind closes too, but has no endpoint.)"""
        for monitor, connections in self._monitors.items():
            while has_more(monitor):
                header, endpoint = monitor.recv_multipart()
                event, descriptor = _EVENT.unpack(header)
                if event == zmq.EVENT_ACCEPTED:
                    if not connections.add(descriptor, _now_us()):
                        self._record_rejection()
                elif event == zmq.EVENT_DISCONNECTED:
                    connections.remove(descriptor)
                elif event == zmq.EVENT_CLOSED and endpoint:
                    for each in connections.all():
                        connections.remove(each.descriptor)

    def _close_connection(self, connections: Connections, connection: Connection) -> str:
        """End a connection, and return the address of its other side; empty if it had ended. This
        never affects another connection that has got its descriptor since.

        While the descriptor is held, the system cannot reuse it. If it was reused before, the
        events show it, because libzmq reports the end of a connection before it closes it."""
        address = ""
        with suppress(OSError):  # it has ended by itself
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
        """End connections that have too much unread, so that they do not fill the memory."""
        start_s = time.thread_time()
        self._next_check_faults = _count_page_faults() + _CHECK_PAGES
        to_close = [
            (connections, each)
            for connections in self.connections.values()
            for each in select_connections_to_close(connections, read_traffic, _now_us())
        ]
        pause_s = max(_BUSY_POLL_MS / 1_000, _CHECK_PAUSE_FACTOR * (time.thread_time() - start_s))
        self._next_check_cpu_s = time.process_time() + (0 if to_close else pause_s)
        for connections, each in to_close:
            if address := self._close_connection(connections, each):
                self.counters.add("connections_ended_unread")
                if self._backlog_closures.add(_now_us()) and self._log is not None:
                    message = f"{address} has sent more than this node could read, and was cut off"
                    self._log(LogLine("warning", "unread", message))
        if to_close:
            trim_heap()

    # -- handshakes ------------------------------------------------------------------------------
    def _handle_request(self, frames: list[bytes]) -> None:
        if len(frames) == 2:  # not a request: a port woke this thread to end a connection
            return
        try:
            *route, empty, version, request, domain, address, _identity, mechanism = frames[:8]
            credentials = frames[8:]
        except ValueError:
            self.counters.add("zap_malformed")
            return
        status = b"400"
        text = b"not admitted"
        user_id = b""
        if version == b"1.0" and not empty:
            status, text, user_id = self._authenticate(domain, address, mechanism, credentials)
        if status == b"200" and self.connections[domain].is_blocked(user_id.decode()):
            self._deferred_requests.append(frames)
            return
        is_client = status == b"200" and domain == CLIENT_DOMAIN
        if is_client and not self._admit_client(user_id.decode()):
            status = b"500"
            text = b"full"
            user_id = b""
        properties = self._generate_id_property(domain) if status == b"200" else b""
        self.counters.add(f"zap_{domain.decode('ascii', 'replace')}_{status.decode()}")
        self._socket.send_multipart([*route, b"", b"1.0", request, status, text, user_id, properties])

    def _generate_id_property(self, domain: bytes) -> bytes:
        """A new routing id, as a property in ZMTP's format."""
        routing_id = self.connections[domain].generate_id()
        return _ID_PROPERTY + struct.pack(">I", len(routing_id)) + routing_id

    def _admit_client(self, user_id: str) -> bool:
        """Whether one more client may connect. If not, this is logged."""
        key = "" if self._insecure else user_id  # without security all clients have the same User-Id
        is_admitted = self.connections[CLIENT_DOMAIN].admit(key, _now_us())
        if not is_admitted:
            self._record_rejection()
        return is_admitted

    def _record_rejection(self) -> None:
        if self.rejections.add(_now_us()) and self._log is not None:
            count = len(self.connections[CLIENT_DOMAIN])
            message = f"{count} clients are connected, new ones are refused"
            self._log(LogLine("warning", "connections_full", f"{message}: {capacity_advice(self._max_open_files)}"))

    def _authenticate(
        self, domain: bytes, address: bytes, mechanism: bytes, credentials: list[bytes]
    ) -> tuple[bytes, bytes, bytes]:
        if self._insecure:
            good = mechanism == b"NULL"
            return (b"200", b"OK", b"insecure") if good else (b"400", b"no security here", b"")
        if mechanism != b"CURVE" or [len(each) for each in credentials] != [PUBLIC_KEY_BYTES]:
            return b"400", b"CURVE is required", b""
        key = credentials[0]
        user_id = bytes(z85.encode(key))
        if domain == CLIENT_DOMAIN:
            return b"200", b"OK", user_id
        name = self.peers.get(key) if domain == PEER_DOMAIN else None
        if name is None:
            return b"300", b"not a member's key, for now", b""
        self.incoming_peers[name] = address.decode("ascii", "replace").removeprefix("::ffff:")
        return b"200", b"OK", user_id


def _connect_monitor(context: Context, address: str) -> "zmq.Socket[bytes]":
    """A socket for the events of a port's monitor. Its queue has no limit, because libzmq's I/O
    thread would wait for room in it."""
    monitor = context.socket(zmq.PAIR)
    monitor.set(zmq.LINGER, 0)
    monitor.set(zmq.RCVHWM, 0)
    monitor.connect(address)
    return monitor


def _count_page_faults() -> int:
    """How many pages of memory this process has begun to use since its start."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


def _now_us() -> int:
    return time.monotonic_ns() // 1_000
