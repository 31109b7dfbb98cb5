"""Floods a node's native client port from many connections."""

import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import cycle
from typing import Any, NamedTuple

import zmq

from dkv._limits import KIB, SEQUENCE_WINDOW
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import operation
from dkv_actors.core.limits import StateLimits
from dkv_services.certs.writing import generate_curve_pair
from tests.support.processes.attackers import (
    ProtocolClient,
    curve_options,
    read_certificate_file,
    read_key_pair,
    reply_code,
)
from tests.support.processes.cluster import Cluster
from tests.support.protocol.costly_operations import build_operation, build_setup, fill_message
from tests.system.isolation.harness import (
    ATTACKER,
    ATTACKER_PREFIX,
    TIMEOUT_S,
)

_TTL_MS = TIMEOUT_S * 1_000
_PAUSE_S = 0.1  # between two bursts of a connection, short enough to saturate the node


class Attacker(NamedTuple):
    """A group of flooding connections.

    Attributes:
        authenticated: Whether the connections have a valid certificate.
        reads: Whether they read their responses.
        connections: The number of connections.
        burst: The number of messages that each connection sends without a pause.
    """

    authenticated: bool
    reads: bool
    connections: int
    burst: int = 1


def store_data(node: Cluster) -> None:
    """Give the attacker enough data to make its operations expensive."""
    with ProtocolClient(node, "n1", ATTACKER) as client:
        writes = build_setup(ATTACKER_PREFIX)
        for write in writes:
            client.send(write, ttl_ms=_TTL_MS)
        assert {reply_code(client.receive()) for _ in writes} == {"ok"}


def build_messages(names: Iterable[str], prefix: bytes = ATTACKER_PREFIX) -> list[bytes]:
    """Return two messages for each operation: one with a single copy, and a full one."""
    ops = [build_operation(name, prefix) for name in names]
    batches = [*[(op,) for op in ops], *map(fill_message, ops)]
    return [pack_message(1, batch, ttl_ms=_TTL_MS) for batch in batches]


def _connect(
    context: zmq.Context[Any], node: Cluster, attacker: Attacker
) -> list[zmq.Socket[bytes]]:
    """Open the connections, and wait until the node has responded on each."""
    pair = read_key_pair(node, ATTACKER) if attacker.authenticated else generate_curve_pair()
    options = [
        *curve_options(pair, read_key_pair(node, "server").public),
        (zmq.SNDHWM, 4 * attacker.burst),
    ]
    if not attacker.reads:  # otherwise libzmq and the kernel would read on the attacker's behalf
        options += [(zmq.RCVHWM, 1), (zmq.RCVBUF, 4 * KIB)]
    # `authenticate` sends a certificate. An unauthenticated connection gives it an invalid TTL, so
    # that the node does not count its rejection together with those of the flood.
    op = ("authenticate", read_certificate_file(node, ATTACKER))
    auth = pack_message(1, (op,), ttl_ms=_TTL_MS if attacker.authenticated else -1)
    sockets = [context.socket(zmq.DEALER) for _ in range(attacker.connections)]
    for socket in sockets:
        for option, value in options:
            socket.set(option, value)
        socket.connect(f"tcp://{node.endpoints()[0]}")
        socket.send(auth)
        assert socket.poll(int(TIMEOUT_S * 1_000)), "the attacker could not connect"
        socket.recv()
    return sockets


def open_all_sessions(node: Cluster) -> list[int]:
    """Open as many sessions as a user may have, and return their ids."""
    sessions = []
    with ProtocolClient(node, "n1", ATTACKER) as client:
        for _ in range(StateLimits().sessions_per_name_max):
            client.send(operation("open_session"), ttl_ms=_TTL_MS)
        for _ in range(StateLimits().sessions_per_name_max):
            reply = client.receive()
            if not reply.errors:
                session, _ttl_ms = reply.results[0]
                sessions.append(session)
    return sessions


def unacknowledged_writes(sessions: list[int]) -> Iterator[bytes]:
    """Yield writes whose responses the node must keep for deduplication, and then their retries."""
    put = operation("put", key=ATTACKER_PREFIX + b"key", value=b"")
    for sequence in cycle(range(1, SEQUENCE_WINDOW + 1)):
        for session in sessions:
            # The lowest pending sequence number stays at 1, so no response is ever acknowledged.
            yield pack_message(1, (put,), session, first_sequence=sequence, lowest_sequence=1)


@contextmanager
def flood(node: Cluster, messages: Iterator[bytes], attackers: list[Attacker]) -> Iterator[None]:
    """Flood the node during the block. Every connection has sent a burst before it begins."""
    stop = threading.Event()
    context: zmq.Context[Any] = zmq.Context()

    def send_round() -> None:
        for socket, attacker in sockets.items():
            with suppress(zmq.Again):
                for _ in range(attacker.burst):
                    socket.send(next(messages), zmq.NOBLOCK)
            with suppress(zmq.Again):
                while attacker.reads:
                    socket.recv(zmq.NOBLOCK, copy=False)

    def keep_sending() -> None:
        while not stop.wait(_PAUSE_S):
            send_round()

    try:
        sockets = {
            socket: attacker
            for attacker in attackers
            for socket in _connect(context, node, attacker)
        }
        send_round()
        with ThreadPoolExecutor() as pool:
            sender = pool.submit(keep_sending)
            try:
                yield
            finally:
                stop.set()
            sender.result()
    finally:
        context.destroy(linger=0)
