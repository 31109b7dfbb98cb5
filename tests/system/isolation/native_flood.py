"""Floods a node's native client port with one operation, generated from the operation's schema.

The native port serves dkv's own ZeroMQ protocol, as opposed to the etcd API. A session numbers a
client's writes, and the node keeps up to `SEQUENCE_WINDOW` responses per session to deduplicate
retries.
"""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import cycle
from typing import Any, NamedTuple

import zmq

from dkv.limits import (
    KIB,
    MAX_MESSAGE_BYTES,
    MAX_OPERATIONS_PER_MESSAGE,
    SEQUENCE_WINDOW,
    ClusterLimits,
)
from dkv.packing import pack
from dkv.protocol.frames import pack_message
from dkv.protocol.ops import Put, from_wire, operation
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import Argument, OperationKind, RawOp, Scope
from dkv.protocol.txn import TxnBody, pack_txn
from dkv.security.issuing.writing import generate_curve_pair
from tests.support.processes.attackers import (
    ProtocolClient,
    curve_options,
    read_certificate_file,
    read_key_pair,
)
from tests.system.isolation.harness import (
    ATTACKER,
    ATTACKER_PREFIX,
    SETUP_TIMEOUT_S,
    VICTIM_PREFIX,
    SharedNode,
)

LEASE = 7
_TXN_OPERATIONS = 100
_PAUSE_S = 0.1  # between two bursts of a connection, short enough to saturate the node


class Attacker(NamedTuple):
    """A group of flooding connections.

    Attributes:
        authenticated: Whether the connections have a valid certificate.
        reads: Whether they read their responses.
        connections: The number of connections.
        burst: The number of messages that each connection sends without a pause.
        user: The user whose certificate the connections present.
    """

    authenticated: bool
    reads: bool
    connections: int
    burst: int = 1
    user: str = ATTACKER


def store_data(node: SharedNode) -> None:
    """Give the attacker a lease and enough data to make its operations expensive."""
    with node.client(principal=ATTACKER) as kv:
        kv.put(ATTACKER_PREFIX + b"data/", bytes(256 * KIB))
        for batch in range(10):
            keys = [b"%bdata/%d/%d" % (ATTACKER_PREFIX, batch, n) for n in range(_TXN_OPERATIONS)]
            kv.execute("txn", pack_txn(TxnBody((), tuple(Put(key, b"v") for key in keys), ())))
        if not kv.renew(LEASE):
            kv.execute("grant", LEASE, 3_600_000)


def sample_operation(kind: OperationKind, prefix: bytes) -> RawOp:
    """Return a well-formed operation on the keys under `prefix`."""
    arguments = {
        argument.name: _sample_argument(kind, argument, prefix) for argument in kind.arguments
    }
    return operation(kind.name, **arguments)


def _sample_argument(kind: OperationKind, argument: Argument, prefix: bytes) -> Any:
    data = prefix + b"data/"
    # The scope says which keys an argument refers to. BODY is the body of a transaction.
    if argument.scope is Scope.BODY:
        keys = [b"%b0/%d" % (data, n) for n in range(_TXN_OPERATIONS)]
        ops = [("put", key, b"v") if kind.route == "write" else ("get", key) for key in keys]
        return pack_txn(TxnBody((), tuple(map(from_wire, ops)), ()))
    if argument.name == "to":  # The destination prefix of a copy. Its origin has Scope.SOURCE.
        return prefix + b"copy/"
    if argument.name == "end":
        return end_of_prefix(data)
    if argument.name == "revision" and kind.is_long_poll:
        return 1  # the whole history
    if argument.scope in (Scope.KEY, Scope.RANGE, Scope.PREFIX, Scope.SOURCE, Scope.LOCK):
        return data
    if not argument.required:
        return None
    return {bytes: b"x".ljust(argument.minimum), str: "x", int: LEASE, bool: True}[argument.type]


def _build_messages(kind: OperationKind) -> list[bytes]:
    """Return full batches on the attacker's keys and on forbidden keys, and a single operation."""
    allowed_op = sample_operation(kind, ATTACKER_PREFIX)
    count = min(MAX_OPERATIONS_PER_MESSAGE, (MAX_MESSAGE_BYTES - KIB) // len(pack(allowed_op)))
    batches = [
        (allowed_op,) * count,
        (sample_operation(kind, VICTIM_PREFIX),) * count,
        (allowed_op,),
    ]
    return [pack_message(1, ops, ttl_ms=60_000) for ops in batches]


def _connect(
    context: zmq.Context[Any], node: SharedNode, attacker: Attacker
) -> list[zmq.Socket[bytes]]:
    """Open the connections, and wait until the node has responded on each."""
    pair = read_key_pair(node, attacker.user) if attacker.authenticated else generate_curve_pair()
    options = [
        *curve_options(pair, read_key_pair(node, "server").public),
        (zmq.SNDHWM, 4 * attacker.burst),
    ]
    if not attacker.reads:  # otherwise libzmq and the kernel would read on the attacker's behalf
        options += [(zmq.RCVHWM, 1), (zmq.RCVBUF, 4 * KIB)]
    # `present` sends a certificate. The node rejects it if it does not match the connection's key.
    present = pack_message(1, (("present", read_certificate_file(node, attacker.user)),))
    sockets = [context.socket(zmq.DEALER) for _ in range(attacker.connections)]
    for socket in sockets:
        for option, value in options:
            socket.set(option, value)
        socket.connect(f"tcp://{node.endpoints()[0]}")
        socket.send(present)
        assert socket.poll(int(SETUP_TIMEOUT_S * 1_000)), "the attacker could not connect"
        socket.recv()
    return sockets


def open_all_sessions(node: SharedNode, user: str) -> list[int]:
    """Open as many sessions as a user may have, and return their ids."""
    sessions = []
    with ProtocolClient(node, "n1", user) as client:
        for _ in range(ClusterLimits().sessions_per_name_max):
            client.send(operation("open_session"), ttl_ms=60_000)
        for _ in range(ClusterLimits().sessions_per_name_max):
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
            yield pack_message(1, (put,), session, first=sequence, lowest=1)


def flood(
    node: SharedNode, kind: OperationKind, attackers: list[Attacker]
) -> AbstractContextManager[None]:
    """Flood the node with one operation during the block."""
    return flood_with(node, cycle(_build_messages(kind)), attackers)


@contextmanager
def flood_with(
    node: SharedNode, messages: Iterator[bytes], attackers: list[Attacker]
) -> Iterator[None]:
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
