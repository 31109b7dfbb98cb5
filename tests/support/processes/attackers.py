"""Attackers at a node's ports: guests, thieves of a node's key, and other protocols.

They use raw sockets and frames made by hand. Everything waits for an event, with a limit that only
a failure reaches.
"""

import itertools
import socket
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any

import zmq
from msgspec.structs import replace
from zmq.utils import z85
from zmq.utils.monitor import recv_monitor_message

from dkv.limits import DEFAULT_REQUEST_TTL_MS
from dkv.messages.codec import decode_frame, encode_frame
from dkv.messages.messages import Envelope
from dkv.protocol.frames import Reply, pack_message, read_replies
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv.security.identity import CURVE_KEY_KIND
from dkv.security.issuing.writing import generate_curve_pair
from dkv.security.secrets import CurvePair, derive_curve_pair, read_secret
from tests.support.processes.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

NO_SESSION = 0, 0, 0  # session, first and lowest sequence
_VERDICTS = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
)


def read_key_pair(cluster: Cluster, who: str) -> CurvePair:
    """A key pair from the cluster's folder of certificates."""
    return derive_curve_pair(
        read_secret(cluster.directory / "certs" / f"{who}.key", CURVE_KEY_KIND)
    )


def read_certificate_file(cluster: Cluster, who: str) -> bytes:
    return (cluster.directory / "certs" / f"{who}.cert").read_bytes()


class Dealer:
    """A DEALER socket with its own context. `options` are set before it connects."""

    def __init__(self, port: int, options: Iterable[tuple[int, Any]] = ()) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self._context.socket(zmq.DEALER)
        for option, value in ((zmq.LINGER, 0), (zmq.HANDSHAKE_IVL, 1_000), *options):
            self.socket.set(option, value)
        self._monitor = self.socket.get_monitor_socket(_VERDICTS | zmq.EVENT_DISCONNECTED)
        self.socket.connect(f"tcp://127.0.0.1:{port}")

    def __enter__(self) -> "Dealer":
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
        """Wait for the next handshake or the end of a connection."""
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
    """The socket options of a Curve client."""
    return [
        (zmq.CURVE_PUBLICKEY, z85.encode(pair.public)),
        (zmq.CURVE_SECRETKEY, z85.encode(pair.secret)),
        (zmq.CURVE_SERVERKEY, z85.encode(server_key)),
    ]


# -- at the client port --------------------------------------------------------------------------
class ProtocolClient(Dealer):
    """Speaks the client protocol by hand, with a key pair of the cluster (`who`) or another one."""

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
        super().__init__(cluster.client_ports[node], [*keys, *options])
        self._ids = itertools.count(1)
        self._heard: deque[Reply] = deque()
        if principal:
            assert reply_code(self.present(read_certificate_file(cluster, principal))) == "ok"

    def __enter__(self) -> "ProtocolClient":
        return self

    def send_frames(self, *frames: bytes) -> None:
        self.socket.send_multipart(frames)

    def send(
        self, *ops: RawOp, sequences: tuple[int, int, int] = NO_SESSION, ttl_ms: int = 0
    ) -> int:
        """Send a message with these operations, and return its id."""
        number = next(self._ids)
        self.send_frames(pack_message(number, ops, *sequences, ttl_ms or DEFAULT_REQUEST_TTL_MS))
        return number

    def receive(self) -> Reply:
        """The next reply."""
        while not self._heard:
            assert self.socket.poll(int(WAIT_TIMEOUT_S * 1_000)), "no reply"
            self._heard += read_replies(self.socket.recv())
        return self._heard.popleft()

    def has_reply(self) -> bool:
        """Whether a reply is there."""
        return bool(self._heard or self.socket.poll(0))

    def request(
        self, name: str, /, sequences: tuple[int, int, int] = NO_SESSION, **arguments: Any
    ) -> Reply:
        """Send one operation and return its reply. Any other reply is an error."""
        number = self.send(operation(name, **arguments), sequences=sequences)
        reply = self.receive()
        assert reply.id == number
        return reply

    def present(self, text: bytes) -> Reply:
        return self.request("present", certificate=text)


def reply_code(reply: Reply) -> str:
    """The code of the reply's first error, else "ok"."""
    return str(reply.errors[0]["code"]) if reply.errors else "ok"


# -- at the peer port ----------------------------------------------------------------------------
class PeerImpersonator(Dealer):
    """Has a member's key, and sends any letters to another member. `envelope` is a true one."""

    def __init__(self, cluster: Cluster, name: str, target: str, envelope: Envelope) -> None:
        keys = curve_options(read_key_pair(cluster, name), read_key_pair(cluster, target).public)
        super().__init__(cluster.peer_ports[target], keys)
        self.envelope = envelope

    def __enter__(self) -> "PeerImpersonator":
        return self

    def send(self, *letters: Any, **changes: Any) -> None:
        self.send_frames(encode_frame(replace(self.envelope, **changes), letters))

    def send_frames(self, *frames: bytes) -> None:
        self.socket.send_multipart(frames)


def capture_envelope(cluster: Cluster, name: str) -> Envelope:
    """The envelope of the leader's letters to `name`.

    The node is stopped, a socket of the test takes its port and receives a letter, and the node is
    started again. The disk and boot id of `name` are 0 in this envelope, because the leader does
    not know them.
    """
    assert cluster.stop(name) == {name: 0}
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    port = context.socket(zmq.ROUTER)
    port.set(zmq.CURVE_SERVER, 1)
    port.set(zmq.CURVE_SECRETKEY, z85.encode(read_key_pair(cluster, name).secret))
    port.bind(f"tcp://127.0.0.1:{cluster.peer_ports[name]}")
    assert port.poll(int(WAIT_TIMEOUT_S * 1_000)), "nobody writes to it"
    envelope, _letters = decode_frame(port.recv_multipart()[-1])
    context.destroy(0)
    cluster.start(name)
    cluster.wait_serving(name)
    return envelope


def forge_envelope(cluster: Cluster, name: str, overheard: Envelope) -> Envelope:
    """The envelope that `name` itself would write now."""
    with cluster.client(name) as kv:
        facts = kv.status()["consensus"]
    return replace(
        overheard,
        name=name,
        disk_id=facts["disk"],
        boot_id=facts["boot"],
        to_disk_id=0,
        to_boot_id=0,
    )


# -- other protocols than ZeroMQ -------------------------------------------------------------------
def greeting(mechanism: bytes, version: bytes = b"\3\1") -> bytes:
    """The first 64 bytes of a ZMTP 3 connection."""
    return b"\xff" + bytes(8) + b"\x7f" + version + mechanism.ljust(20, b"\0") + bytes(32)


@contextmanager
def tcp_connections(ports: Iterable[int], count: int = 1) -> Iterator[list[socket.socket]]:
    """Bare TCP connections, `count` to each port."""
    opened = [
        socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)
        for port in ports
        for _ in range(count)
    ]
    try:
        yield opened
    finally:
        for plug in opened:
            plug.close()


def send_all(plug: socket.socket, data: bytes) -> None:
    """Send as much as the other side accepts before it closes the connection."""
    try:
        plug.sendall(data)
    except OSError:
        return


def wait_until_closed(plug: socket.socket, trickle: bytes = b"") -> int:
    """Wait until the other side closes. Returns how many bytes it sent before.

    Meanwhile `trickle` is sent again and again, one byte at a time.
    """
    said = 0
    give_up = time.monotonic() + WAIT_TIMEOUT_S
    plug.settimeout(0.1)
    for byte in itertools.cycle(trickle or (None,)):
        assert time.monotonic() < give_up, f"still open after {WAIT_TIMEOUT_S:.0f} s"
        try:
            if byte is not None:
                plug.sendall(bytes((byte,)))
            data = plug.recv(4_096)
        except TimeoutError:
            continue
        except OSError:
            return said
        if not data:
            return said
        said += len(data)
    raise AssertionError
