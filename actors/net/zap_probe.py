"""Tests at start that the node's own ports refuse unknown keys.

Without its ZAP handler, a port admits everybody and works normally otherwise, so nobody would
notice.

    peer port     A random key must be refused, and this node's own key admitted.
    client port   A random key passes the handshake, and must then get `certificate_needed`.
"""

from struct import Struct
from typing import NamedTuple

import zmq

from actors.net.mailbox import Context
from actors.net.sockets import KeyPair
from dkv.errors import Ending, Fault
from dkv.ids import EVERYWHERE, Address
from dkv.wire.frames import pack_message, read_replies

_ANSWER_S = 15.0  # long, because the machine may be busy
_EVENT = Struct("=H")  # how a monitor's message begins (zmq_socket_monitor(3))
_VERDICTS = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
)


class ProbeTargets(NamedTuple):
    """The numeric addresses of both ports, and their public keys."""

    peer: Address
    peer_key: bytes
    client: Address
    server_key: bytes


def draw_key_pair() -> KeyPair:
    return KeyPair(*zmq.curve_keypair())


def probe(context: Context, ports: ProbeTargets, own: KeyPair, stranger: KeyPair) -> None:
    """Raise `Fault` (PORT_OPEN) unless both ports behave as they must. This takes milliseconds, or
    longer on a busy machine. `stranger` is the unknown key. The ZAP handler refuses it for good,
    and the gateway's limit for guests does not apply to it."""
    if _shakes_hands(context, ports.peer, ports.peer_key, stranger):
        raise Fault(Ending.PORT_OPEN, f"the peer port {ports.peer} admits an unknown key")
    if not _shakes_hands(context, ports.peer, ports.peer_key, own):
        raise Fault(Ending.PORT_OPEN, f"the peer port {ports.peer} refuses this node's own key")
    code = _answer_to_a_stranger(context, ports, stranger)
    if code != "certificate_needed":
        raise Fault(
            Ending.PORT_OPEN,
            f"the client port {ports.client} answers {code!r} to an unknown key, instead of "
            "certificate_needed",
        )


def _connect(
    context: Context, to: Address, server_key: bytes, keys: KeyPair
) -> "zmq.Socket[bytes]":
    socket = context.socket(zmq.DEALER)
    socket.set(zmq.LINGER, 0)
    socket.set(zmq.CURVE_SERVERKEY, server_key)
    socket.set(zmq.CURVE_PUBLICKEY, keys.public)
    socket.set(zmq.CURVE_SECRETKEY, keys.secret)
    socket.set(zmq.IPV6, int(":" in _here(to).host))
    return socket


def _here(address: Address) -> Address:
    """The address to connect to from this machine. A port on all interfaces is reached through
    127.0.0.1, because it accepts IPv4 in any case."""
    host = "127.0.0.1" if address.host in EVERYWHERE else address.host
    return Address(host, address.port)


def _shakes_hands(context: Context, to: Address, server_key: bytes, keys: KeyPair) -> bool:
    """Whether a handshake with these keys succeeds. Raises `Fault` if there is no answer."""
    socket = _connect(context, to, server_key, keys)
    monitor = socket.get_monitor_socket(_VERDICTS)
    try:
        socket.connect(f"tcp://{_here(to)}")
        if not monitor.poll(int(_ANSWER_S * 1000)):
            raise Fault(
                Ending.PORT_OPEN,
                f"the peer port {to} answers no handshake within {_ANSWER_S:.0f} s",
            )
        what, _endpoint = monitor.recv_multipart()  # zmq.utils.monitor would load asyncio
        (event,) = _EVENT.unpack_from(what)
        return bool(event == zmq.EVENT_HANDSHAKE_SUCCEEDED)
    finally:
        socket.disable_monitor()
        monitor.close(0)
        socket.close(0)


def _answer_to_a_stranger(context: Context, ports: ProbeTargets, stranger: KeyPair) -> str:
    socket = _connect(context, ports.client, ports.server_key, stranger)
    try:
        socket.connect(f"tcp://{_here(ports.client)}")
        socket.send(pack_message(1, (("members",),)))
        if socket.poll(int(_ANSWER_S * 1000)):
            for reply in read_replies(socket.recv()):
                return str(reply.errors[0]["code"]) if reply.errors else "with a result"
        return "nothing"
    finally:
        socket.close(0)
