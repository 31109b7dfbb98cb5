"""Low-level clients for sending hostile input to the client port and the peer port of a node.

They use raw sockets and hand-built frames, so they bypass all checks of the client library.

A session lets the cluster deduplicate a client's numbered writes.
"""

import itertools
import socket
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any

import zmq
from msgspec.structs import replace
from zmq.utils import z85
from zmq.utils.monitor import recv_monitor_message

from dkv._limits import DEFAULT_REQUEST_TTL_MS
from dkv._protocol.frames import Reply, pack_message, read_replies
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from dkv._security.identity import CURVE_KEY_KIND
from dkv._security.secrets import CurvePair, derive_curve_pair, read_secret
from dkv_actors.core.messages.codec import decode_frame, encode_frame
from dkv_actors.core.messages.messages import Envelope
from dkv_services.certs.writing import generate_curve_pair
from tests.support.processes.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

# The session fields of a request: the session id, the sequence number of the request's first write,
# and the lowest sequence number that the client may still retry.
NO_SESSION = 0, 0, 0
_HANDSHAKE_EVENTS = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
)


def read_key_pair(cluster: Cluster, name: str) -> CurvePair:
    """Load the CURVE key pair `name` from the cluster's certificate directory."""
    return derive_curve_pair(
        read_secret(cluster.directory / "certs" / f"{name}.key", CURVE_KEY_KIND)
    )


def read_certificate_file(cluster: Cluster, name: str) -> bytes:
    """Return the contents of the certificate `name` in the cluster's certificate directory."""
    return (cluster.directory / "certs" / f"{name}.cert").read_bytes()


class Dealer:
    """A ZeroMQ DEALER socket with its own context. `options` are set before it connects."""

    def __init__(self, port: int, options: Iterable[tuple[int, Any]] = ()) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self._context.socket(zmq.DEALER)
        for option, value in ((zmq.LINGER, 0), (zmq.HANDSHAKE_IVL, 10_000), *options):
            self.socket.set(option, value)
        self._monitor = self.socket.get_monitor_socket(_HANDSHAKE_EVENTS | zmq.EVENT_DISCONNECTED)
        self.socket.connect(f"tcp://127.0.0.1:{port}")

    def __enter__(self) -> Dealer:
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self.socket.disable_monitor()
        self._monitor.close(0)
        self._context.destroy(0)

    def next_event(self) -> int:
        """Wait for a handshake result or a disconnect, and return its `zmq.EVENT_*` constant."""
        assert self._monitor.poll(int(WAIT_TIMEOUT_S * 1_000)), "nothing happened to the connection"
        return int(recv_monitor_message(self._monitor)["event"])

    def handshake_succeeds(self) -> bool:
        """Whether the first handshake succeeds."""
        event = self.next_event()
        return event == zmq.EVENT_HANDSHAKE_SUCCEEDED

    def disconnects_before_response(self) -> bool:
        """Wait until the connection is closed (True) or a response arrives (False)."""
        while True:
            wait_until(
                lambda: self._monitor.poll(0) or self.socket.poll(0), "a response or a disconnect"
            )
            if not self._monitor.poll(0):
                return False
            if self.next_event() == zmq.EVENT_DISCONNECTED:
                return True

    def wait_for_disconnect(self) -> None:
        while self.next_event() != zmq.EVENT_DISCONNECTED:
            pass


def curve_options(pair: CurvePair, server_key: bytes) -> list[tuple[int, Any]]:
    """Return the socket options of a CURVE client."""
    return [
        (zmq.CURVE_PUBLICKEY, z85.encode(pair.public)),
        (zmq.CURVE_SECRETKEY, z85.encode(pair.secret)),
        (zmq.CURVE_SERVERKEY, z85.encode(server_key)),
    ]


# -- at the client port --------------------------------------------------------------------------
class ProtocolClient(Dealer):
    """A connection to the client port that speaks the wire protocol (docs/protocol.md) directly.

    Args:
        cluster: The cluster to connect to.
        node: The name of the node to connect to.
        principal: The name of the certificate to present. Default: stay unauthenticated.
        pair: The CURVE key pair. Default: the principal's, or a newly generated pair.
        options: Additional ZeroMQ socket options.
    """

    def __init__(
        self,
        cluster: Cluster,
        node: str,
        principal: str = "",
        pair: CurvePair | None = None,
        options: Iterable[tuple[int, Any]] = (),
    ) -> None:
        pair = pair or (read_key_pair(cluster, principal) if principal else generate_curve_pair())
        keys = curve_options(pair, read_key_pair(cluster, "server").public)
        super().__init__(cluster.nodes[node].client_port, [*keys, *options])
        self._ids = itertools.count(1)
        self._replies: deque[Reply] = deque()
        if principal:
            assert reply_code(self.authenticate(read_certificate_file(cluster, principal))) == "ok"

    def __enter__(self) -> ProtocolClient:
        return self

    def send_frames(self, *frames: bytes) -> None:
        self.socket.send_multipart(frames)

    def send(
        self, *ops: RawOp, sequences: tuple[int, int, int] = NO_SESSION, ttl_ms: int = 0
    ) -> int:
        """Send a message with these operations, and return its id."""
        message_id = next(self._ids)
        self.send_frames(
            pack_message(message_id, ops, *sequences, ttl_ms or DEFAULT_REQUEST_TTL_MS)
        )
        return message_id

    def receive(self) -> Reply:
        """Wait for the next reply."""
        while not self._replies:
            assert self.socket.poll(int(WAIT_TIMEOUT_S * 1_000)), "no reply"
            self._read_frame()
        return self._replies.popleft()

    def has_reply(self) -> bool:
        """Whether `receive` would return without waiting."""
        while not self._replies and self.socket.poll(0):
            self._read_frame()
        return bool(self._replies)

    def _read_frame(self) -> None:
        self._replies += [
            reply for reply in read_replies(self.socket.recv()) if not reply.is_notice
        ]

    def request(
        self, name: str, /, sequences: tuple[int, int, int] = NO_SESSION, **arguments: Any
    ) -> Reply:
        """Send one operation and return its reply. Any other reply is an error."""
        message_id = self.send(operation(name, **arguments), sequences=sequences)
        reply = self.receive()
        assert reply.id == message_id
        return reply

    def authenticate(self, certificate: bytes) -> Reply:
        """Authenticate by presenting the certificate for this connection's key."""
        return self.request("authenticate", certificate=certificate)


def reply_code(reply: Reply) -> str:
    """Return the code of the reply's first error, or "ok" if there is no error."""
    return str(reply.errors[0]["code"]) if reply.errors else "ok"


# -- at the peer port ----------------------------------------------------------------------------
class PeerImpersonator(Dealer):
    """A connection to the peer port of `target` that uses the stolen key of the node `name`.

    `envelope` is the header for outgoing frames, which identifies the cluster and the sender.
    """

    def __init__(self, cluster: Cluster, name: str, target: str, envelope: Envelope) -> None:
        keys = curve_options(read_key_pair(cluster, name), read_key_pair(cluster, target).public)
        super().__init__(cluster.nodes[target].peer_port, keys)
        self.envelope = envelope

    def __enter__(self) -> PeerImpersonator:
        return self

    def send(self, *messages: Any, **overrides: Any) -> None:
        """Send messages in one frame. `overrides` replace fields of the envelope."""
        self.send_frames(encode_frame(replace(self.envelope, **overrides), messages))

    def send_frames(self, *frames: bytes) -> None:
        self.socket.send_multipart(frames)


def capture_envelope(cluster: Cluster, name: str) -> Envelope:
    """Capture the header of a frame that the leader sends to the node `name`.

    This stops the node, listens on its peer port for one frame, and restarts the node.
    """
    assert cluster.stop(name) == {name: 0}
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    listener = context.socket(zmq.ROUTER)
    listener.set(zmq.CURVE_SERVER, 1)
    listener.set(zmq.CURVE_SECRETKEY, z85.encode(read_key_pair(cluster, name).secret))
    listener.bind(f"tcp://127.0.0.1:{cluster.nodes[name].peer_port}")
    assert listener.poll(int(WAIT_TIMEOUT_S * 1_000)), "no peer sent a frame"
    envelope, _messages = decode_frame(listener.recv_multipart()[-1])
    context.destroy(0)
    cluster.start(name)
    cluster.wait_serving(name)
    return envelope


def forge_envelope(cluster: Cluster, name: str, template: Envelope) -> Envelope:
    """Return the header that the running node `name` would send, based on a captured header."""
    with cluster.client(name) as kv:
        status = kv.status().consensus
    # A disk id or boot id of 0 matches any id.
    return replace(
        template,
        name=name,
        disk_id=status.disk_id,
        boot_id=status.boot_id,
        to_disk_id=0,
        to_boot_id=0,
    )


# -- plain TCP ------------------------------------------------------------------------------------
def greeting(mechanism: bytes, version: bytes = b"\3\1") -> bytes:
    """Return the 64 bytes that open a connection in ZMTP 3, ZeroMQ's wire protocol."""
    return b"\xff" + bytes(8) + b"\x7f" + version + mechanism.ljust(20, b"\0") + bytes(32)


@contextmanager
def tcp_connections(ports: Iterable[int], count: int = 1) -> Iterator[list[socket.socket]]:
    """Open `count` plain TCP connections to each port."""
    connections = [
        socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)
        for port in ports
        for _ in range(count)
    ]
    try:
        yield connections
    finally:
        for connection in connections:
            connection.close()


def send_all(connection: socket.socket, data: bytes) -> None:
    """Send as much as the other side accepts before it closes the connection."""
    try:
        connection.sendall(data)
    except OSError:
        return


def wait_until_closed(connection: socket.socket, trickle: bytes = b"") -> int:
    """Wait until the server closes the connection, and return how many bytes the server sent.

    While waiting, send `trickle` slowly, one byte at a time and repeatedly.
    """
    bytes_received = 0
    outgoing_bytes = itertools.cycle(trickle)
    connection.settimeout(0.1)

    def is_closed() -> bool:
        nonlocal bytes_received
        try:
            if trickle:
                connection.sendall(bytes([next(outgoing_bytes)]))
            data = connection.recv(4_096)
        except TimeoutError:
            return False
        except OSError:
            return True
        bytes_received += len(data)
        return not data

    wait_until(is_closed, "the server closes the connection", interval_s=0)
    return bytes_received
