"""The connection to one node: a ZeroMQ DEALER socket, and a monitor that reports its state.

The monitor's events explain why a node is unreachable. On the socket itself, a node that is down, a
wrong server key and a rejected client key all look the same.

Each connection attempt uses a new socket. libzmq's automatic reconnection is disabled, because it
would:

- keep using the old IP address after the host has moved;
- keep using a server key that was rejected;
- keep retrying while the program is idle and does not read the monitor. The unread events of 2,000
  failures would fill the monitor's queue, and libzmq's I/O thread would then block forever.
"""

import errno
import itertools
import struct
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

import zmq
from zmq.backend import Socket as Backend
from zmq.backend import zmq_poll

from dkv._host.resolver import Resolver, Route
from dkv._limits import MS, SECOND
from dkv.client._config.credentials import CurveKeys
from dkv.client._engine.socket_factory import Socket

_NOBLOCK = int(zmq.NOBLOCK)
_EVENTS_OPTION = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)
# The range of the exponential backoff between connection attempts.
_MIN_BACKOFF_US = 50 * MS
_MAX_BACKOFF_US = 1 * SECOND
# Normally libzmq reports a failed attempt well before this timeout. But it reports nothing if the
# process is out of file descriptors, and the attempt must then still be repeated.
_ATTEMPT_TIMEOUT_US = 5 * SECOND
# The range of intervals at which a pending DNS lookup is polled.
_MIN_DNS_POLL_US = 1 * MS
_MAX_DNS_POLL_US = 50 * MS
# A monitor frame holds an event and its value. pyzmq's parser for it would import asyncio.
_EVENT = struct.Struct("=HI")
_MONITORED_EVENTS = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CLOSED  # a connection could not be made
    | zmq.EVENT_CONNECTED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
# Monitor addresses are never reused, because libzmq releases them in the background.
_monitor_numbers = itertools.count()


_UNREACHABLE = "cannot connect (check that the node is running and the address is correct)"
_DISCONNECTED = "connection closed"
_NOT_A_NODE = "the server is not a dkv node"
KEY_REFUSED = "the node rejected this client's key"
KEY_RENEWED = "reconnecting with new credentials"
_AT_CONNECTION_LIMIT = "the node has reached its connection limit (see its log)"
# The status code that a node's authentication (ZAP) handler returns at its connection limit.
_ZAP_FULL = 500
HANDSHAKE_CUT_OFF = (
    "handshake failed: the connection was closed. Either the address is a proxy or published port "
    "with no node behind it, or the node's server key is not in this client's trust file (check "
    "that the bundle or --cacert file is up to date, that the node and the client use the same CA, "
    "and that this is the client port)"
)
_HANDSHAKE_TIMEOUT = "handshake timed out (the node may be frozen or overloaded)"
_CERTIFICATE_REQUIRED = "the node requires a certificate, but this client is in insecure mode"
_INSECURE_HANDSHAKE_CUT_OFF = (
    "handshake failed: the connection was closed. Either the address is a proxy or published port "
    f"with no node behind it, or {_CERTIFICATE_REQUIRED}"
)
_INSECURE_NODE = (
    "handshake failed: this client uses a certificate, but the server runs with --insecure or is "
    "not a dkv node"
)
_HANDSHAKE_FAILURES = (
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL,
    zmq.EVENT_HANDSHAKE_FAILED_AUTH,
)


def _describe_disconnect(event: int, previous: int) -> str:
    """Return why a connection was closed.

    The result is empty if the previous event was a handshake failure, which was already reported.
    """
    if event == zmq.EVENT_CLOSED:
        return _UNREACHABLE
    if previous in _HANDSHAKE_FAILURES:
        return ""
    return _NOT_A_NODE if previous == zmq.EVENT_CONNECTED else _DISCONNECTED


class ConnectionEvent(NamedTuple):
    """A change of a connection's state.

    Attributes:
        is_connected: Whether the connection is now established.
        reason: If it is not, an explanation for error messages.
    """

    is_connected: bool
    reason: str = ""


class NodeSocket:
    """The connection to one endpoint. Call `maintain` to connect and to reconnect.

    Args:
        create_socket: Returns a new ZeroMQ socket of the given type.
        resolver: Resolves the host name without blocking.
        address: The node's client address, as host:port.
        credentials: The keys, or None for an insecure cluster.
        max_reply_bytes: A larger frame closes the connection.

    Attributes:
        socket: The current DEALER socket.
        monitor: The socket that receives its connection events.
        has_failed: Whether there was a failure since the last successful handshake.
        reconnect_at_us: When `maintain` must be called next, or None while connected.
        unregister: A callback that removes the sockets from the event loop that polls them.
    """

    def __init__(
        self,
        create_socket: Callable[[int], Socket],
        resolver: Resolver,
        address: str,
        credentials: CurveKeys | None,
        max_reply_bytes: int,
    ) -> None:
        self.address = address
        self._create_socket = create_socket
        self._credentials = credentials
        self._max_reply_bytes = max_reply_bytes
        # Tracks the IP address that the host name currently resolves to.
        self._route = Route(resolver, address)
        # The pinned keys, starting with the one in use. A node may have either during a rotation.
        self._server_keys = deque(credentials.server_keys if credentials else ())
        self._mismatch_count = 0
        self._backoff_us = _MIN_BACKOFF_US
        self._dns_poll_us = _MIN_DNS_POLL_US
        self._attempt_started_us = 0
        self.has_failed = False
        # A failure that the monitor cannot see, such as a DNS error. `poll_events` reports it.
        self._unreported_failure = ""
        self.reconnect_at_us: int | None = 0
        self.unregister: Callable[[], None] | None = None
        self._needs_new_socket = False
        self._open()

    @property
    def server_key(self) -> bytes:
        """The server key of a secure connection, encoded as Z85."""
        return self._server_keys[0]

    def _open(self) -> None:
        """Create a new, unconnected socket. If that fails, the old socket is kept."""
        try:
            self.socket, self.monitor = self._make_sockets()
        except BaseException as error:
            # A signal handler may raise just after a socket was created, as on Ctrl-C. The
            # traceback's frames then keep that socket open, and terminating the context would wait
            # for it forever. Clearing the frames frees the socket.
            # `traceback.clear_frames` would need an import, which is slow and needs a descriptor.
            entry = error.__traceback__
            while entry and (entry := entry.tb_next):
                entry.tb_frame.clear()
            raise
        self._last_event = 0
        self._needs_new_socket = False
        # Set once a key of this socket's handshake is replaced. The socket then sends nothing more.
        self._has_old_key = False

    def _make_sockets(self) -> tuple[Socket, Socket]:
        socket = self._create_socket(zmq.DEALER)
        try:
            self._configure(socket)
            address = f"inproc://dkv-monitor-{next(_monitor_numbers)}"
            socket.monitor(address, _MONITORED_EVENTS)
            monitor = self._create_socket(zmq.PAIR)
            monitor.connect(address)
            return socket, monitor
        except zmq.ZMQError:
            socket.disable_monitor()
            socket.close(0)
            raise

    def _configure(self, socket: Socket) -> None:
        for option, value in (
            (zmq.LINGER, 500),
            (zmq.IMMEDIATE, 1),
            (zmq.MAXMSGSIZE, self._max_reply_bytes),
            (zmq.SNDHWM, 10_000),
            (zmq.RCVHWM, 10_000),
            (zmq.HANDSHAKE_IVL, 2_000),
            (zmq.HEARTBEAT_IVL, 1_000),
            (zmq.HEARTBEAT_TIMEOUT, 3_000),
            (zmq.HEARTBEAT_TTL, 3_000),
            (zmq.RECONNECT_IVL, -1),
            (zmq.CONNECT_TIMEOUT, 2_000),
        ):
            socket.set(option, value)
        if self._credentials is not None:
            socket.set(zmq.CURVE_PUBLICKEY, self._credentials.public)
            socket.set(zmq.CURVE_SECRETKEY, self._credentials.secret)
            socket.set(zmq.CURVE_SERVERKEY, self.server_key)

    # -- connecting ------------------------------------------------------------------------------
    def maintain(self, now_us: int) -> bool:
        """Start a connection attempt if one is due.

        Args:
            now_us: The monotonic time.

        Returns:
            Whether the sockets were replaced, and must be registered for polling again.
        """
        if self.reconnect_at_us is None or now_us < self.reconnect_at_us:
            return False
        route = self._route
        if route.is_resolving and not route.poll():
            self._dns_poll_us = min(2 * self._dns_poll_us, _MAX_DNS_POLL_US)
            self.reconnect_at_us = now_us + self._dns_poll_us
            return False
        self._dns_poll_us = _MIN_DNS_POLL_US
        if not route.ip:
            self._record_failure(now_us, route.error)
            return False
        replaces_socket = self._needs_new_socket
        if replaces_socket:
            old_socket = self.socket
            old_monitor = self.monitor
            try:
                self._open()
            except zmq.ZMQError as error:  # For example, too many files are open.
                self._record_failure(now_us, f"cannot open a socket: {error}")
                return False
            self.stop_listening()
            _close(old_socket, old_monitor, linger_ms=None)
        self._needs_new_socket = True
        self.socket.set(zmq.IPV6, int(route.ip.startswith("[")))
        self.socket.connect(f"tcp://{route.ip}")
        self._attempt_started_us = now_us
        self.reconnect_at_us = now_us + _ATTEMPT_TIMEOUT_US
        return replaces_socket

    def _record_failure(self, now_us: int, reason: str) -> None:
        """Record that a connection attempt could not be started."""
        self._unreported_failure = reason
        self._attempt_started_us = now_us
        self._schedule_retry(now_us)

    def _schedule_retry(self, now_us: int) -> None:
        """Resolve the host name again, and schedule the next attempt with backoff."""
        self.has_failed = True
        self._route.refresh()
        self.reconnect_at_us = max(self._attempt_started_us + self._backoff_us, now_us)
        self._backoff_us = min(2 * self._backoff_us, _MAX_BACKOFF_US)

    # -- messages --------------------------------------------------------------------------------
    def send(self, frame: bytes) -> bool:
        """Send a message. Return False if the socket cannot accept it now."""
        if self._has_old_key:
            return False
        try:
            Backend.send(self.socket, frame, _NOBLOCK)
        except zmq.Again:
            return False
        return True

    def has_events(self) -> bool:
        """Return whether the monitor has unread events."""
        return bool(int(Backend.get(self.monitor, _EVENTS_OPTION)) & _POLLIN)

    def replies(self) -> Iterable[bytes]:
        """Yield the frames that have arrived, without blocking."""
        # Polling before each `recv` costs half as much as catching `zmq.Again`.
        poll_items = [(self.socket, _POLLIN)]
        try:
            while zmq_poll(poll_items, 0):
                yield Backend.recv(self.socket, _NOBLOCK)
        except OverflowError:
            # pyzmq's poll keeps the clock in 32 bits, and a test has frozen it beyond 2038.
            while int(Backend.get(self.socket, _EVENTS_OPTION)) & _POLLIN:
                yield Backend.recv(self.socket, _NOBLOCK)

    def poll_events(self, now_us: int) -> Iterable[ConnectionEvent]:
        """Yield the state changes since the last call, and schedule a reconnect after a failure."""
        failure = self._unreported_failure
        self._unreported_failure = ""
        if failure:
            yield ConnectionEvent(is_connected=False, reason=failure)
        while self.has_events():
            frame, _address = self.monitor.recv_multipart()
            if self._has_old_key:
                continue
            event, value = _EVENT.unpack(frame)
            previous = self._last_event
            self._last_event = event
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self.reconnect_at_us = None
                self._backoff_us = _MIN_BACKOFF_US
                self._mismatch_count = 0
                self.has_failed = False
                yield ConnectionEvent(is_connected=True)
            elif event != zmq.EVENT_CONNECTED:
                reason = self._describe_handshake_failure(event, value)
                if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
                    self._server_keys.rotate(-1)
                if reason == HANDSHAKE_CUT_OFF and self._try_next_server_key(now_us):
                    continue
                reason = reason or _describe_disconnect(event, previous)
                if reason:
                    self._schedule_retry(now_us)
                    yield ConnectionEvent(is_connected=False, reason=reason)

    def _try_next_server_key(self, now_us: int) -> bool:
        """Reconnect without backoff, or return False if all pinned keys have failed."""
        self._mismatch_count = (self._mismatch_count + 1) % len(self._server_keys)
        if self._mismatch_count:
            self.reconnect_at_us = now_us
        return self._mismatch_count > 0

    def _describe_handshake_failure(self, event: int, value: int) -> str:
        """Return why a handshake failed, or "" for other events."""
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            return _AT_CONNECTION_LIMIT if value == _ZAP_FULL else KEY_REFUSED
        if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            if value not in (errno.EPIPE, errno.ECONNRESET):
                return _HANDSHAKE_TIMEOUT
            # The other side closed the connection without a word. A node does that if it cannot
            # decrypt the handshake, and so does a proxy that cannot reach a node.
            return _INSECURE_HANDSHAKE_CUT_OFF if self._credentials is None else HANDSHAKE_CUT_OFF
        if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            return _CERTIFICATE_REQUIRED if self._credentials is None else _INSECURE_NODE
        return ""

    def set_keys(self, credentials: CurveKeys) -> None:
        """Use new keys, and reconnect now unless both keys of this connection are among them."""
        assert self._credentials is not None
        client_key = self._credentials.public
        server_key = self.server_key
        self._credentials = credentials
        self._server_keys = deque(sorted(credentials.server_keys, key=lambda k: k != server_key))
        self._mismatch_count = 0
        if credentials.public != client_key or self.server_key != server_key:
            self._unreported_failure = KEY_RENEWED
            self.reconnect_at_us = 0
            self._needs_new_socket = True
            self._has_old_key = True

    def stop_listening(self) -> None:
        """Remove the sockets from the event loop.

        This must precede closing them. A forked child may keep their descriptors open, which would
        then wake the loop endlessly.
        """
        if self.unregister is not None:
            self.unregister()
            self.unregister = None

    def close(self, linger_ms: int | None = None) -> None:
        """Close the sockets, allowing `linger_ms` (by default 500) for unsent messages."""
        if not self.socket.closed:
            self.stop_listening()
            _close(self.socket, self.monitor, linger_ms)


def _close(socket: Socket, monitor: Socket, linger_ms: int | None) -> None:
    socket.disable_monitor()
    monitor.close(0)
    socket.close(linger_ms)
