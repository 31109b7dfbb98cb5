"""The node's TCP sockets: a ROUTER each for peers and for clients, and a DEALER per other member.

All socket options are set before bind or connect, because ZeroMQ ignores later changes.

A `Port` wraps a ROUTER, and a `Link` wraps a DEALER. A port identifies the sender of a message by
the User-Id and routing id of its connection. Both are assigned by the handler for ZAP, the ZeroMQ
Authentication Protocol (see `authenticator`).

The node's own components (actors) never send each other messages through a port. Their inproc
frames have no User-Id, so they would look like the frames of an unauthenticated sender.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Literal, NamedTuple

import zmq
import zmq.utils.garbage  # pyzmq would import this when it first sends a frame without copying it.
from zmq.utils import z85

from dkv._errors import ExitCode, FatalError, Misconfigured
from dkv._host.resolver import Resolver, Route
from dkv._host.tcp_port import check_unused, describe_listen_error, find_local_ips
from dkv._ids import Address
from dkv._limits import SECOND
from dkv_actors.core.counters import Counters
from dkv_actors.core.limits import MAX_REQUESTS_PER_CONNECTION
from dkv_actors.core.messages.messages import FromClient, FromPeer
from dkv_actors.core.unsent import UnsentResponses
from dkv_actors.runtime.net.connections import Connection, Connections
from dkv_actors.runtime.net.mailbox import (
    NOBLOCK,
    SNDMORE,
    Context,
    ReadLimit,
    has_more,
    receive,
    send,
)

MAX_UNAUTHENTICATED_MESSAGES = 100  # A connection that sends more is closed.

PEER_DOMAIN = b"peer"
CLIENT_DOMAIN = b"client"
# Each port has its own I/O thread, because a flood of clients must not delay peers.
AFFINITIES = {PEER_DOMAIN: 1, CLIENT_DOMAIN: 2}
ZAP_HANDLER = "inproc://zeromq.zap.01"  # Fixed by ZeroMQ RFC 27.
# High-water mark: the number of frames that libzmq queues per member. Windows limit the large ones.
# Thousands of small ones can queue behind those on a slow link, and must not displace the next.
PEER_HWM = 8_192
_MONITORED_EVENTS = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED
_REBIND_TIMEOUT_S = 2.0
_CURVE_OVERHEAD_BYTES = 33  # Added to each frame by encryption.
# Multipart messages are discarded in batches, so that a huge one cannot stall the event loop.
_SKIP_BATCH_FRAMES = 32
_ZERO_COPY_RECV = 10  # A libzmq context option for which pyzmq has no constant.
_NO_HANDSHAKE_REASON = (
    "the port is open, but the peer does not respond (check that both nodes use the same CA and "
    "have each other's current certificate, that the peer is not hung, and that the address is not "
    "a proxy or published port with no node behind it)"
)
_LOOKUP_INTERVAL_US = 1 * SECOND  # The time between DNS lookups while a link is down.
# For this long after a sign that a member may have moved, every `Link.check` does a DNS lookup.
_EAGER_LOOKUP_US = 3 * SECOND
# A link is reported as down after sends have failed for this long. Older failures are forgotten.
_FAILURE_WINDOW_US = 3 * SECOND


class KeyPair(NamedTuple):
    """A CURVE key pair, Z85-encoded as ZeroMQ expects."""

    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        return f"KeyPair(public={self.public!r})"  # Keep the secret key out of logs.


# Returns the current keys, which may be reloaded at run time, or None in insecure mode.
KeyProvider = Callable[[], KeyPair | None]


def _set_tcp_options(socket: zmq.Socket[bytes], max_frame_bytes: int) -> None:
    """Set the options that all TCP sockets share.

    ZeroMQ's heartbeats stay off. libzmq up to 4.3.5 aborts the process (assertion `!_io_error`) if
    the heartbeat timer fires on a closed connection whose queue is full, as happens after a node
    was paused. The kernel closes dead connections instead: busy ones when data is unacknowledged
    for three seconds, and idle ones through TCP keep-alives.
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
    """Return unused `ip:port` addresses to bind. The wildcard covers IPv4, and any IPv6."""
    if address.host in ("", "::"):
        return (f"*:{address.port}",)
    ips = find_local_ips(address)
    for ip in ips:
        check_unused(ip)
    return tuple(map(str, ips))


class Port:
    """A ROUTER socket that listens on TCP, and is therefore exposed to untrusted input.

    Args:
        context: The ZeroMQ context, whose ZAP handler must already be running.
        address: Where to listen.
        domain: The ZAP domain: PEER_DOMAIN or CLIENT_DOMAIN.
        keys: Provides the port's keys. Without keys nothing is encrypted, but the ZAP handler still
            decides whether to admit each connection.
        max_frame_bytes: libzmq closes a connection that sends a larger frame.
        counters: Counts dropped messages and closed connections.
        connections: The port's connection table, which the ZAP handler maintains.

    Raises:
        FatalError: The address cannot be bound.
    """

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
        self._is_skipping = False  # Whether a multipart message is partly discarded.
        self._skipped_sender: Connection | None = None
        # Frames that are still queued after their connection has closed are called orphaned. If a
        # client leaves too many behind, its public key is blocked until the port has read and
        # discarded them all. To make that fast, this cache maps the routing id of each closed
        # connection to its User-Id, so that the sender is identified only once.
        self._closed_user_ids: dict[bytes, str] = {}
        self._address = address
        self._ips: tuple[str, ...] = ()
        self._option = (
            "--listen-client-address" if domain == CLIENT_DOMAIN else "--listen-peer-address"
        )
        self._keys = keys
        self._bound_keys = keys()
        self._frame_overhead = 0 if self._bound_keys is None else _CURVE_OVERHEAD_BYTES
        # With zero-copy receives, even a tiny frame can pin an 8 KiB buffer until it is read.
        context.set(_ZERO_COPY_RECV, 0)
        self.socket = context.socket(zmq.ROUTER)
        _set_tcp_options(self.socket, max_frame_bytes)
        self.socket.set(zmq.ROUTER_MANDATORY, 1)
        # libzmq accepts all connections in the listen backlog before the ZAP handler can close any
        # of them. The backlog is therefore limited to `margin`, the number of connections by which
        # the port may briefly exceed its capacity.
        self.socket.set(zmq.BACKLOG, min(512, connections.limits.margin))
        # This fits one response per request. Pushed events can exceed it if a client stops reading.
        # Frames are then dropped, and the client resumes its watches and retries its requests.
        self.socket.set(zmq.SNDHWM, MAX_REQUESTS_PER_CONNECTION)
        # The receive queue is unbounded, because libzmq aborts the process (`!_io_error`) if it
        # reads a heartbeat from a connection that closed while its queue was full. The limit would
        # not count the parts of a multipart message anyway. Instead, `unread_limit.py` bounds
        # memory by closing connections that have too much unread input.
        self.socket.set(zmq.RCVHWM, 0)
        self.socket.set(zmq.AFFINITY, AFFINITIES[domain])
        self.socket.set(zmq.ZAP_DOMAIN, domain)
        self.socket.set(zmq.ZAP_ENFORCE_DOMAIN, 1)  # Reject everyone if there is no ZAP handler.
        if domain == CLIENT_DOMAIN:
            self.socket.set(zmq.LINGER, 500)  # Let the last responses go out at shutdown.
        if connections.monitor_endpoint:
            self.socket.monitor(connections.monitor_endpoint, _MONITORED_EVENTS)
        self._bind(0)
        self._zap_handler = context.socket(zmq.DEALER)
        self._zap_handler.set(zmq.LINGER, 0)
        self._zap_handler.connect(ZAP_HANDLER)

    def _bind(self, retry_s: float) -> None:
        """Listen with the current keys, retrying for `retry_s` while an address is in use."""
        if self._bound_keys is not None:
            self.socket.set(zmq.CURVE_SERVER, 1)
            self.socket.set(zmq.CURVE_SECRETKEY, self._bound_keys.secret)
        self._endpoints: list[str] = []
        try:
            # The host is resolved only once, so that reloading the keys does not depend on DNS.
            self._ips = self._ips or _resolve_listen_addresses(self._address)
            for ip in self._ips:
                self._bind_one(ip, time.monotonic() + retry_s)
        except (zmq.ZMQError, OSError, Misconfigured) as error:
            self.socket.close()
            reason = (
                zmq.strerror(error.errno or 0)
                if isinstance(error, zmq.ZMQError)
                else describe_listen_error(error)
            )
            message = (
                f"cannot listen on {self._address}: {reason}; choose another address with "
                f"{self._option}"
            )
            raise FatalError(ExitCode.PORT_IN_USE, message) from error

    def _bind_one(self, ip: str, deadline_s: float) -> None:
        """Listen on one address.

        Retrying is necessary because an address becomes free only a moment after it is unbound.
        """
        self.socket.set(zmq.IPV6, int(ip[0] in "*["))
        while True:
            try:
                self.socket.bind(f"tcp://{ip}")
                self._endpoints.append(str(self.socket.get_string(zmq.LAST_ENDPOINT)))
                return
            except zmq.ZMQError as error:
                if error.errno != zmq.EADDRINUSE or time.monotonic() >= deadline_s:
                    raise
                time.sleep(0.005)

    def reload_keys(self) -> None:
        """Rebind the socket if the keys have changed.

        libzmq then closes all existing connections. Peers and clients that know the new key
        reconnect automatically.
        """
        keys = self._keys()
        if keys == self._bound_keys:
            return
        self._bound_keys = keys
        for endpoint in self._endpoints:
            self.socket.unbind(endpoint)
        self._bind(_REBIND_TIMEOUT_S)

    def receive(self) -> tuple[Connection, bytes] | None:
        """Read one message without blocking.

        Returns:
            The sender's connection and the frame, or None if the message must be ignored.

        Raises:
            zmq.Again: No message is waiting.
        """
        if self._is_skipping:
            self._skip_frames()
            return None
        socket = self.socket
        routing_id: bytes = receive(socket, NOBLOCK)  # At least one more frame always follows.
        # With copy=False the result is a Frame, whose `more` is cheaper than the RCVMORE option.
        part = receive(socket, NOBLOCK, False)
        # `note_read` returns True once all orphaned frames of some client key have been read.
        if self.connections.orphaned_frames and self.connections.note_read(routing_id):
            self._closed_user_ids.clear()
        if routing_id in self._closed_user_ids and not part.more:
            self.counters.add("messages_from_closed_connections")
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
        """Discard the next frames of a multipart message. Valid messages have a single frame."""
        for _ in range(_SKIP_BATCH_FRAMES):
            part = receive(self.socket, NOBLOCK, False)
            self._count_frame(self._skipped_sender, part)
            if not part.more:
                self._is_skipping = False
                self._skipped_sender = None
                return

    def _count_frame(self, connection: Connection | None, part: zmq.Frame) -> None:
        """Account for a frame that was read. It is orphaned if its connection has closed."""
        size = len(part) + self._frame_overhead
        if connection is not None:
            zmtp_header_bytes = 9 if size > 255 else 2
            connection.bytes_read += size + zmtp_header_bytes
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

    def _identify(self, routing_id: bytes, frame: zmq.Frame) -> Connection | None:
        """Find the connection of a new or unauthenticated sender, or None to ignore the message.

        The connection is closed if the ZAP handler did not issue its routing id, in which case a
        legitimate client simply reconnects. It is also closed if it sends too many messages without
        authenticating, because those could exhaust memory.
        """
        descriptor = int(frame.get(zmq.SRCFD))
        connection = self.connections.identify(
            routing_id, _read_property(frame, "User-Id"), descriptor
        )
        if connection is None:
            self.counters.add("messages_with_wrong_routing_id")
            self._close_connection(self.connections.get(descriptor))
        elif not connection.user_id:
            self.counters.add("messages_without_user")
            return None
        elif connection.unauthenticated_messages > MAX_UNAUTHENTICATED_MESSAGES:
            self.counters.add("connections_closed_unauthenticated", int(not connection.is_closing))
            self._close_connection(connection)
            return None
        return connection

    def _close_connection(self, connection: Connection | None) -> None:
        """Wake the ZAP handler to close this connection, if it is still open."""
        if connection is not None and self.connections.request_close(connection):
            with suppress(zmq.Again):  # If the handler's queue is full, it will wake up anyway.
                self._zap_handler.send(b"", zmq.NOBLOCK)

    def close(self) -> None:
        """Stop listening and close all connections."""
        self.socket.close()
        self._zap_handler.close()


def _read_property(frame: zmq.Frame, name: Literal["User-Id", "Peer-Address"]) -> str:
    try:
        return str(frame.get(name))
    except zmq.ZMQError:
        return ""


@lru_cache(64)
def _decode_key(user_id: str) -> bytes:
    """Return the 32-byte CURVE key in a User-Id, or no bytes in insecure mode."""
    return b"" if user_id == "insecure" else bytes(z85.decode(user_id))


class PeerPort(Port):
    """Receives the messages of other nodes, one frame each."""

    def drain(self, limit: ReadLimit) -> list[FromPeer]:
        """Read the waiting messages, within `limit`."""
        batch: list[FromPeer] = []
        size = 0
        try:
            for _ in range(limit.messages):
                message = self.receive()
                if message is None:
                    continue
                connection, frame = message
                size += len(frame)
                key = _decode_key(connection.user_id)
                batch.append(FromPeer(key=key, frame=frame, connection=connection.id))
                if size > limit.bytes or not has_more(self.socket):
                    break
        except zmq.Again:
            pass
        self._clear_orphaned_frames_if_idle()
        return batch


class ClientPort(Port):
    """Receives client requests and sends the responses.

    `unsent` tracks the responses that are still queued in ZeroMQ. See `Port` for other arguments.
    """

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
        super().__init__(context, address, domain, keys, max_frame_bytes, counters, connections)
        self.unsent = unsent
        self.socket.copy_threshold = 0  # ZeroMQ can only track frames that it does not copy.

    def _identify(self, routing_id: bytes, frame: zmq.Frame) -> Connection | None:
        """Also ignore requests from closed connections, since nobody would get the responses."""
        connection = super()._identify(routing_id, frame)
        if connection is None:
            return None
        if self.connections.monitor_endpoint and not connection.is_open:
            self.counters.add("messages_from_closed_connections")
            if self._bound_keys is not None:  # In insecure mode a client may reuse a routing id.
                self._closed_user_ids[routing_id] = connection.user_id
            return None
        connection.address = _read_property(frame, "Peer-Address").removeprefix("::ffff:")
        return connection

    def close_connections(self, user_ids: frozenset[str]) -> None:
        """Close every connection that has sent a message under one of these User-Ids."""
        for connection in self.connections.all():
            if connection.user_id in user_ids:
                self._close_connection(connection)

    def drain(self, limit: ReadLimit) -> list[FromClient]:
        """Read the waiting messages, within `limit`."""
        batch: list[FromClient] = []
        size = 0
        try:
            for count in range(limit.messages):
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
                # The socket is often empty after one request, and asking `has_more` is cheaper than
                # catching `zmq.Again`. In a burst, one exception at the end is cheaper than asking
                # after every request.
                if size > limit.bytes or (count == 0 and not has_more(self.socket)):
                    break
        except zmq.Again:
            pass
        self._clear_orphaned_frames_if_idle()
        return batch

    def send(self, routing_id: bytes, frame: bytes) -> None:
        """Send a frame to a client. If the client is too slow or gone, drop and count the frame."""
        must_track = self.unsent.add(routing_id, len(frame))
        try:
            send(self.socket, routing_id, NOBLOCK | SNDMORE)
            if must_track:
                tracker = send(self.socket, frame, NOBLOCK, copy=False, track=True)
                self.unsent.track(routing_id, tracker)
                for evicted in self.unsent.evict(self.unsent.principals[routing_id]):
                    self.counters.add("connections_closed_output_backlog")
                    self._close_connection(self.connections.by_id.get(evicted))
            else:
                send(self.socket, frame, NOBLOCK)
        except zmq.Again:
            self.counters.add("replies_dropped_client_slow")
        except zmq.ZMQError:
            self.counters.add("replies_dropped_client_gone")


class LinkTarget(NamedTuple):
    """The settings of a `Link` that can only be changed by replacing the link."""

    address: str
    keys: KeyPair | None


class Link:
    """A DEALER socket to another member's peer port. It queues nothing while disconnected.

    A link that is down repeats its DNS lookup every second, even when idle: followers only message
    each other during elections, and must already be connected then. DNS may lag when a member
    moves. So if the member has connected to this node and the link is still down a second later,
    the link tries that connection's source IP. This is safe because CURVE authenticates the server.

    While a member's key is being rotated, it is unknown which key its port uses. A link that is
    down therefore dials each key on a socket of its own, and keeps the one that connects.

    Args:
        context: The ZeroMQ context.
        resolver: Performs DNS lookups in the background.
        address: The member's `host:port`.
        keys: This node's peer keys, or None in insecure mode.
        server_keys: The public keys that the member may use. One empty key in insecure mode.
        max_frame_bytes: The size limit of incoming frames.
        is_distrusted: Whether the member was removed, and may be hostile. Nothing reads from this
            socket, so the member could exhaust memory by sending frames back. To prevent that,
            the socket queues only the newest frame in each direction.

    Attributes:
        ip: The `ip:port` that the link connects to, or "" until the address has been resolved.
    """

    def __init__(
        self,
        context: Context,
        resolver: Resolver,
        address: str,
        keys: KeyPair | None,
        server_keys: tuple[bytes, ...],
        max_frame_bytes: int,
        is_distrusted: bool = False,
    ) -> None:
        self.target = LinkTarget(address, keys)
        self.server_keys = server_keys
        self.is_distrusted = is_distrusted
        self.down_since_us = 0  # When sends started failing, or 0 while the link works.
        self._last_failure_us = 0
        self._failure_reason = ""  # Empty until a test connection (probe) has found the cause.
        self._context = context
        self._keys = keys
        self._max_frame_bytes = max_frame_bytes
        self._route = Route(resolver, address)  # Tracks the IP address that the host resolves to.
        self._sockets: dict[bytes, zmq.Socket[bytes]] = {}  # By server key.
        self._next_lookup_us = 0
        self._eager_until_us = 0
        self._is_probing = False  # Whether the latest lookup also tries a TCP connection.
        # The source and time of the member's last connection to this node.
        self._incoming_ip = ""
        self._incoming_us = -_EAGER_LOOKUP_US
        self._connect(self._route.ip)

    def _connect(self, ip: str) -> None:
        """Replace the sockets. If `ip` is empty or opening fails, `poll` tries again later."""
        self.close()
        self.ip = ip
        self._update_sockets()

    def set_server_keys(self, server_keys: tuple[bytes, ...]) -> None:
        """Change the keys that the member may use. A connection with one of them stays open."""
        self.server_keys = server_keys
        self._update_sockets()

    def _update_sockets(self) -> None:
        """Keep only the socket that is up, or else have one for each server key."""
        sockets = self._sockets
        working = [key for key in self.server_keys if key in sockets and _is_up(sockets[key])]
        wanted = set(working or self.server_keys) if self.ip else set()
        for key in sockets.keys() - wanted:
            sockets.pop(key).close()
        self._socket_error = ""
        try:
            for key in wanted - sockets.keys():
                sockets[key] = self._context.socket(zmq.DEALER)
                self._dial(sockets[key], self.ip, key)
        except zmq.ZMQError as error:
            self.close()
            self._socket_error = f"cannot open a socket: {error.strerror or error}"

    def _dial(self, socket: zmq.Socket[bytes], ip: str, server_key: bytes) -> None:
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
            socket.set(zmq.CURVE_SERVERKEY, z85.encode(server_key))
        socket.connect(f"tcp://{ip}")

    def send(self, frame: bytes) -> bool:
        """Send a frame, and return whether ZeroMQ accepted it. Raft tolerates lost frames."""
        for socket in self._sockets.values():
            try:
                send(socket, frame, NOBLOCK)
            except zmq.Again:
                continue
            return True
        return False

    @property
    def is_up(self) -> bool:
        """Whether ZeroMQ would accept a frame."""
        return any(map(_is_up, self._sockets.values()))

    # -- Reconnecting ----------------------------------------------------------------------------
    def note_incoming_connection(self, host: str, now_us: int) -> None:
        """Record that the member has just connected to this node from the IP address `host`.

        The member is evidently running, so a link that is down reconnects now instead of waiting
        for ZeroMQ's backoff. Reconnecting aborts any handshake in progress, and makes the member
        see an incoming connection in turn. Two nodes with high latency could thus keep restarting
        their handshakes, so only the first of several connections in quick succession has this
        effect.
        """
        is_first = now_us - self._incoming_us > _EAGER_LOOKUP_US
        self._incoming_ip = self._route.with_host(host)
        self._incoming_us = now_us
        self._eager_until_us = now_us + _EAGER_LOOKUP_US
        if is_first and not self.is_up:
            self._connect(self._route.ip)
            self._next_lookup_us = now_us + _LOOKUP_INTERVAL_US
            self._start_lookup()

    def note_send_failure(self, now_us: int) -> None:
        """Record a failed send. The first of a series suggests that the member may have moved."""
        if not self.down_since_us or now_us - self._last_failure_us > _FAILURE_WINDOW_US:
            self.down_since_us = now_us
            self._failure_reason = ""
            self._next_lookup_us = now_us + _LOOKUP_INTERVAL_US
            self._eager_until_us = now_us + _EAGER_LOOKUP_US
        self._last_failure_us = now_us

    def is_failing(self, now_us: int) -> bool:
        """Return whether the last send was recent and failed."""
        return self.down_since_us > 0 and now_us - self._last_failure_us < _FAILURE_WINDOW_US

    def check(self, now_us: int) -> None:
        """Remember an IP address that works, and start a DNS lookup if one is due.

        A link that is down needs lookups, because the host may have moved or may have other
        addresses that work. A link that is up needs one only if the member has just connected from
        a different address. The member may then have moved, since a link to a vanished host still
        appears to be up for a few seconds.
        """
        is_eager = now_us < self._eager_until_us
        if self.is_up:
            self._route.note_working(self.ip)
            self._next_lookup_us = now_us + _LOOKUP_INTERVAL_US
            if is_eager and self._incoming_ip not in ("", self.ip):
                self._start_lookup(keep_current=True)
        elif now_us >= self._next_lookup_us and not self.is_resolving:
            self._next_lookup_us = now_us + _LOOKUP_INTERVAL_US
            self._start_lookup(probe=self.is_failing(now_us) and not is_eager)
        elif is_eager:
            self._start_lookup(keep_current=True)

    def _start_lookup(self, *, probe: bool = False, keep_current: bool = False) -> None:
        """Resolve the host. `keep_current` keeps the current IP address if DNS still lists it."""
        self._is_probing = probe
        self._route.refresh(probe=probe, keep_current=keep_current)

    @property
    def is_resolving(self) -> bool:
        """Whether a DNS lookup is in progress."""
        return self._route.is_resolving

    def poll(self, now_us: int) -> None:
        """Follow the member's key and, once a DNS lookup has finished, its IP address."""
        if len(self.server_keys) > 1:
            self._update_sockets()
        route = self._route
        if not route.poll():
            return
        ip = route.ip
        if self.is_up:
            # The name server may be stale, so only leave a working address for the one from which
            # the member has connected.
            ip = ip if ip == self._incoming_ip else self.ip
        elif (
            self._incoming_ip
            and _LOOKUP_INTERVAL_US <= now_us - self._incoming_us < _EAGER_LOOKUP_US
        ):
            ip = self._incoming_ip
        if ip != self.ip or not self._sockets:
            self._connect(ip)
        if self._is_probing:
            reason = self._socket_error or route.error or _NO_HANDSHAKE_REASON
            if (
                self.down_since_us
                and reason == _NO_HANDSHAKE_REASON
                and reason != self._failure_reason
            ):
                # The host has just started accepting connections. Allow time for the handshake.
                self.down_since_us = now_us
            self._failure_reason = reason

    def failure_reason(self, now_us: int) -> str:
        """Describe why the link is down. Return "" unless sends have been failing for a while."""
        is_down = self.is_failing(now_us) and self.down_since_us < now_us - _FAILURE_WINDOW_US
        if is_down and self._failure_reason:
            return f"{self.target.address}: {self._failure_reason}"
        return ""

    def close(self) -> None:
        """Close the sockets, discarding any queued frames."""
        for socket in self._sockets.values():
            socket.close()
        self._sockets.clear()


def _is_up(socket: zmq.Socket[bytes]) -> bool:
    return bool(int(socket.get(zmq.EVENTS)) & zmq.POLLOUT)
