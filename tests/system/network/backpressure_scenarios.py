"""Scenarios in which a node's listening socket receives more than it reads.

    python -m tests.system.network.backpressure_scenarios SCENARIO {peer,client}

Each scenario runs in its own process, because a failed assertion in libzmq aborts the process.
The scenario's return value is printed for test_backpressure.py to check.
"""

import hashlib
import os
import resource
import select
import socket
import struct
import sys
import threading
import time

import zmq

from dkv._ids import Address
from dkv._limits import MIB
from dkv_actors.core.counters import Counters
from dkv_actors.core.unsent import UnsentResponses
from dkv_actors.runtime.net.authenticator import ZapHandler
from dkv_actors.runtime.net.mailbox import ReadLimit
from dkv_actors.runtime.net.sockets import (
    CLIENT_DOMAIN,
    PEER_DOMAIN,
    ClientPort,
    KeyPair,
    PeerPort,
    Port,
)
from tests.support.processes.attackers import greeting
from tests.support.waiting import wait_until

# Frames of ZMTP, ZeroMQ's wire protocol.
READY = b"\4\x1c\5READY\x0bSocket-Type\0\0\0\6DEALER"
PING = b"\4\7\4PING\0\0"
ONE_BYTE_MESSAGE = b"\0\1x"
NON_FINAL_FRAME = b"\1\x40" + bytes(64)
GREETING_BYTES = 64
ANY_PORT = Address("127.0.0.1", 0)


class Server:
    """An insecure peer port or client port, which is only read when a scenario drains it."""

    def __init__(self, kind: str) -> None:
        context = zmq.Context(io_threads=2)
        # The handler of ZAP, ZeroMQ's authentication protocol, tracks the connections of each ZAP
        # domain. A port object wraps a listening socket.
        handler = ZapHandler(context, {}, insecure=True)
        handler.start()
        domain = PEER_DOMAIN if kind == "peer" else CLIENT_DOMAIN
        self.connections = handler.connections[domain]
        args = (context, ANY_PORT, domain, lambda: None, MIB, Counters(), self.connections)
        self.port = PeerPort(*args) if kind == "peer" else ClientPort(*args, UnsentResponses())
        self.endpoint = self.port.socket.last_endpoint.decode()

    def disable_handshake_timeout(self) -> None:
        """Switch to a new listener, because each one keeps the options that it was bound with."""
        self.port.socket.set(zmq.HANDSHAKE_IVL, 0)
        self.port.socket.bind(f"tcp://{ANY_PORT}")
        self.endpoint = self.port.socket.last_endpoint.decode()

    def start_handshake(self) -> socket.socket:
        """Connect over plain TCP, send the client's handshake, and read only the greeting."""
        connection = socket.create_connection(("127.0.0.1", int(self.endpoint.split(":")[-1])), 30)
        connection.sendall(greeting(b"NULL") + READY)
        data = b""
        while len(data) < GREETING_BYTES:
            data += connection.recv(GREETING_BYTES - len(data))
        return connection

    def connect(self) -> socket.socket:
        """Connect over plain TCP, and complete the handshake."""
        connection = self.start_handshake()
        data = b""
        while b"READY" not in data:
            data += connection.recv(1_000)
        return connection


def close_with_full_queue(kind: str) -> str:
    """Send more messages than ZeroMQ queues by default, and disconnect."""
    server = Server(kind)
    with zmq.Context() as context:
        sender = context.socket(zmq.DEALER)
        sender.set(zmq.SNDHWM, 0)
        sender.connect(server.endpoint)
        for _ in range(30_000):
            sender.send(b"x" * 1_000)
        # The sleeps simulate a stalled node, and let libzmq's heartbeat timers fire.
        time.sleep(0.5)
        sender.close(0)
    time.sleep(2.5)
    return "alive"


def reset_after_heartbeats(kind: str) -> int:
    """Send 10,000 messages mixed with heartbeats, then a TCP reset. Return how many arrive."""
    server = Server(kind)
    connection = server.connect()
    # A PONG echoes the payload of its PING, so the last PONG shows that everything has arrived.
    connection.sendall((50 * ONE_BYTE_MESSAGE + PING) * 200 + b"\4\x0b\4PING\0\0last")
    pongs = b""
    while b"last" not in pongs:
        pongs += connection.recv(4_096)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()
    wait_until(lambda: len(server.connections) == 0, "the server notices the reset")
    message_count = 0
    while server.port.socket.poll(200):
        message_count += len(server.port.drain(ReadLimit(1_000, MIB)))
    # The port counts and drops the messages of connections that have closed.
    return message_count + server.port.counters.get("messages_from_closed_connections")


def send_small_frames(kind: str) -> int:
    """Send 3,000 frames of an unfinished message. Return how many memory pages that touches."""
    server = Server(kind)
    connection = server.connect()
    faults_before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(3_000):
        # Waiting for the PONG makes libzmq receive each frame in a separate read.
        connection.sendall(NON_FINAL_FRAME + PING)
        connection.recv(100)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - faults_before


def reconnect_with_backlog(kind: str) -> str:
    """Leave many unread messages behind, and connect again with the same identity."""
    server = Server(kind)
    server.disable_handshake_timeout()  # On a busy machine, draining the backlog takes longer.
    port = server.port
    bystander = server.connect()
    with server.connect() as connection:
        connection.sendall(ONE_BYTE_MESSAGE * 30_000)
    wait_until(lambda: len(server.connections) <= 1, "the server notices the disconnect")
    # A port blocks an identity whose closed connection left a large backlog, until that is drained.
    # Without certificates, all connections share the identity "insecure".
    while not server.connections.is_blocked("insecure"):
        port.drain(ReadLimit(100, MIB))
        assert port.socket.poll(0)
    assert bystander.recv(1) == b"", "other connections of the identity must be closed"
    new_connection = server.start_handshake()
    readable, _, _ = select.select([new_connection], [], [], 0.3)
    assert not readable, "the handshake completed before the backlog was drained"
    while port.socket.poll(0):
        port.drain(ReadLimit(100, MIB))
    assert b"READY" in new_connection.recv(100)
    return "admitted"


def reply_after_disconnect(kind: str) -> int:
    """Reply to a client that has disconnected. Return how many replies count as dropped."""
    server = Server(kind)
    port = server.port
    assert isinstance(port, ClientPort)
    with server.connect() as connection:
        connection.sendall(ONE_BYTE_MESSAGE)
        routing_id, _frame = port.socket.recv_multipart()

    def send_reply() -> int:
        port.socket.poll(0)  # libzmq forgets a closed connection only while its socket is in use.
        port.send(routing_id, b"reply")
        return port.counters.get("replies_dropped_client_gone")

    return wait_until(send_reply, "the server notices the disconnect")


def unbind_listener(kind: str) -> str:
    """Unbind the socket, as a node does to change its key, while a connection is open."""
    server = Server(kind)

    def has_no_connections() -> bool:
        server.port.socket.poll(10)
        return len(server.connections) == 0

    with server.connect():
        server.port.socket.unbind(server.endpoint)
        wait_until(has_no_connections, "the connection is no longer tracked")
    return "released"


def choose_routing_ids(_kind: str) -> int:
    """Connect 300 times with a self-chosen routing id. Return how often the server uses that id."""
    # On one CPU and at a low priority, libzmq's I/O thread is often preempted mid-handshake.
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    context = zmq.Context(io_threads=2)
    keys = KeyPair(*zmq.curve_keypair())
    handler = ZapHandler(context, {}, insecure=False)
    for thread_id in map(int, os.listdir("/proc/self/task")):
        if thread_id != threading.get_native_id():
            os.setpriority(os.PRIO_PROCESS, thread_id, os.getpriority(os.PRIO_PROCESS, 0) + 5)
    handler.start()
    connections = handler.connections[CLIENT_DOMAIN]
    port = Port(context, ANY_PORT, CLIENT_DOMAIN, lambda: keys, 1_000, Counters(), connections)
    client_context = zmq.Context()
    accepted_count = 0
    for number in range(300):
        with client_context.socket(zmq.DEALER) as client:
            client.curve_publickey = keys.public
            client.curve_secretkey = keys.secret
            client.curve_serverkey = keys.public
            client.routing_id = b"mine %d" % number
            client.connect(port.socket.last_endpoint.decode())
            client.send(b"")
            # Keep the CPU busy, like a node under load.
            while not port.socket.poll(0):
                hashlib.sha256(bytes(1 << 16))
            routing_id, _body = port.socket.recv_multipart()
            accepted_count += routing_id == client.routing_id
    return accepted_count


if __name__ == "__main__":
    scenario, port_kind = sys.argv[1:]
    print(globals()[scenario](port_kind), flush=True)
    # Skip the interpreter's cleanup, which could block on the open ZeroMQ contexts.
    os._exit(0)
