"""Client connections over real sockets: reconnecting, and discovering and dropping endpoints."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from socket import MSG_PEEK, create_server

import pytest
import zmq

from dkv._host.resolver import Resolver
from dkv._ids import Address
from dkv._limits import MIB
from dkv.client._config.credentials import CurveKeys
from dkv.client._engine.core import Engine
from dkv.client._engine.node_socket import ConnectionEvent, NodeSocket
from tests.support.host.platforms import linux_only
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


class FakeNodes:
    """Creates local ROUTER sockets that stand in for nodes."""

    def __init__(self) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._sockets: list[zmq.Socket[bytes]] = []

    def start(self, host: str, port: int = 0) -> zmq.Socket[bytes]:
        socket = self.context.socket(zmq.ROUTER)
        socket.bind(f"tcp://{host}:{port or '*'}")
        self._sockets.append(socket)
        return socket


@pytest.fixture
def nodes() -> Iterator[FakeNodes]:
    nodes = FakeNodes()
    yield nodes
    nodes.context.destroy(linger=0)


def get_port(socket: zmq.Socket[bytes]) -> int:
    return int(socket.get_string(zmq.LAST_ENDPOINT).rpartition(":")[2])


def now_us() -> int:
    return time.monotonic_ns() // 1_000


def create_engine(endpoints: str | list[str], *, pin: bool = False) -> Engine:
    return Engine(
        endpoints, cert=None, key=None, cacert=None, insecure=True, pin=pin, passphrase=None
    )


def poll_until(
    connection: NodeSocket, condition: Callable[[list[ConnectionEvent]], bool]
) -> list[ConnectionEvent]:
    """Drive a connection until its accumulated events satisfy `condition`, and return them."""
    events: list[ConnectionEvent] = []

    def poll() -> bool:
        connection.maintain(now_us())
        events.extend(connection.poll_events(now_us()))
        return condition(events)

    wait_until(poll, "the expected connection events", interval_s=0.001)
    return events


def has_connected(events: list[ConnectionEvent]) -> bool:
    return ConnectionEvent(is_connected=True, reason="") in events


# -- A single endpoint -----------------------------------------------------------------------------
@pytest.mark.parametrize("is_secure", [False, True])
# Closing a connection without reading its data resets it.
@pytest.mark.parametrize("flags", [0, MSG_PEEK], ids=["closed", "reset"])
def test_handshake_that_was_cut_off_names_both_causes(
    nodes: FakeNodes, is_secure: bool, flags: int
) -> None:
    public, secret = zmq.curve_keypair()
    keys = CurveKeys(public, secret, server_keys=(public,)) if is_secure else None
    with create_server(("127.0.0.1", 0)) as proxy, ThreadPoolExecutor() as pool:
        proxy.settimeout(WAIT_TIMEOUT_S)

        def close_after_greeting() -> None:
            with proxy.accept()[0] as accepted:
                accepted.recv(1_024, flags)

        pool.submit(close_after_greeting)
        address = f"127.0.0.1:{proxy.getsockname()[1]}"
        connection = NodeSocket(nodes.context.socket, Resolver(), address, keys, max_reply_bytes=-1)
        reason = poll_until(connection, bool)[0].reason
        connection.close()
    assert "proxy or published port with no node behind it" in reason
    assert ("not in this client's trust file" if is_secure else "requires a certificate") in reason


@linux_only("the loopback address 127.0.0.2")
def test_reconnects_after_host_changes_ip_address(nodes: FakeNodes) -> None:
    """A recreated container has the same host name but a new IP address."""
    old_node = nodes.start("127.0.0.1")
    port = get_port(old_node)
    ip_addresses = [f"127.0.0.1:{port}"]
    connection = NodeSocket(
        nodes.context.socket,
        Resolver(look_up=lambda _: tuple(ip_addresses)),
        f"n1.test:{port}",
        credentials=None,
        max_reply_bytes=-1,
    )
    poll_until(connection, has_connected)
    new_node = nodes.start("127.0.0.2", port)
    ip_addresses[:] = [f"127.0.0.2:{port}"]
    old_node.close(0)
    events = poll_until(connection, has_connected)
    assert events[0] == ConnectionEvent(is_connected=False, reason="connection closed")
    connection.socket.send(b"still there?")
    assert new_node.poll(int(WAIT_TIMEOUT_S * 1_000))
    connection.close()


def test_lookup_failure_reports_host_name(nodes: FakeNodes) -> None:
    def fail_lookup(_address: Address) -> tuple[str, ...]:
        raise OSError(None, "Name or service not known")

    connection = NodeSocket(
        nodes.context.socket,
        Resolver(look_up=fail_lookup),
        "gone.test:3000",
        credentials=None,
        max_reply_bytes=-1,
    )
    ((is_connected, reason),) = poll_until(connection, bool)
    assert not is_connected
    assert reason == "cannot resolve host gone.test (Name or service not known)"
    connection.close()


@pytest.mark.ci
def test_idle_client_does_not_reconnect_in_background(nodes: FakeNodes) -> None:
    """An application may leave its client unused for days.

    Each connection attempt would queue an unread monitor event. After 2,000 events, libzmq's I/O
    thread would block forever.
    """
    node = nodes.start("127.0.0.1")
    port = get_port(node)
    node.close(0)
    connection = NodeSocket(
        nodes.context.socket, Resolver(), f"127.0.0.1:{port}", credentials=None, max_reply_bytes=-1
    )
    poll_until(connection, bool)
    connection.maintain(now_us() + 1_000_000)
    assert connection.monitor.poll(int(WAIT_TIMEOUT_S * 1_000))
    list(connection.poll_events(now_us()))
    # With automatic reconnection, libzmq would make five attempts in this time.
    assert not connection.monitor.poll(500)
    connection.close()


@pytest.mark.ci
@pytest.mark.parametrize(("size", "is_read"), [(64 * MIB, True), (64 * MIB + 1, False)])
def test_reply_larger_than_64_mib_closes_connection(
    nodes: FakeNodes, size: int, is_read: bool
) -> None:
    node = nodes.start("127.0.0.1")
    engine = create_engine(f"127.0.0.1:{get_port(node)}", pin=True)
    engine.open()
    connection = engine.connections[0]
    poll_until(connection, has_connected)
    connection.send(b"")
    node.send_multipart((node.recv_multipart()[0], bytes(size)))
    poll_until(connection, lambda events: bool(events or connection.socket.poll(0)))
    assert [len(frame) for frame in connection.replies()] == ([size] if is_read else [])
    engine.release()


# -- Endpoint discovery ----------------------------------------------------------------------------
class DiscoveringClient:
    """An engine with one configured endpoint, which gets its member lists from the test."""

    def __init__(self, nodes: FakeNodes) -> None:
        self.configured_node = nodes.start("127.0.0.1")
        self.address = f"127.0.0.1:{get_port(self.configured_node)}"
        self.engine = create_engine(self.address)
        self.engine.open()

    def discover(self, *members: str) -> None:
        # `retries` routes and retries calls. It normally learns these addresses from a node.
        self.engine.retries.discovered_addresses = list(members)
        self.engine.discover()

    @property
    def addresses(self) -> list[str]:
        return [connection.address for connection in self.engine.connections.values()]

    def has_failed_to_reach(self, addresses: list[str]) -> bool:
        return all(
            connection.has_failed
            for connection in self.engine.connections.values()
            if connection.address in addresses
        )

    def run_until(self, condition: Callable[[], bool]) -> None:
        def poll() -> bool:
            for endpoint in self.engine.connections:
                self.engine.read_monitor(endpoint)
            self.engine.retries.discovered_addresses = []  # Only the test supplies members.
            self.engine.run_timers()
            return condition()

        wait_until(poll, "the expected connection states", interval_s=0.001)


@pytest.fixture
def client(nodes: FakeNodes) -> Iterator[DiscoveringClient]:
    client = DiscoveringClient(nodes)
    yield client
    client.engine.release()


def test_former_member_addresses_are_dropped(client: DiscoveringClient) -> None:
    """Otherwise a long-running client would gain an endpoint whenever a member moves."""
    for generation in range(40):
        members = [f"127.0.0.1:{1 + 3 * generation + n}" for n in range(3)]
        client.discover(*members)
        assert client.addresses == [client.address, *members]
        client.run_until(partial(client.has_failed_to_reach, members))
    # An event loop may still deliver an event for an endpoint that has been dropped.
    client.engine.read_monitor(1)


def test_configured_and_connected_endpoints_are_kept(
    client: DiscoveringClient, nodes: FakeNodes
) -> None:
    former_member = nodes.start("127.0.0.1")
    former_address = f"127.0.0.1:{get_port(former_member)}"
    client.discover(former_address)
    client.run_until(lambda: len(client.engine.retries.nodes.connected()) == 2)
    client.configured_node.close(0)
    client.run_until(lambda: len(client.engine.retries.nodes.connected()) == 1)
    client.discover("127.0.0.1:1")
    assert client.addresses == [client.address, former_address, "127.0.0.1:1"]


def test_invalid_address_affects_only_its_member(client: DiscoveringClient) -> None:
    client.discover("$HOST:3000", "", "127.0.0.1:1")
    assert client.addresses == [client.address, "127.0.0.1:1"]


def test_configured_endpoints_do_not_count_against_discovery_limit(nodes: FakeNodes) -> None:
    engine = create_engine([f"127.0.0.1:{port}" for port in range(1, 21)])
    engine.open()
    engine.retries.discovered_addresses = ["127.0.0.1:30"]
    engine.discover()
    assert len(engine.connections) == 21
    engine.release()
