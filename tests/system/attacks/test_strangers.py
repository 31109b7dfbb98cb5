"""Strangers at the ports: anyone who can reach them, with a key but without a certificate."""

import ctypes
import select
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress

import zmq

from dkv.counters import Counters
from dkv.ids import Address
from dkv.limits import MAX_UNAUTHENTICATED_MESSAGES
from dkv.protocol.frames import pack_message
from dkv.protocol.ops import operation
from dkv.security.issuing.writing import generate_curve_pair
from dkv_actors.net.authenticator import ZapHandler
from dkv_actors.net.mailbox import Budget, Context
from dkv_actors.net.sockets import CLIENT_DOMAIN, ClientPort, KeyPair
from dkv_actors.unsent import UnsentResponses
from tests.support.processes.attackers import (
    Dealer,
    ProtocolClient,
    curve_options,
    read_key_pair,
    reply_code,
)
from tests.support.processes.cluster import Cluster, issue
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

_ROUTERS = 12  # more than a node has
_GROUP = 50  # handshakes at a time
_REQUEST = pack_message(1, (("members",),))


class Crowd:
    """Strangers that connect to a node and stay, each with its own key."""

    def __init__(self, node: Cluster) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, 4_000)
        self._port = node.client_ports["n1"]
        self._server = read_key_pair(node, "server").public
        self._sockets: list[zmq.Socket[bytes]] = []

    def connect(self, count: int) -> None:
        """Add `count` strangers at once. Does not wait for the node."""
        self._sockets += [self._connect() for _ in range(count)]

    def connect_and_wait(self, count: int) -> None:
        """Add `count` strangers in groups, and wait until the node has answered each.

        The node's count of connections includes unfinished handshakes, and a new client's
        handshake waits for those (docs/security.md, Firewall).
        """
        for _ in range(count // _GROUP):
            self.connect(_GROUP)
            group = self._sockets[-_GROUP:]
            for dealer in group:
                dealer.send(_REQUEST)
            assert all(dealer.poll(int(WAIT_TIMEOUT_S * 1_000)) for dealer in group)

    def _connect(self) -> "zmq.Socket[bytes]":
        dealer = self._context.socket(zmq.DEALER)
        few = [(zmq.LINGER, 0), (zmq.SNDHWM, 2), (zmq.RCVHWM, 2)]
        for option, value in (*few, *curve_options(generate_curve_pair(), self._server)):
            dealer.set(option, value)
        dealer.connect(f"tcp://127.0.0.1:{self._port}")
        return dealer

    def talk(self) -> None:
        for dealer in self._sockets:
            with suppress(zmq.Again):
                dealer.send(_REQUEST, zmq.NOBLOCK)

    def close(self) -> None:
        self._context.destroy(0)


def _has_ended(plug: socket.socket) -> bool:
    """Whether the other side has closed, and did not only greet."""
    try:
        return not plug.recv(100)
    except OSError:
        return True


class Plugs(threading.Thread):
    """Bare TCP connections to a port, which send nothing.

    Each one that the node closes is soon replaced, at up to 200 per second.
    """

    def __init__(self, port: int, count: int) -> None:
        super().__init__(daemon=True)
        self._port = port
        self._count = count
        self._is_over = threading.Event()
        self.start()

    def run(self) -> None:
        held: list[socket.socket] = []
        while not self._is_over.wait(0.005):
            spoken, _, _ = select.select(held, [], [], 0)
            for each in filter(_has_ended, spoken):
                held.remove(each)
                each.close()
            with suppress(OSError):
                if len(held) < self._count:
                    held.append(socket.create_connection(("127.0.0.1", self._port), 1.0))
        for each in held:
            each.close()

    def close(self) -> None:
        self._is_over.set()
        self.join()


# -- whose connection it is ------------------------------------------------------------------------
def test_an_answer_is_never_delivered_to_another_key(node: Cluster) -> None:
    """An admin waits for news of the log and leaves.

    A stranger then takes the id that it had chosen.
    """
    chosen = [(zmq.ROUTING_ID, b"app-1")]
    with ProtocolClient(node, "n1", "admin", options=chosen) as admin:
        admin.send(operation("tail", wait_ms=8_000), ttl_ms=10_000)
        assert reply_code(admin.request("members")) == "ok"
    with ProtocolClient(node, "n1", options=chosen) as stranger, node.client() as kv:
        assert reply_code(stranger.request("members")) == "certificate_needed"
        kv.put(b"secret", b"v")
        assert not stranger.socket.poll(1_000)


def _next_ids(after: int) -> Iterator[bytes]:
    """The ids that a process's first ROUTERs give to connections if rand() is not seeded."""
    libc = ctypes.CDLL(None)
    libc.srand(1)
    for _ in range(_ROUTERS):
        low = libc.rand()
        high = libc.rand()
        yield b"\0" + struct.pack(">I", ((high << 31 | low) + after) & 0xFFFFFFFF)


def test_a_stranger_with_the_next_routing_id_harms_no_client(node: Cluster) -> None:
    """libzmq assumes that its next id is free, and once ended the process if it was not."""
    with ExitStack() as held:
        for each in _next_ids(after=12):
            stranger = held.enter_context(
                ProtocolClient(node, "n1", options=[(zmq.ROUTING_ID, each)])
            )
            assert reply_code(stranger.request("members")) == "certificate_needed"
        for _ in range(12 + _ROUTERS):
            with node.client() as kv:
                assert kv.count() == 0


def test_a_connection_with_an_id_that_was_not_drawn_is_closed_unheard() -> None:
    """This would happen with a libzmq that ignores the id in the answer of the ZAP handler."""

    class Late(ZapHandler):
        def _draw_id(self, _domain: bytes) -> bytes:
            return b""

    context: Context = zmq.Context(io_threads=2)
    keys = KeyPair(*zmq.curve_keypair())
    counters = Counters()
    handler = Late(context, {}, insecure=False)
    handler.start()
    connections = handler.connections[CLIENT_DOMAIN]
    here = Address("127.0.0.1", 0)
    more = counters, connections, UnsentResponses()
    port = ClientPort(context, here, CLIENT_DOMAIN, lambda: keys, 1_000, *more)
    stranger = KeyPair(*zmq.curve_keypair())
    options = [
        (zmq.CURVE_PUBLICKEY, stranger.public),
        (zmq.CURVE_SECRETKEY, stranger.secret),
        (zmq.CURVE_SERVERKEY, keys.public),
        (zmq.ROUTING_ID, b"app-1"),
    ]
    number = int(port.socket.get_string(zmq.LAST_ENDPOINT).rpartition(":")[2])
    with closing(port), Dealer(number, options) as dealer:
        assert dealer.handshake_succeeds()
        dealer.socket.send(b"hello")
        assert port.socket.poll(5_000)
        assert port.drain(Budget(10, 1_000)) == []
        dealer.wait_for_disconnect()
    wait_until(lambda: counters.get("messages_under_a_foreign_id"), "it was counted")
    ending = threading.Thread(target=context.term, daemon=True)
    ending.start()
    ending.join(1.0)


# -- many strangers --------------------------------------------------------------------------------
def test_many_talking_strangers_keep_no_new_client_out(node: Cluster) -> None:
    with node.client() as kv, closing(Crowd(node)) as crowd:
        crowd.connect_and_wait(1_100)
        wait_until(lambda: kv.status()["node"]["connections"]["clients"] > 1_100, "they are there")
        for role in ("reader", "writer"):
            for _ in range(3):
                crowd.talk()
            with node.client(principal=role) as newcomer:
                assert newcomer.count() == 0


def test_a_stranger_that_goes_on_talking_is_disconnected(node: Cluster) -> None:
    """So its messages cannot fill the memory. No other client notices."""
    with ProtocolClient(node, "n1") as stranger, node.client() as kv:
        assert stranger.handshake_succeeds()
        for _ in range(2 * MAX_UNAUTHENTICATED_MESSAGES):
            stranger.send_frames(b"noise")
        stranger.wait_for_disconnect()
        kv.put(b"k", b"v")
        assert kv.status()["gateway"]["counters"]["guests_ended"] == 1


def test_two_thousand_strangers_delay_no_client(single: Cluster) -> None:
    """The node has the usual soft limit of open files of a shell."""
    single.ulimit = "-S -n 1024"
    single.start()
    single.wait_serving()
    with single.client() as kv, closing(Crowd(single)) as crowd:
        crowd.connect_and_wait(2_000)
        wait_until(lambda: kv.status()["node"]["connections"]["clients"] > 2_000, "they are there")
        with single.client(principal="writer", timeout=2.0) as newcomer:
            newcomer.put(b"k", b"v")


def test_strangers_cannot_use_up_a_nodes_file_descriptors(single: Cluster) -> None:
    """There are more strangers than the node may open files, and they are there before it starts.

    The first ones give way to a client, clients with a certificate stay, and the node says that it
    is full.
    """
    single.ulimit = "-n 256"
    with closing(Crowd(single)) as crowd, single.client() as kv:
        crowd.connect(400)
        single.start()
        wait_until(lambda: kv.status()["node"]["connections"]["full"], "some are turned away")
        with single.client(principal="writer") as newcomer:
            newcomer.put(b"k", b"v")
        assert kv.get(b"k") is not None
    wait_until(lambda: "warning connections_full: " in single.read_log("n1"), "it says so")
    assert single.stop("n1") == {"n1": 0}


def _is_full(connections: dict[str, int]) -> bool:
    return connections["clients"] > connections["clients_max"]


def test_constant_reconnecting_keeps_no_client_out(single: Cluster) -> None:
    """The connections take every place without a handshake.

    The node still starts and serves others, at once.
    """
    single.ulimit = "-n 256"
    names = [f"newcomer-{number}" for number in range(10)]
    for name in names:
        issue(single.authority, single.directory / "certs", name, "writer")
    with closing(Plugs(single.client_ports["n1"], 400)), single.client() as kv:
        single.start()
        kv.put(b"k", b"v")
        wait_until(lambda: _is_full(kv.status()["node"]["connections"]), "they take every place")
        for name in names:
            with single.client(principal=name, timeout=3.0) as newcomer:
                newcomer.put(b"k", b"v")
