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
from dkv_actors.net.descriptors import Grip, advice, is_traffic_counted, share_out, traffic_of
from dkv_actors.net.mailbox import Context, has_more
from dkv_actors.net.refusals import Refusals
from dkv_actors.net.sockets import AFFINITIES, CLIENT_DOMAIN, PEER_DOMAIN, ZAP_HANDLER
from dkv_actors.net.unread_limit import overfull

# Unread messages are checked by the processor time of the process, because nothing arrives without
# it. A check takes 3 µs per connection.
_CHECK_SHARE = 20  # checks take at most 1/20 of it,
_CHECK_PAGES = 16 * MIB // resource.getpagesize()  # unless the process takes so much new memory
# how long the thread sleeps: after a check, and otherwise
_BUSY_MS = 10
_IDLE_MS = 50
_NOT_COUNTED = (
    "this system does not count the bytes of a TCP connection (tried on 127.0.0.1), so whoever "
    "reaches a port can fill this node's memory; run it on Linux 4.1 or later, without a sandbox"
)
_NOWHERE = "ipc:///dev/null"  # an attempt to connect fails at once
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
        self._reports = _listen(context, "inproc://dkv/barrier")

    def wait(self, affinity: int, meanwhile: Callable[[], None]) -> None:
        """Wait for the I/O thread with this affinity. If that takes long, call `meanwhile`."""
        self._socket.set(zmq.AFFINITY, affinity)
        self._socket.connect(_NOWHERE)
        while not self._reports.poll(_BUSY_MS):
            meanwhile()
        self._reports.recv_multipart()
        self._socket.disconnect(_NOWHERE)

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
        files: int = 1_024,
        holder_of: Callable[[str], KeyHolder | None] = trust_all,
        say: Callable[[LogLine], None] | None = None,
    ) -> None:
        """`files`: how many files this process may open. `holder_of` tells who has shown a key's
        certificate. `say` takes lines for the node's log."""
        super().__init__(name="zap", daemon=True)
        self.peers = peers
        self.counters = Counters()
        self._insecure = insecure
        of_peers, of_clients = share_out(files)
        self.connections = {
            PEER_DOMAIN: Connections(
                of_peers, takes_any_id=insecure, events="inproc://dkv/peer/events"
            ),
            CLIENT_DOMAIN: Connections(
                of_clients, holder_of, takes_any_id=insecure, events="inproc://dkv/client/events"
            ),
        }
        self.refusals = Refusals()
        self._files = files
        self._say = say
        self._grip = Grip()
        self._overfull = Refusals()
        self._check_s = 0.0  # processor time at which unread messages are checked next,
        self._check_pages = 0  # or this count of `_new_pages`
        self._waiting: list[list[bytes]] = []  # requests of keys that are barred (`Connections`)
        if say is not None and not is_traffic_counted():
            say(LogLine("warning", "unprotected", _NOT_COUNTED))
        self.arrivals: dict[str, str] = {}  # see `PeerLinks`, which removes them
        self._socket = context.socket(zmq.ROUTER)
        self._socket.set(zmq.LINGER, 0)
        self._socket.bind(ZAP_HANDLER)
        self._barrier = _Barrier(context)
        self._monitors = {
            _listen(context, connections.events): connections
            for connections in self.connections.values()
        }

    def facts(self) -> dict[str, int]:
        """The numbers of connections, for `status` and metrics. Any thread may call this."""
        clients = self.connections[CLIENT_DOMAIN]
        return {
            "peers": len(self.connections[PEER_DOMAIN]),
            "clients": len(clients),
            "clients_max": clients.places.taken,
            "full": int(self.refusals.is_going_on(_now_us())),
        }

    def run(self) -> None:
        """Serve until the context is terminated."""
        poller = zmq.Poller()
        for each in (self._socket, *self._monitors):
            poller.register(each, zmq.POLLIN)
        try:
            while True:
                is_due = time.process_time() >= self._check_s or _new_pages() >= self._check_pages
                if is_due:
                    self._end_overfull()
                if poller.poll(_BUSY_MS if is_due else _IDLE_MS) or self._waiting:
                    self._serve()
        except zmq.ContextTerminated:
            for each in (self._socket, *self._monitors):
                each.close()
            self._barrier.close()
            self._grip.close()

    def _serve(self) -> None:
        """Handle all waiting requests and events. New connections must be recorded before ids are
        issued (see `Connections`)."""
        requests = self._waiting
        self._waiting = []
        while has_more(self._socket):
            requests.append(self._socket.recv_multipart())
        for domain, affinity in AFFINITIES.items():
            if any(domain in frames for frames in requests):
                self._barrier.wait(affinity, self._end_overfull)
        self._read_events()
        for frames in requests:
            self._answer(frames)
        for connections in self.connections.values():
            while connections.unwanted:
                self._hang_up(connections, connections.unwanted.popleft())

    def _read_events(self) -> None:
        """Record which connections have opened and closed. libzmq reports nothing of those that end
        with their listener. (A listener that could not bind closes too, but has no endpoint.)"""
        for monitor, connections in self._monitors.items():
            while has_more(monitor):
                header, endpoint = monitor.recv_multipart()
                event, descriptor = _EVENT.unpack(header)
                if event == zmq.EVENT_ACCEPTED:
                    if not connections.enter(descriptor, _now_us()):
                        self._turn_away()
                elif event == zmq.EVENT_DISCONNECTED:
                    connections.leave(descriptor)
                elif event == zmq.EVENT_CLOSED and endpoint:
                    for each in connections.all():
                        connections.leave(each.descriptor)

    def _hang_up(self, connections: Connections, connection: Connection) -> str:
        """End a connection, and return the address of its other side; empty if it had ended. This
        never affects another connection that has got its descriptor since.

        While the descriptor is held, the system cannot reuse it. If it was reused before, the
        events show it, because libzmq reports the end of a connection before it closes it."""
        address = ""
        with suppress(OSError):  # it has ended by itself
            self._grip.hold(connection.descriptor)
            try:
                self._read_events()
                if connection.is_open:
                    connections.leave(connection.descriptor)
                    address = self._grip.whose()
                    self._grip.end()
            finally:
                self._grip.let_go()
        return address

    def _end_overfull(self) -> None:
        """End connections that have too much unread, so that they do not fill the memory."""
        began_s = time.thread_time()
        self._check_pages = _new_pages() + _CHECK_PAGES
        found = [
            (connections, each)
            for connections in self.connections.values()
            for each in overfull(connections, traffic_of, _now_us())
        ]
        pause_s = max(_BUSY_MS / 1_000, _CHECK_SHARE * (time.thread_time() - began_s))
        self._check_s = time.process_time() + (0 if found else pause_s)
        for connections, each in found:
            if address := self._hang_up(connections, each):
                self.counters.add("connections_ended_unread")
                if self._overfull.add(_now_us()) and self._say is not None:
                    message = f"{address} has sent more than this node could read, and was cut off"
                    self._say(LogLine("warning", "unread", message))
        if found:
            trim_heap()

    # -- handshakes ------------------------------------------------------------------------------
    def _answer(self, frames: list[bytes]) -> None:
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
        user = b""
        if version == b"1.0" and not empty:
            status, text, user = self._judge(domain, address, mechanism, credentials)
        if status == b"200" and self.connections[domain].is_barred(user.decode()):
            self._waiting.append(frames)
            return
        is_client = status == b"200" and domain == CLIENT_DOMAIN
        if is_client and not self._has_room(user.decode()):
            status = b"500"
            text = b"full"
            user = b""
        properties = self._draw_id(domain) if status == b"200" else b""
        self.counters.add(f"zap_{domain.decode('ascii', 'replace')}_{status.decode()}")
        self._socket.send_multipart([*route, b"", b"1.0", request, status, text, user, properties])

    def _draw_id(self, domain: bytes) -> bytes:
        """A new routing id, as a property in ZMTP's format."""
        drawn = self.connections[domain].generate_id()
        return _ID_PROPERTY + struct.pack(">I", len(drawn)) + drawn

    def _has_room(self, user: str) -> bool:
        """Whether one more client may connect. If not, this is logged."""
        key = "" if self._insecure else user  # without security all clients have the same User-Id
        has_room = self.connections[CLIENT_DOMAIN].find_place(key, _now_us())
        if not has_room:
            self._turn_away()
        return has_room

    def _turn_away(self) -> None:
        if self.refusals.add(_now_us()) and self._say is not None:
            count = len(self.connections[CLIENT_DOMAIN])
            message = f"{count} clients are connected, new ones are refused"
            self._say(LogLine("warning", "connections_full", f"{message}: {advice(self._files)}"))

    def _judge(
        self, domain: bytes, address: bytes, mechanism: bytes, credentials: list[bytes]
    ) -> tuple[bytes, bytes, bytes]:
        if self._insecure:
            good = mechanism == b"NULL"
            return (b"200", b"OK", b"insecure") if good else (b"400", b"no security here", b"")
        if mechanism != b"CURVE" or [len(each) for each in credentials] != [PUBLIC_KEY_BYTES]:
            return b"400", b"CURVE is required", b""
        key = credentials[0]
        user = bytes(z85.encode(key))
        if domain == CLIENT_DOMAIN:
            return b"200", b"OK", user
        name = self.peers.get(key) if domain == PEER_DOMAIN else None
        if name is None:
            return b"300", b"not a member's key, for now", b""
        self.arrivals[name] = address.decode("ascii", "replace").removeprefix("::ffff:")
        return b"200", b"OK", user


def _listen(context: Context, address: str) -> "zmq.Socket[bytes]":
    """A socket for the events of a port's monitor. Its queue has no limit, because libzmq's I/O
    thread would wait for room in it."""
    monitor = context.socket(zmq.PAIR)
    monitor.set(zmq.LINGER, 0)
    monitor.set(zmq.RCVHWM, 0)
    monitor.connect(address)
    return monitor


def _new_pages() -> int:
    """How many pages of memory this process has begun to use since its start."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


def _now_us() -> int:
    return time.monotonic_ns() // 1_000
