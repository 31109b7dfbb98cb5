"""Attacks by anyone who can reach the client port but has no certificate.

Any CURVE key completes the handshake. A client authenticates afterwards, by presenting its
certificate in a request.
"""

import ctypes
import select
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress

import zmq

from dkv._ids import Address
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import operation
from dkv._protocol.status import ConnectionCounts
from dkv_actors.core.counters import Counters
from dkv_actors.core.unsent import UnsentResponses
from dkv_actors.runtime.net.authenticator import ZapHandler
from dkv_actors.runtime.net.mailbox import Context, ReadLimit
from dkv_actors.runtime.net.sockets import (
    CLIENT_DOMAIN,
    MAX_UNAUTHENTICATED_MESSAGES,
    ClientPort,
    KeyPair,
)
from dkv_services.certs.writing import generate_curve_pair
from tests.support.processes.attackers import (
    Dealer,
    ProtocolClient,
    curve_options,
    read_key_pair,
    reply_code,
)
from tests.support.processes.cluster import Cluster, issue, ulimit
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

# An upper bound on the number of ROUTER sockets in a node.
_MAX_ROUTER_SOCKETS = 12
_HANDSHAKE_BATCH_SIZE = 50
_REQUEST = pack_message(1, (("members",),))


class UnauthenticatedClients:
    """Unauthenticated ZeroMQ connections that stay open, each with its own key."""

    def __init__(self, node: Cluster) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, 4_000)
        self._port = node.nodes["n1"].client_port
        self._server_key = read_key_pair(node, "server").public
        self._sockets: list[zmq.Socket[bytes]] = []

    def connect(self, count: int) -> None:
        """Open `count` connections without waiting for their handshakes."""
        self._sockets += [self._connect() for _ in range(count)]

    def connect_and_wait(self, count: int) -> None:
        """Open `count` connections in batches, and wait for a reply on each.

        The node's connection count is not enough to wait for. It includes unfinished handshakes,
        which would delay the handshake of a new client (docs/security.md, Firewall).
        """
        for _ in range(count // _HANDSHAKE_BATCH_SIZE):
            self.connect(_HANDSHAKE_BATCH_SIZE)
            batch = self._sockets[-_HANDSHAKE_BATCH_SIZE:]
            for dealer in batch:
                dealer.send(_REQUEST)
            assert all(dealer.poll(int(WAIT_TIMEOUT_S * 1_000)) for dealer in batch)

    def _connect(self) -> zmq.Socket[bytes]:
        dealer = self._context.socket(zmq.DEALER)
        small_queues = [(zmq.LINGER, 0), (zmq.SNDHWM, 2), (zmq.RCVHWM, 2)]
        for option, value in (
            *small_queues,
            *curve_options(generate_curve_pair(), self._server_key),
        ):
            dealer.set(option, value)
        dealer.connect(f"tcp://127.0.0.1:{self._port}")
        return dealer

    def send_requests(self) -> None:
        for dealer in self._sockets:
            with suppress(zmq.Again):
                dealer.send(_REQUEST, zmq.NOBLOCK)

    def close(self) -> None:
        self._context.destroy(0)


def _is_closed(connection: socket.socket) -> bool:
    """Whether the node has closed a readable socket. A ZeroMQ greeting also makes it readable."""
    try:
        return not connection.recv(100)
    except OSError:
        return True


class TcpFlood(threading.Thread):
    """Keeps `count` idle TCP connections open to a port.

    Connections that the node closes are replaced, at up to 200 per second.
    """

    def __init__(self, port: int, count: int) -> None:
        super().__init__(daemon=True)
        self._port = port
        self._count = count
        self._stop_event = threading.Event()
        self.start()

    def run(self) -> None:
        connections: list[socket.socket] = []
        while not self._stop_event.wait(0.005):
            readable, _, _ = select.select(connections, [], [], 0)
            for connection in filter(_is_closed, readable):
                connections.remove(connection)
                connection.close()
            with suppress(OSError):
                if len(connections) < self._count:
                    connections.append(socket.create_connection(("127.0.0.1", self._port), 1.0))
        for connection in connections:
            connection.close()

    def close(self) -> None:
        self._stop_event.set()
        self.join()


# -- routing ids ----------------------------------------------------------------------------------
def test_reply_is_not_delivered_to_another_key(node: Cluster) -> None:
    """An admin disconnects during a long poll, and an attacker reuses the admin's routing id."""
    same_routing_id = [(zmq.ROUTING_ID, b"app-1")]
    with ProtocolClient(node, "n1", "admin", options=same_routing_id) as admin:
        admin.send(operation("tail", wait_ms=8_000), ttl_ms=10_000)
        assert reply_code(admin.request("members")) == "ok"
    with ProtocolClient(node, "n1", options=same_routing_id) as attacker, node.client() as kv:
        assert reply_code(attacker.request("members")) == "certificate_required"
        kv.put(b"secret", b"v")
        assert not attacker.socket.poll(1_000)


def _predict_routing_ids(after: int) -> Iterator[bytes]:
    """Yield the routing id that each ROUTER would assign after `after` connections.

    libzmq counts up from a value of rand(), which is predictable unless it has been seeded.
    """
    libc = ctypes.CDLL(None)
    libc.srand(1)
    for _ in range(_MAX_ROUTER_SOCKETS):
        low = libc.rand()
        high = libc.rand()
        yield b"\0" + struct.pack(">I", ((high << 31 | low) + after) & 0xFFFFFFFF)


def test_claiming_next_routing_id_does_not_affect_other_clients(node: Cluster) -> None:
    """If the next routing id that libzmq generates is already taken, it aborts the process."""
    with ExitStack() as stack:
        for routing_id in _predict_routing_ids(after=12):
            attacker = stack.enter_context(
                ProtocolClient(node, "n1", options=[(zmq.ROUTING_ID, routing_id)])
            )
            assert reply_code(attacker.request("members")) == "certificate_required"
        for _ in range(12 + _MAX_ROUTER_SOCKETS):
            with node.client() as kv:
                assert kv.count() == 0


def test_connection_with_self_chosen_routing_id_is_closed() -> None:
    """Simulate a libzmq that ignores the routing id that the authentication handler assigns."""

    class HandlerWithoutRoutingIds(ZapHandler):
        def _generate_id_property(self, _domain: bytes) -> bytes:
            return b""

    context: Context = zmq.Context(io_threads=2)
    keys = KeyPair(*zmq.curve_keypair())
    counters = Counters()
    handler = HandlerWithoutRoutingIds(context, {}, insecure=False)
    handler.start()
    # The handler keeps one connection table per port, keyed by the port's ZAP domain.
    connections = handler.connections[CLIENT_DOMAIN]
    address = Address("127.0.0.1", 0)
    port = ClientPort(
        context,
        address,
        CLIENT_DOMAIN,
        lambda: keys,
        1_000,
        counters,
        connections,
        UnsentResponses(),
    )
    attacker = KeyPair(*zmq.curve_keypair())
    options = [
        (zmq.CURVE_PUBLICKEY, attacker.public),
        (zmq.CURVE_SECRETKEY, attacker.secret),
        (zmq.CURVE_SERVERKEY, keys.public),
        (zmq.ROUTING_ID, b"app-1"),
    ]
    port_number = int(port.socket.get_string(zmq.LAST_ENDPOINT).rpartition(":")[2])
    with closing(port), Dealer(port_number, options) as dealer:
        assert dealer.handshake_succeeds()
        dealer.socket.send(b"hello")
        assert port.socket.poll(int(WAIT_TIMEOUT_S * 1_000))
        # Read up to 10 messages. The attacker's message must not be among them.
        assert port.drain(ReadLimit(10, 1_000)) == []
        dealer.wait_for_disconnect()
    # A "foreign id" is a routing id that the node has not assigned.
    wait_until(lambda: counters.get("messages_with_wrong_routing_id"), "the message is counted")
    shutdown_thread = threading.Thread(target=context.term, daemon=True)
    shutdown_thread.start()
    shutdown_thread.join(1.0)


# -- connection floods ----------------------------------------------------------------------------
def test_active_unauthenticated_connections_do_not_block_new_clients(node: Cluster) -> None:
    with node.client() as kv, closing(UnauthenticatedClients(node)) as attackers:
        attackers.connect_and_wait(1_100)
        wait_until(lambda: kv.status().node.connections.clients > 1_100, "all are connected")
        for role in ("reader", "writer"):
            for _ in range(3):
                attackers.send_requests()
            with node.client(principal=role) as new_client:
                assert new_client.count() == 0


def test_too_many_unauthenticated_messages_close_connection(node: Cluster) -> None:
    """This bounds the memory that the messages can take. Other clients are unaffected."""
    with ProtocolClient(node, "n1") as attacker, node.client() as kv:
        assert attacker.handshake_succeeds()
        for _ in range(2 * MAX_UNAUTHENTICATED_MESSAGES):
            attacker.send_frames(b"noise")
        attacker.wait_for_disconnect()
        kv.put(b"k", b"v")
        # This counter is the number of unauthenticated connections that the node has closed.
        assert kv.status().gateway.counters["connections_closed_unauthenticated"] == 1


def test_idle_unauthenticated_connections_do_not_block_new_clients(single_node: Cluster) -> None:
    """The node starts with the common soft limit of 1,024 open files."""
    single_node.nodes["n1"].wrapper = ulimit("-S -n 1024")
    single_node.start()
    single_node.wait_serving()
    with single_node.client() as kv, closing(UnauthenticatedClients(single_node)) as attackers:
        attackers.connect_and_wait(2_000)
        wait_until(lambda: kv.status().node.connections.clients > 2_000, "all are connected")
        with single_node.client(principal="writer") as new_client:
            new_client.put(b"k", b"v")


def test_unauthenticated_connections_cannot_exhaust_file_descriptors(single_node: Cluster) -> None:
    """More connections than the node may open files are already waiting when it starts.

    The node evicts unauthenticated connections to admit a new client, keeps authenticated
    connections, and logs a warning.
    """
    single_node.nodes["n1"].wrapper = ulimit("-n 256")
    with closing(UnauthenticatedClients(single_node)) as attackers, single_node.client() as kv:
        attackers.connect(400)
        single_node.start()
        wait_until(lambda: kv.status().node.connections.full, "the limit is reached")
        with single_node.client(principal="writer") as new_client:
            new_client.put(b"k", b"v")
        assert kv.get(b"k") is not None
    single_node.wait_for_log("n1", "warning connections_full: ")
    assert single_node.stop("n1") == {"n1": 0}


def _is_full(connections: ConnectionCounts) -> bool:
    return connections.clients > connections.clients_max


def test_reconnect_flood_does_not_block_new_clients(single_node: Cluster) -> None:
    """The flood takes every connection slot without ever completing a handshake."""
    single_node.nodes["n1"].wrapper = ulimit("-n 256")
    names = [f"client-{number}" for number in range(10)]
    for name in names:
        issue(single_node.authority, single_node.directory / "certs", name, "writer")
    with closing(TcpFlood(single_node.nodes["n1"].client_port, 400)), single_node.client() as kv:
        single_node.start()
        kv.put(b"k", b"v")
        wait_until(lambda: _is_full(kv.status().node.connections), "all slots are taken")
        for name in names:
            with single_node.client(principal=name) as new_client:
                new_client.put(b"k", b"v")
