"""Where a client connects, over real sockets: reconnecting, new members, forgotten addresses.

ROUTER sockets of the test play the nodes.
"""

import time
from collections.abc import Callable, Iterator

import pytest
import zmq

from dkv.client.engine import Engine
from dkv.client.node_socket import NodeSocket
from dkv.host.resolver import Resolver
from dkv.ids import Address
from dkv.limits import MIB

WAIT_TIMEOUT_S = 20.0


class Nodes:
    """ROUTER sockets at addresses of this machine, until the test ends."""

    def __init__(self) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._sockets: list[zmq.Socket[bytes]] = []

    def start(self, host: str, port: int = 0) -> "zmq.Socket[bytes]":
        socket = self.context.socket(zmq.ROUTER)
        socket.bind(f"tcp://{host}:{port or '*'}")
        self._sockets.append(socket)
        return socket


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    made = Nodes()
    yield made
    made.context.destroy(0)


def port_of(socket: "zmq.Socket[bytes]") -> int:
    return int(socket.get_string(zmq.LAST_ENDPOINT).rpartition(":")[2])


def now_us() -> int:
    return time.monotonic_ns() // 1_000


def drive(
    line: NodeSocket, holds: Callable[[list[tuple[bool, str]]], bool]
) -> list[tuple[bool, str]]:
    """Serve a socket as a client does, until `holds` is true of its events so far. Returns them."""
    told: list[tuple[bool, str]] = []
    give_up = time.monotonic() + WAIT_TIMEOUT_S
    while not holds(told):
        assert time.monotonic() < give_up, told
        line.monitor.poll(1)
        line.maintain(now_us())
        told += line.poll_events(now_us())
    return told


def is_up(told: list[tuple[bool, str]]) -> bool:
    return (True, "") in told


# -- one endpoint --------------------------------------------------------------------------------
def test_a_host_with_a_new_address_is_found_again(nodes: Nodes) -> None:
    """A container that is made anew has another address under the same name."""
    before = nodes.start("127.0.0.1")
    port = port_of(before)
    numbers = [f"127.0.0.1:{port}"]
    line = NodeSocket(
        nodes.context, Resolver(look_up=lambda _: tuple(numbers)), f"n1.test:{port}", None, -1
    )
    drive(line, is_up)
    after = nodes.start("127.0.0.2", port)
    numbers[:] = [f"127.0.0.2:{port}"]
    before.close(0)
    told = drive(line, is_up)
    assert told[0] == (False, "the connection ended")
    line.socket.send(b"still there?")
    assert after.poll(int(WAIT_TIMEOUT_S * 1_000))
    line.close()


def test_a_host_name_that_cannot_be_looked_up_is_named(nodes: Nodes) -> None:
    def unknown(_address: Address) -> tuple[str, ...]:
        raise OSError(None, "Name or service not known")

    line = NodeSocket(nodes.context, Resolver(look_up=unknown), "gone.test:3000", None, -1)
    ((up, why),) = drive(line, bool)
    assert not up
    assert why == "the host name gone.test cannot be looked up (Name or service not known)"
    line.close()


def test_a_socket_that_nothing_serves_does_not_reconnect(nodes: Nodes) -> None:
    """An application may leave its client alone for days.

    Each attempt is an event that nothing reads then, and after 2,000 of them libzmq's thread would
    wait for a reader for ever.
    """
    closed = nodes.start("127.0.0.1")
    port = port_of(closed)
    closed.close(0)
    line = NodeSocket(nodes.context, Resolver(), f"127.0.0.1:{port}", None, -1)
    drive(line, bool)
    line.maintain(now_us() + 1_000_000)
    assert line.monitor.poll(int(WAIT_TIMEOUT_S * 1_000))
    list(line.poll_events(now_us()))
    assert not line.monitor.poll(500)  # libzmq would have tried five times
    line.close()


@pytest.mark.parametrize(("size", "is_read"), [(32 * MIB, True), (32 * MIB + 1, False)])
def test_a_reply_beyond_32_mib_ends_the_connection(nodes: Nodes, size: int, is_read: bool) -> None:
    node = nodes.start("127.0.0.1")
    engine = Engine(f"127.0.0.1:{port_of(node)}", None, None, None, True, True, None)
    engine.open()
    line = engine.connections[0]
    drive(line, is_up)
    line.send(b"")
    node.send_multipart((node.recv_multipart()[0], bytes(size)))
    drive(line, lambda events: bool(events or line.socket.poll(0)))
    assert [len(frame) for frame in line.replies()] == [size] * is_read
    engine.release()


# -- all endpoints -------------------------------------------------------------------------------
class Told:
    """An engine that was given one address, and hears of other members."""

    def __init__(self, nodes: Nodes) -> None:
        self.named = nodes.start("127.0.0.1")
        self.address = f"127.0.0.1:{port_of(self.named)}"
        self.engine = Engine(self.address, None, None, None, True, False, None)
        self.engine.open()

    def hear(self, *members: str) -> None:
        self.engine.retries.discovered_addresses = list(members)
        self.engine.discover()

    @property
    def known(self) -> list[str]:
        return [line.address for line in self.engine.connections.values()]

    def wait_for(self, holds: Callable[[], bool]) -> None:
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while not holds():
            assert time.monotonic() < give_up
            for number, line in self.engine.connections.items():
                line.monitor.poll(1)
                self.engine.read_monitor(number)
            self.engine.retries.discovered_addresses = []  # members come only from the test
            self.engine.run_timers()


@pytest.fixture
def told(nodes: Nodes) -> Iterator[Told]:
    made = Told(nodes)
    yield made
    made.engine.release()


def test_addresses_that_no_member_has_any_more_are_forgotten(told: Told) -> None:
    """Members move while a program runs, and each move brings another address."""
    for generation in range(40):
        members = [f"127.0.0.1:{1 + 3 * generation + n}" for n in range(3)]
        told.hear(*members)
        assert told.known == [told.address, *members]
        failed = [line for line in told.engine.connections.values() if line.address in members]
        told.wait_for(lambda failed=failed: all(line.has_failed for line in failed))  # type: ignore[misc]
    told.engine.read_monitor(1)  # an event loop may still have an event of it


def test_an_address_stays_if_it_was_configured_or_answers(told: Told, nodes: Nodes) -> None:
    former = nodes.start("127.0.0.1")
    other = f"127.0.0.1:{port_of(former)}"
    told.hear(other)
    told.wait_for(lambda: len(told.engine.retries.nodes.connected()) == 2)
    told.named.close(0)
    told.wait_for(lambda: len(told.engine.retries.nodes.connected()) == 1)
    told.hear("127.0.0.1:1")
    assert told.known == [told.address, other, "127.0.0.1:1"]


def test_an_unreadable_address_affects_only_that_member(told: Told) -> None:
    told.hear("$HOST:3000", "", "127.0.0.1:1")
    assert told.known == [told.address, "127.0.0.1:1"]


def test_many_configured_endpoints_leave_room_for_learned_ones(nodes: Nodes) -> None:
    named = [f"127.0.0.1:{port}" for port in range(1, 21)]
    engine = Engine(named, None, None, None, True, False, None)
    engine.open()
    engine.retries.discovered_addresses = ["127.0.0.1:30"]
    engine.discover()
    assert len(engine.connections) == 21
    engine.release()
