"""Outgoing peer connections (links) reconnect after a peer restarts or changes its address.

The tests use real sockets, and play node n1 connecting to n2. `incoming_peers` is how the ZeroMQ
authentication (ZAP) handler reports that a peer has connected, and from which IP address.
"""

import resource
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from select import select

import pytest
import zmq
from zmq.utils import z85

from dkv._host.resolver import Resolver
from dkv._ids import Address
from dkv._limits import MIB, MS, SECOND
from dkv_actors.core.counters import Counters
from dkv_actors.core.messages.messages import MemberAddress, PeerList
from dkv_actors.runtime.net.authenticator import ZapHandler
from dkv_actors.runtime.net.mailbox import Context
from dkv_actors.runtime.net.peer_links import PeerLinks
from dkv_actors.runtime.net.sockets import PEER_DOMAIN, KeyPair, Link, PeerPort
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

N1_KEYS = KeyPair(*zmq.curve_keypair())
N2_KEYS = KeyPair(*zmq.curve_keypair())
MEMBER_KEYS: dict[str, tuple[bytes, ...]] = {"n2": (z85.decode(N2_KEYS.public),)}


@pytest.fixture
def context() -> Iterator[Context]:
    context: Context = zmq.Context()
    yield context
    # Terminating the context makes the ZAP handler close its own sockets.
    context.term()


def connect_to_n2(context: Context, port: int, incoming_peers: dict[str, str]) -> PeerLinks:
    links = PeerLinks(
        context, "n1", lambda: N1_KEYS, 1_000, Counters(), incoming_peers, Resolver(), print
    )
    links.update_members(
        PeerList((MemberAddress("n2", f"127.0.0.1:{port}", ""),), keys=MEMBER_KEYS)
    )
    return links


def test_the_zap_handler_reports_which_member_has_connected(context: Context) -> None:
    handler = ZapHandler(context, {z85.decode(N1_KEYS.public): "n1"}, insecure=False)
    incoming_peers = handler.incoming_peers
    handler.start()
    address = Address("127.0.0.1", 0)
    connections = handler.connections[PEER_DOMAIN]
    peer_port = PeerPort(
        context, address, PEER_DOMAIN, lambda: N2_KEYS, 1_000, Counters(), connections
    )
    with closing(peer_port):
        port = int(peer_port.socket.last_endpoint.rpartition(b":")[2])
        with closing(connect_to_n2(context, port, {})) as links:
            links.send("n2", b"frame")
            wait_until(lambda: incoming_peers, "a peer connects")
    assert incoming_peers == {"n1": "127.0.0.1"}


def test_link_to_removed_member_sends_but_does_not_buffer_input(context: Context) -> None:
    with context.socket(zmq.ROUTER) as removed_peer:
        removed_peer.set(zmq.CURVE_SERVER, 1)
        removed_peer.set(zmq.CURVE_SECRETKEY, N2_KEYS.secret)
        removed_peer.set(zmq.LINGER, 0)
        port = removed_peer.bind_to_random_port("tcp://127.0.0.1")
        n2 = MemberAddress("n2", f"127.0.0.1:{port}", "")
        with closing(
            PeerLinks(context, "n1", lambda: N1_KEYS, MIB, Counters(), {}, Resolver(), print)
        ) as links:
            links.update_members(PeerList((n2,), keys=MEMBER_KEYS))
            links.update_members(PeerList((n2,), keys=MEMBER_KEYS, removed=("n2",)))

            def try_deliver() -> bool:
                links.poll()
                # The link to a removed member is replaced by one that queues only a single frame.
                if links._links["n2"].is_distrusted:
                    links.send("n2", b"removed")
                return bool(removed_peer.poll(0))

            wait_until(try_deliver, "a message arrives on the new link")
            routing_id, _frame = removed_peer.recv_multipart()
            before = _resident_mib()
            part = bytes(MIB // 2)
            tracker = removed_peer.send_multipart(
                [routing_id, *[part] * 400], copy=False, track=True
            )
            tracker.wait(WAIT_TIMEOUT_S)
            assert _resident_mib() - before < 64


def test_link_follows_whichever_of_its_keys_the_member_uses(context: Context) -> None:
    pairs = (N2_KEYS, KeyPair(*zmq.curve_keypair()))
    keys = tuple(z85.decode(pair.public) for pair in pairs)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with closing(Link(context, Resolver(), address, N1_KEYS, keys, 1_000)) as link:

        def try_deliver() -> bool:
            link.poll(0)
            link.send(b"frame")
            return bool(member.poll(0))

        for pair in pairs:
            with zmq.Context() as member_context, member_context.socket(zmq.ROUTER) as member:
                member.set(zmq.CURVE_SERVER, 1)
                member.set(zmq.CURVE_SECRETKEY, pair.secret)
                member.bind(f"tcp://{address}")
                wait_until(try_deliver, "a frame arrives")
                if pair is pairs[1]:
                    link.set_server_keys(keys[1:])
                    assert link.is_up
                    link.set_server_keys(keys[:1])
                    assert not link.is_up


def _resident_mib() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() // MIB


def test_link_reconnects_immediately_when_peer_connects(context: Context) -> None:
    """The old link would wait for ZeroMQ's next attempt, up to 2 s later."""
    incoming_peers: dict[str, str] = {}
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(connect_to_n2(context, listener.getsockname()[1], incoming_peers)) as links,
    ):
        listener.settimeout(WAIT_TIMEOUT_S)
        # The listener sends nothing, so the link stays in its handshake.
        with listener.accept()[0]:
            [old_socket] = links._links["n2"]._sockets.values()
            links.send("n2", b"undeliverable")
            links.poll()
            assert not old_socket.closed
            incoming_peers["n2"] = "127.0.0.1"
            links.poll()
            assert old_socket.closed
            with listener.accept()[0]:
                assert incoming_peers == {}


# -- a member whose host name gets another IP address --------------------------------------------
OLD_IP = "127.0.0.21"
NEW_IP = "127.0.0.22"


class LinkHarness:
    """The links of n1, with a fake clock. n2.test resolves to `hosts`, or fails if it is empty."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self.port = free_ports(1)[0]
        self.hosts = [OLD_IP]
        self.lookup_count = 0
        self.incoming_peers: dict[str, str] = {}
        self.now_us = SECOND
        resolver = Resolver(look_up=self._look_up, start=lambda work: work())
        self.links = PeerLinks(
            context,
            "n1",
            lambda: N1_KEYS,
            1_000,
            Counters(),
            self.incoming_peers,
            resolver,
            print,
            lambda: self.now_us,
        )
        n2 = MemberAddress("n2", f"n2.test:{self.port}", "")
        self.links.update_members(PeerList((n2,), keys=MEMBER_KEYS))
        self.link = self.links._links["n2"]
        self.advance(SECOND)

    def _look_up(self, address: Address) -> tuple[str, ...]:
        addresses = tuple(f"{host}:{address.port}" for host in self.hosts)
        self.lookup_count += 1
        if not addresses:
            raise OSError("no such name")
        return addresses

    @contextmanager
    def listen_as_n2(self, host: str) -> Iterator[zmq.Socket[bytes]]:
        with self.context.socket(zmq.ROUTER) as n2:
            n2.set(zmq.CURVE_SERVER, 1)
            n2.set(zmq.CURVE_SECRETKEY, N2_KEYS.secret)
            n2.set(zmq.LINGER, 0)
            n2.bind(f"tcp://{host}:{self.port}")
            yield n2

    def advance(self, duration_us: int) -> None:
        """Advance the clock, and poll the links whenever they are due, as the event loop does."""
        end_us = self.now_us + duration_us
        while self.links.due_us <= end_us:
            self.now_us = self.links.due_us
            self.links.poll()
        self.now_us = end_us

    def first_frame_reaches(self, n2: zmq.Socket[bytes], host: str) -> bool:
        assert self.link.ip == f"{host}:{self.port}"
        wait_until(lambda: self.link.is_up, "the link is up")
        self.links.send("n2", b"vote")
        return bool(n2.poll(int(WAIT_TIMEOUT_S * 1_000)))


@pytest.fixture
def harness(context: Context) -> Iterator[LinkHarness]:
    harness = LinkHarness(context)
    with closing(harness.links):
        yield harness


def test_idle_link_follows_address_change_before_next_message(harness: LinkHarness) -> None:
    with harness.listen_as_n2(OLD_IP) as n2:
        assert harness.first_frame_reaches(n2, OLD_IP)
    wait_until(lambda: not harness.link.is_up, "the link is down")
    harness.hosts = []
    before = harness.lookup_count
    with harness.listen_as_n2(NEW_IP) as n2:
        # Let one lookup fail before DNS has the new address.
        harness.advance(SECOND)
        assert harness.lookup_count > before
        harness.hosts = [NEW_IP]
        harness.advance(2 * SECOND)
        assert harness.first_frame_reaches(n2, NEW_IP)


def test_connected_link_switches_when_peer_connects_from_new_address(
    harness: LinkHarness,
) -> None:
    """The old connection stays open, as it does when a machine loses power."""
    with harness.listen_as_n2(OLD_IP) as old_socket, harness.listen_as_n2(NEW_IP) as n2:
        assert harness.first_frame_reaches(old_socket, OLD_IP)
        harness.hosts = [NEW_IP]
        harness.incoming_peers["n2"] = NEW_IP
        harness.advance(500 * MS)
        assert harness.first_frame_reaches(n2, NEW_IP)


def test_link_uses_source_address_of_peer_while_dns_is_stale(
    harness: LinkHarness,
) -> None:
    with harness.listen_as_n2(NEW_IP) as n2:
        harness.incoming_peers["n2"] = NEW_IP
        harness.advance(2 * SECOND)
        assert harness.first_frame_reaches(n2, NEW_IP)


def test_link_falls_back_to_dns_if_source_address_is_nat_gateway(harness: LinkHarness) -> None:
    with socket.create_server((NEW_IP, harness.port)) as gateway:
        harness.incoming_peers["n2"] = NEW_IP
        harness.advance(2 * SECOND)
        wait_until(lambda: select([gateway], [], [], 0)[0], "the link tries the source address")
        with harness.listen_as_n2(OLD_IP) as n2:
            harness.advance(3 * SECOND)
            assert harness.first_frame_reaches(n2, OLD_IP)


def test_intermittent_send_failures_cause_few_lookups(context: Context) -> None:
    """Sends fail intermittently when a peer reads too slowly. The test uses simulated time."""
    lookups: list[Address] = []
    port = free_ports(1)[0]

    def look_up(address: Address) -> tuple[str, ...]:
        lookups.append(address)
        return (f"{OLD_IP}:{port}",)

    resolver = Resolver(look_up=look_up, start=lambda work: work())
    with closing(
        Link(context, resolver, f"n2.test:{port}", N1_KEYS, MEMBER_KEYS["n2"], 1_000)
    ) as link:
        for now_us in range(10 * MS, SECOND, 10 * MS):
            link.note_send_failure(now_us)
            # Simulate that the next send succeeds.
            link.down_since_us = 0
            if now_us % (100 * MS) == 0:
                link.check(now_us)
            link.poll(now_us)
    assert 1 < len(lookups) <= 10
