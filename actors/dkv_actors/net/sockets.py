"""The node's TCP sockets: two ROUTERs that listen (`PeerPort`, `ClientPort`), and one DEALER per
other node (`Link`).

All socket options are set here, before bind or connect, because ZeroMQ ignores later ones. A port
also finds out which client or node sent a message: the ZAP handler (authenticator.py) has given
the connection a User-Id and a routing id. A port never serves as a mailbox too: inproc frames carry
no User-Id, so strangers could not be told from the node's own actors.
"""

import errno
import time
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Literal, NamedTuple

import zmq
from zmq.utils import z85

from dkv.counters import Counters
from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.host.resolver import Resolver, Route, look_up_with_timeout
from dkv.ids import Address
from dkv.limits import MAX_REQUESTS_PER_CONNECTION, MAX_UNAUTHENTICATED_MESSAGES, SECOND
from dkv.messages.messages import FromClient, FromPeer
from dkv_actors.net.connections import Connection, Connections
from dkv_actors.net.mailbox import NOBLOCK, SNDMORE, Budget, Context, has_more, receive, send
from dkv_actors.unsent import UnsentResponses

PEER_DOMAIN = b"peer"
CLIENT_DOMAIN = b"client"
# Each port has its own I/O thread, because a flood of clients must not delay peers.
AFFINITIES = {PEER_DOMAIN: 1, CLIENT_DOMAIN: 2}
ZAP_HANDLER = "inproc://zeromq.zap.01"  # the name is ZeroMQ's (RFC 27)
_OPENED_AND_CLOSED = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED
PEER_HWM = 256  # frames that libzmq queues for one member
_REBIND_TIMEOUT_S = 2.0
_CURVE_OVERHEAD_BYTES = 33  # added to each frame by encryption
_SKIP_BATCH_FRAMES = 32  # frames skipped per turn of a message with too many; others must not wait
_ZERO_COPY_RECV = 10  # an option of libzmq's context, for which pyzmq has no name
_NO_MESSAGES = "a program accepts connections at this address, but takes no messages"
_LOOKUP_INTERVAL_US = 1 * SECOND  # between address look-ups for a link that takes no frames
_EAGER_LOOKUP_US = 3 * SECOND  # after a sign that a member may have moved, each `Link.check` looks it up
_FAILURE_WINDOW_US = 3 * SECOND  # a link is down if it refuses frames for so long; older failures say nothing


class KeyPair(NamedTuple):
    """A Curve key pair, in Z85 text, as ZeroMQ expects it."""

    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        return f"KeyPair(public={self.public!r})"  # without the secret key


KeyProvider = Callable[[], KeyPair | None]  # returns the current keys: they can change while a node runs


def _set_tcp_options(socket: "zmq.Socket[bytes]", max_frame_bytes: int) -> None:
    """Set the options that all TCP sockets share.

    ZeroMQ's heartbeats stay off: libzmq (4.3.5 and before) aborts the process (`!_io_error`) when a
    connection ends while its pipe is full and its heartbeat timer fires. This happens to a node
    that was paused. The kernel ends dead connections instead: a busy one when sent data is not
    acknowledged within 3 s, an idle one by keep-alives.
    """
    for option, value in (
        (zmq.LINGER, 0),
        (zmq.MAXMSGSIZE, max_frame_bytes),
        (zmq.HANDSHAKE_IVL, 3_000),
        (zmq.TCP_MAXRT, 3_000),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, 3),
        (zmq.TCP_KEEPALIVE_INTVL, 1),
        (zmq.TCP_KEEPALIVE_CNT, 3),
    ):
        socket.set(option, value)


def _resolve_listen_addresses(address: Address) -> tuple[str, ...]:
    """The numeric addresses to listen on: for a host name, each of its IP addresses; for "all
    interfaces", one socket for IPv6 and IPv4 (IPv4 alone on a machine without IPv6)."""
    if address.host in ("", "::"):
        return (f"*:{address.port}",)
    return (str(address),) if address.is_ip else look_up_with_timeout(address)


class Port:
    """A ROUTER that listens on TCP, so strangers can reach it. Without keys nothing is encrypted,
    but the ZAP handler still decides about each connection."""

    def __init__(
        self,
        context: Context,
        address: Address,
        domain: bytes,
        keys: KeyProvider,
        max_frame_bytes: int,
        counters: Counters,
        connections: Connections,
    ) -> None:
        self.counters = counters
        self.connections = connections
        self._is_skipping = False  # a message with too many frames is being skipped, in parts
        self._skipped_sender: Connection | None = None  # its sender
        # The keys of closed connections whose messages are being discarded, by routing id. New
        # clients may be waiting for that, so it must not take a full look-up for each message.
        self._closed_user_ids: dict[bytes, str] = {}
        self._address = address
        self._keys = keys
        self._bound_keys = keys()
        self._frame_overhead = 0 if self._bound_keys is None else _CURVE_OVERHEAD_BYTES
        # Else a frame of a few bytes that arrives alone keeps a buffer of 8 KiB until it is read.
        context.set(_ZERO_COPY_RECV, 0)
        self.socket = context.socket(zmq.ROUTER)
        _set_tcp_options(self.socket, max_frame_bytes)
        self.socket.set(zmq.ROUTER_MANDATORY, 1)
        # libzmq accepts all that wait here before the ZAP handler can end those that are too many.
        self.socket.set(zmq.BACKLOG, min(512, connections.limits.margin))
        self.socket.set(zmq.SNDHWM, MAX_REQUESTS_PER_CONNECTION)  # a reply for each
        # No limit: libzmq aborts the process (`!_io_error`) when a connection has ended while its
        # pipe was full, and it then reads a heartbeat of that connection. It would not count the
        # parts of a message anyway. actors/dkv_actors/net/unread_limit.py limits what waits there.
        self.socket.set(zmq.RCVHWM, 0)
        self.socket.set(zmq.AFFINITY, AFFINITIES[domain])
        self.socket.set(zmq.ZAP_DOMAIN, domain)
        self.socket.set(zmq.ZAP_ENFORCE_DOMAIN, 1)  # without a ZAP handler, refuse everybody
        if domain == CLIENT_DOMAIN:
            self.socket.set(zmq.LINGER, 500)  # a stopping node's last replies
        if connections.monitor_endpoint:
            self.socket.monitor(connections.monitor_endpoint, _OPENED_AND_CLOSED)
        self._bind(0)
        self._zap_handler = context.socket(zmq.DEALER)
        self._zap_handler.set(zmq.LINGER, 0)
        self._zap_handler.connect(ZAP_HANDLER)

    def _bind(self, retry_s: float) -> None:
        """Listen with the current keys. Retry for `retry_s` while an address is still in use.
        Raises `Fault` (port taken) if it cannot listen."""
        if self._bound_keys is not None:
            self.socket.set(zmq.CURVE_SERVER, 1)
            self.socket.set(zmq.CURVE_SECRETKEY, self._bound_keys.secret)
        self._endpoints: list[str] = []
        try:
            for ip in _resolve_listen_addresses(self._address):
                self._bind_one(ip, time.monotonic() + retry_s)
            if not self._endpoints:
                raise Misconfigured("this machine has no such address")
        except (zmq.ZMQError, Misconfigured) as error:
            self.socket.close()
            message = f"cannot listen on {self._address}: {getattr(error, 'strerror', error)}"
            raise FatalError(ExitCode.PORT_TAKEN, message) from error

    def _bind_one(self, ip: str, deadline_s: float) -> None:
        """Listen on one address. Retry while it is in use, because an address that this socket has
        just left becomes free only a moment later. Skip an address that this machine does not
        have: the host name may have others."""
        self.socket.set(zmq.IPV6, int(ip[0] in "*["))
        while True:
            try:
                self.socket.bind(f"tcp://{ip}")
                self._endpoints.append(str(self.socket.get_string(zmq.LAST_ENDPOINT)))
                return
            except zmq.ZMQError as error:
                if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    return
                if error.errno != zmq.EADDRINUSE or time.monotonic() >= deadline_s:
                    raise
                time.sleep(0.005)

    def reload_keys(self) -> None:
        """Listen again if the keys have changed. libzmq ends all connections of the old listener
        (measured); peers and clients that know the new key reconnect by themselves."""
        keys = self._keys()
        if keys == self._bound_keys:
            return
        self._bound_keys = keys
        for endpoint in self._endpoints:
            self.socket.unbind(endpoint)
        self._bind(_REBIND_TIMEOUT_S)

    def receive(self) -> tuple[Connection, bytes] | None:
        """Read one message: (its connection, its frame), or None if it must be ignored. Raises
        `zmq.Again` when no message is waiting."""
        if self._is_skipping:
            self._skip_frames()
            return None
        socket = self.socket
        routing_id: bytes = receive(socket, NOBLOCK)  # on a ROUTER more frames always follow it
        part = receive(socket, NOBLOCK, False)  # a Frame's `more` is the cheapest way to ask
        if self.connections.orphaned_frames and self.connections.note_read(routing_id):
            self._closed_user_ids.clear()
        if routing_id in self._closed_user_ids and not part.more:
            self.counters.add("messages_of_ended_connections")
            self._count_orphaned_frame(self._closed_user_ids[routing_id], len(part))
            return None
        frame: bytes = part.bytes
        connection = self.connections.by_id.get(routing_id) or self._identify(routing_id, part)
        self._count_frame(connection, part)
        if part.more:
            self.counters.add("messages_with_too_many_frames")
            self._is_skipping = True
            self._skipped_sender = connection
            return None
        return None if connection is None else (connection, frame)

    def _skip_frames(self) -> None:
        """Read and ignore some more frames of a message that has too many."""
        for _ in range(_SKIP_BATCH_FRAMES):
            part = receive(self.socket, NOBLOCK, False)
            self._count_frame(self._skipped_sender, part)
            if not part.more:
                self._is_skipping = False
                self._skipped_sender = None
                return

    def _count_frame(self, connection: Connection | None, part: "zmq.Frame") -> None:
        """Count a frame as read, or as remains (see `Connections`)."""
        size = len(part) + self._frame_overhead
        if connection is not None:
            connection.bytes_read += size + (9 if size > 255 else 2)
            connection.frames_read += 1
        if connection is None or not connection.is_open:
            self._count_orphaned_frame(_read_property(part, "User-Id"), size)

    def _count_orphaned_frame(self, user_id: str, size: int) -> None:
        for connection in self.connections.count_orphaned_frame(user_id, size):
            self._close_connection(connection)

    def _clear_orphaned_frames_if_idle(self) -> None:
        if self.connections.orphaned_frames and not has_more(self.socket):
            self.connections.clear_orphaned_frames()
            self._closed_user_ids.clear()

    def _identify(self, routing_id: bytes, frame: "zmq.Frame") -> Connection | None:
        """The connection that sent this message, if it is a guest's or a connection's first one;
        None if the message must be ignored.

        Two kinds of connections are ended: those with a routing id that the ZAP handler did not
        issue (an honest client reconnects at once), and guests that send too many messages, which
        would fill the memory."""
        descriptor = int(frame.get(zmq.SRCFD))
        connection = self.connections.identify(routing_id, _read_property(frame, "User-Id"), descriptor)
        if connection is None:
            self.counters.add("messages_under_a_foreign_id")
            self._close_connection(self.connections.get(descriptor))
        elif not connection.user_id:
            self.counters.add("messages_without_user")
            return None
        elif connection.unauthenticated_messages > MAX_UNAUTHENTICATED_MESSAGES:
            self.counters.add("guests_ended", int(not connection.is_closing))
            self._close_connection(connection)
            return None
        return connection

    def _close_connection(self, connection: Connection | None) -> None:
        """Ask the ZAP handler to end this connection, if it is still open."""
        if connection is not None and self.connections.request_close(connection):
            with suppress(zmq.Again):  # its queue is full, so it is awake anyway
                self._zap_handler.send(b"", zmq.NOBLOCK)

    def close(self) -> None:
        self.socket.close()
        self._zap_handler.close()


def _read_property(frame: "zmq.Frame", name: Literal["User-Id", "Peer-Address"]) -> str:
    try:
        return str(frame.get(name))
    except zmq.ZMQError:
        return ""


@lru_cache(64)
def _decode_key(user_id: str) -> bytes:
    """The Curve key (32 bytes) in a User-Id; empty on a node without security."""
    return b"" if user_id == "insecure" else bytes(z85.decode(user_id))


class PeerPort(Port):
    """Receives the messages of other nodes, one frame each."""

    def drain(self, budget: Budget) -> list[FromPeer]:
        """Read the waiting messages, within `budget`."""
        batch: list[FromPeer] = []
        size = 0
        try:
            for _ in range(budget.messages):
                message = self.receive()
                if message is None:
                    continue
                connection, frame = message
                size += len(frame)
                batch.append(FromPeer(key=_decode_key(connection.user_id), frame=frame))
                if size > budget.bytes or not has_more(self.socket):
                    break
        except zmq.Again:
            pass
        self._clear_orphaned_frames_if_idle()
        return batch


class ClientPort(Port):
    """Receives clients' messages and sends their replies."""

    def __init__(
        self,
        context: Context,
        address: Address,
        domain: bytes,
        keys: KeyProvider,
        max_frame_bytes: int,
        counters: Counters,
        connections: Connections,
        unsent: UnsentResponses,
    ) -> None:
        """`unsent` counts the bytes of replies that ZeroMQ still holds."""
        super().__init__(context, address, domain, keys, max_frame_bytes, counters, connections)
        self.unsent = unsent
        self.socket.copy_threshold = 0  # a frame sent as a mark must never be copied

    def _identify(self, routing_id: bytes, frame: "zmq.Frame") -> Connection | None:
        """As for every port, but nobody would hear the answers to what an ended connection sent."""
        connection = super()._identify(routing_id, frame)
        if connection is None:
            return None
        if self.connections.monitor_endpoint and not connection.is_open:
            self.counters.add("messages_of_ended_connections")
            if self._bound_keys is not None:  # without security, a client may use an id again
                self._closed_user_ids[routing_id] = connection.user_id
            return None
        connection.address = _read_property(frame, "Peer-Address").removeprefix("::ffff:")
        return connection

    def close_connections(self, user_ids: frozenset[str]) -> None:
        """End the connections that have sent something with one of these keys."""
        for connection in self.connections.all():
            if connection.user_id in user_ids:
                self._close_connection(connection)

    def drain(self, budget: Budget) -> list[FromClient]:
        """Read the waiting messages, within `budget`."""
        batch: list[FromClient] = []
        size = 0
        try:
            for count in range(budget.messages):
                if message := self.receive():
                    connection, frame = message
                    size += len(frame)
                    batch.append(
                        FromClient(
                            client=connection.id,
                            user_id=connection.user_id,
                            frame=frame,
                            address=connection.address,
                        )
                    )
                if size > budget.bytes or not (count or has_more(self.socket)):
                    break
        except zmq.Again:
            pass
        self._clear_orphaned_frames_if_idle()
        return batch

    def send(self, routing_id: bytes, frame: bytes) -> None:
        """Send a frame of replies. It is dropped, and counted, if the client is slow or gone."""
        must_track = self.unsent.add(routing_id, len(frame))
        try:
            send(self.socket, routing_id, NOBLOCK | SNDMORE)
            if must_track:  # not copied, so that ZeroMQ reports when it has released the frame
                self.unsent.track(routing_id, send(self.socket, frame, NOBLOCK, False, True))
                for evicted in self.unsent.evict(self.unsent.principals[routing_id]):
                    self.counters.add("connections_ended_unsent")
                    self._close_connection(self.connections.by_id.get(evicted))
            else:
                send(self.socket, frame, NOBLOCK)
        except zmq.Again:
            self.counters.add("replies_dropped_client_slow")
        except zmq.ZMQError:
            self.counters.add("replies_dropped_client_gone")


class Link:
    """A DEALER to another node's peer port. It follows the node when its address changes, and
    queues nothing while there is no connection.

    A link that is down looks the host name up every second, also if nobody sends: followers write
    to each other only in an election, and must be connected by then. Name servers learn of a move
    late. So if the member has connected to this node and its name still leads nowhere a second
    later, the link tries the IP address from which it came. Whoever answers must prove its key.

    Nothing reads what the other side sends back, so libzmq would keep it all. A member is trusted
    not to send. If `is_distrusted`, only the newest frame of each direction is kept."""

    def __init__(
        self,
        context: Context,
        resolver: Resolver,
        address: str,
        keys: KeyPair | None,
        server_key: bytes,
        max_frame_bytes: int,
        is_distrusted: bool = False,
    ) -> None:
        self.target = (address, server_key, keys)
        self.is_distrusted = is_distrusted
        self.down_since_us = 0  # since when every frame was refused; 0: the link works
        self._last_failure_us = 0  # when a frame was last refused
        self._failure_reason = ""  # the reason, as soon as a look-up has found one
        self._context = context
        self._keys = keys
        self._max_frame_bytes = max_frame_bytes
        self._route = Route(resolver, address)
        self._socket: zmq.Socket[bytes] | None = None
        self._next_lookup_us = 0  # when to look up the address again
        self._eager_until_us = 0
        self._is_probing = False  # whether the latest look-up also tries to connect
        # whence and when the member last connected
        self._incoming_ip = ""
        self._incoming_us = -_EAGER_LOOKUP_US
        self._connect(self._route.ip)

    def _connect(self, ip: str) -> None:
        """Open a new connection. If no IP address is known yet or no socket can be opened, there is
        none until `poll` tries again."""
        self.close()
        self._socket_error = ""
        self._ip = ip
        if ip:
            try:
                self._socket = self._context.socket(zmq.DEALER)
                self._dial(self._socket, ip)
            except zmq.ZMQError as error:
                self.close()
                self._socket_error = f"no connection can be opened: {error.strerror or error}"

    def _dial(self, socket: "zmq.Socket[bytes]", ip: str) -> None:
        _set_tcp_options(socket, self._max_frame_bytes)
        socket.set(zmq.AFFINITY, AFFINITIES[PEER_DOMAIN])
        socket.set(zmq.IMMEDIATE, 1)
        socket.set(zmq.CONFLATE, int(self.is_distrusted))
        socket.set(zmq.SNDHWM, PEER_HWM)
        socket.set(zmq.RECONNECT_IVL, 100)
        socket.set(zmq.RECONNECT_IVL_MAX, 2_000)
        socket.set(zmq.CONNECT_TIMEOUT, 2_000)
        socket.set(zmq.IPV6, int(ip.startswith("[")))
        if self._keys is not None:
            socket.set(zmq.CURVE_PUBLICKEY, self._keys.public)
            socket.set(zmq.CURVE_SECRETKEY, self._keys.secret)
            socket.set(zmq.CURVE_SERVERKEY, self.target[1])
        socket.connect(f"tcp://{ip}")

    def send(self, frame: bytes) -> bool:
        """Send a frame. Returns whether ZeroMQ took it; Raft repairs the loss of one."""
        if self._socket is None:
            return False
        try:
            send(self._socket, frame, NOBLOCK)
        except zmq.Again:
            return False
        return True

    @property
    def is_up(self) -> bool:
        """Whether ZeroMQ would take a frame."""
        return self._socket is not None and bool(int(self._socket.get(zmq.EVENTS)) & zmq.POLLOUT)

    # -- finding the node again ------------------------------------------------------------------
    def note_incoming_connection(self, host: str, now_us: int) -> None:
        """The member has just connected to this node from the IP address `host`, so it is running.
        If the link is down, connect now: ZeroMQ would wait before its next attempt. But not
        twice in a row, or two distant nodes could break off each other's handshakes for ever."""
        is_first = now_us - self._incoming_us > _EAGER_LOOKUP_US
        self._incoming_ip = self._route.with_host(host)
        self._incoming_us = now_us
        self._eager_until_us = now_us + _EAGER_LOOKUP_US
        if is_first and not self.is_up:
            self._connect(self._route.ip)
            self._next_lookup_us = now_us + _LOOKUP_INTERVAL_US
            self._start_lookup()

    def note_send_failure(self, now_us: int) -> None:
        """Note that a frame was refused. The first one after a pause is a sign of a move."""
        if not self.down_since_us or now_us - self._last_failure_us > _FAILURE_WINDOW_US:
            self.down_since_us = now_us
            self._failure_reason = ""
            self._next_lookup_us = now_us + _LOOKUP_INTERVAL_US
            self._eager_until_us = now_us + _EAGER_LOOKUP_US
        self._last_failure_us = now_us

    def is_failing(self, now_us: int) -> bool:
        """Whether it refuses the frames that are being sent."""
        return self.down_since_us > 0 and now_us - self._last_failure_us < _FAILURE_WINDOW_US

    def check(self, now_us: int) -> None:
        """Look the address up again if it is time: the host may have moved, or have several
        addresses of which this one does not answer. A link to a host that has vanished seems up for
        some seconds; the sign is that the member comes from elsewhere."""
        is_eager = now_us < self._eager_until_us
        if self.is_up:
            self._next_lookup_us = now_us + _LOOKUP_INTERVAL_US
            if is_eager and self._incoming_ip not in ("", self._ip):
                self._start_lookup(keep_current=True)
        elif now_us >= self._next_lookup_us and not self.is_resolving:
            self._next_lookup_us = now_us + _LOOKUP_INTERVAL_US
            self._start_lookup(probe=self.is_failing(now_us) and not is_eager)
        elif is_eager:
            self._start_lookup(keep_current=True)

    def _start_lookup(self, *, probe: bool = False, keep_current: bool = False) -> None:
        self._is_probing = probe
        self._route.refresh(probe=probe, keep_current=keep_current)

    @property
    def is_resolving(self) -> bool:
        return self._route.is_resolving

    def poll(self, now_us: int) -> None:
        """If a look-up has finished, connect to the best IP address, unless this link uses it
        already; and keep the reason why the link is down."""
        route = self._route
        if not route.poll():
            return
        ip = route.ip
        if self.is_up:
            ip = ip if ip == self._incoming_ip else self._ip  # another name server may be behind
        elif self._incoming_ip and _LOOKUP_INTERVAL_US <= now_us - self._incoming_us < _EAGER_LOOKUP_US:
            ip = self._incoming_ip
        if ip != self._ip or self._socket is None:
            self._connect(ip)
        if self._is_probing:
            reason = self._socket_error or route.error or _NO_MESSAGES
            if self.down_since_us and reason == _NO_MESSAGES != self._failure_reason:
                self.down_since_us = now_us  # the host accepts connections now: allow for a handshake
            self._failure_reason = reason

    def failure_reason(self, now_us: int) -> str:
        """Why the link is down, for a log line; empty unless it refused frames both before and
        within the last 3 s."""
        is_down = self.is_failing(now_us) and self.down_since_us < now_us - _FAILURE_WINDOW_US
        return f"{self.target[0]}: {self._failure_reason}" if is_down and self._failure_reason else ""

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
