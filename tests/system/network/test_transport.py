"""A node's links to members that were away, over real sockets."""

import resource
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from select import select

import pytest
import zmq
from zmq.utils import z85

from dkv.counters import Counters
from dkv.host.resolver import Resolver
from dkv.ids import Address
from dkv.limits import MIB, MS, SECOND
from dkv.messages.messages import MemberAddress, PeerList
from dkv_actors.net.authenticator import ZapHandler
from dkv_actors.net.mailbox import Context
from dkv_actors.net.peer_links import PeerLinks
from dkv_actors.net.sockets import PEER_DOMAIN, KeyPair, Link, PeerPort
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

OWN = KeyPair(*zmq.curve_keypair())
OTHER = KeyPair(*zmq.curve_keypair())


@pytest.fixture
def context() -> Iterator[Context]:
    made: Context = zmq.Context()
    yield made
    made.term()  # the ZAP handler closes its own sockets


def to_n2(context: Context, port: int, came: dict[str, str]) -> PeerLinks:
    links = PeerLinks(context, "n1", lambda: OWN, 1_000, Counters(), came, Resolver(), print)
    links.update_members(
        PeerList((MemberAddress("n2", f"127.0.0.1:{port}", z85.decode(OTHER.public), ""),))
    )
    return links


def test_the_zap_handler_reports_which_member_has_connected(context: Context) -> None:
    handler = ZapHandler(context, {z85.decode(OWN.public): "n1"}, insecure=False)
    came = handler.incoming_peers
    handler.start()
    at = Address("127.0.0.1", 0)
    connections = handler.connections[PEER_DOMAIN]
    made = PeerPort(context, at, PEER_DOMAIN, lambda: OTHER, 1_000, Counters(), connections)
    with closing(made) as peer_port:
        port = int(peer_port.socket.last_endpoint.rpartition(b":")[2])
        with closing(to_n2(context, port, {})) as links:
            links.send("n2", b"frame")
            wait_until(lambda: came, "somebody came")
    assert came == {"n1": "127.0.0.1"}


def test_a_removed_member_is_told_but_fills_no_memory_through_its_link(context: Context) -> None:
    with context.socket(zmq.ROUTER) as removed:
        removed.set(zmq.CURVE_SERVER, 1)
        removed.set(zmq.CURVE_SECRETKEY, OTHER.secret)
        removed.set(zmq.LINGER, 0)
        port = removed.bind_to_random_port("tcp://127.0.0.1")
        n2 = MemberAddress("n2", f"127.0.0.1:{port}", z85.decode(OTHER.public), "")
        with closing(
            PeerLinks(context, "n1", lambda: OWN, MIB, Counters(), {}, Resolver(), print)
        ) as links:
            links.update_members(PeerList((n2,)))
            links.update_members(PeerList((n2,), removed=("n2",)))

            def is_told() -> bool:
                links.poll()
                if links._links["n2"].is_distrusted:
                    links.send("n2", b"removed")
                return bool(removed.poll(0))

            wait_until(is_told, "a letter on the new link")
            link, _letter = removed.recv_multipart()
            before = _resident_mib()
            part = bytes(MIB // 2)
            sent = removed.send_multipart([link, *[part] * 400], copy=False, track=True)
            sent.wait(WAIT_TIMEOUT_S)
            assert _resident_mib() - before < 64


def _resident_mib() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() // MIB


def test_a_member_that_has_returned_is_reached_by_a_new_link_at_once(context: Context) -> None:
    """The old link would wait for ZeroMQ's next attempt, up to 2 s later."""
    came: dict[str, str] = {}
    with (
        socket.create_server(("127.0.0.1", 0)) as away,
        closing(to_n2(context, away.getsockname()[1], came)) as links,
    ):
        away.settimeout(WAIT_TIMEOUT_S)
        with away.accept()[0]:  # it stays silent: the link waits for the handshake
            old = links._links["n2"]._socket
            links.send("n2", b"nobody takes it")
            links.poll()
            assert links._links["n2"]._socket is old
            came["n2"] = "127.0.0.1"
            links.poll()
            assert links._links["n2"]._socket is not old
            with away.accept()[0]:
                assert came == {}


# -- a member whose host name gets another IP address --------------------------------------------
OLD = "127.0.0.21"
NEW = "127.0.0.22"


class Moving:
    """The links of n1, and a name server for n2.test. `hosts` is empty while it knows none."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self.port = free_ports(1)[0]
        self.hosts = [OLD]
        self.look_ups = 0
        self.came: dict[str, str] = {}
        resolver = Resolver(look_up=self._look_up)
        self.links = PeerLinks(
            context, "n1", lambda: OWN, 1_000, Counters(), self.came, resolver, print
        )
        n2 = MemberAddress("n2", f"n2.test:{self.port}", z85.decode(OTHER.public), "")
        self.links.update_members(PeerList((n2,)))
        self.link = self.links._links["n2"]

    def _look_up(self, address: Address) -> tuple[str, ...]:
        found = tuple(f"{host}:{address.port}" for host in self.hosts)
        self.look_ups += 1
        if not found:
            raise OSError("no such name")
        return found

    @contextmanager
    def n2_at(self, host: str) -> Iterator["zmq.Socket[bytes]"]:
        with self.context.socket(zmq.ROUTER) as n2:
            n2.set(zmq.CURVE_SERVER, 1)
            n2.set(zmq.CURVE_SECRETKEY, OTHER.secret)
            n2.set(zmq.LINGER, 0)
            n2.bind(f"tcp://{host}:{self.port}")
            yield n2

    def idle_until(self, holds: Callable[[], object]) -> None:
        """Call the links as the event loop does."""

        def has_happened() -> bool:
            if self.links.due_us <= time.monotonic_ns() // 1_000:
                self.links.poll()
            return bool(holds())

        wait_until(has_happened, "the link has got there")

    def come_from(self, host: str, until: Callable[[], object]) -> None:
        """n2 connects to n1; and again, if a busy machine has let the link miss its moment."""

        def has_happened() -> object:
            if not (found := until()) and time.monotonic_ns() // 1_000 > self.link._eager_until_us:
                self.came["n2"] = host
            return found

        self.idle_until(has_happened)

    def first_frame_reaches(self, n2: "zmq.Socket[bytes]", host: str) -> bool:
        self.idle_until(lambda: self.link._ip.startswith(host) and self.link.is_up)
        self.links.send("n2", b"vote")
        return bool(n2.poll(int(WAIT_TIMEOUT_S * 1_000)))


@pytest.fixture
def moving(context: Context) -> Iterator[Moving]:
    made = Moving(context)
    with closing(made.links):
        yield made


def test_an_idle_link_follows_its_member_so_that_the_first_vote_arrives(moving: Moving) -> None:
    with moving.n2_at(OLD) as n2:
        assert moving.first_frame_reaches(n2, OLD)
    moving.hosts, before = [], moving.look_ups
    with moving.n2_at(NEW) as n2:
        moving.idle_until(lambda: moving.look_ups > before)  # the name server learns it late
        moving.hosts = [NEW]
        assert moving.first_frame_reaches(n2, NEW)


def test_a_link_that_seems_up_follows_a_member_that_comes_from_its_new_address(
    moving: Moving,
) -> None:
    """Nothing has ended the old connection, as when a machine vanishes."""
    with moving.n2_at(OLD) as old, moving.n2_at(NEW) as n2:
        assert moving.first_frame_reaches(old, OLD)
        moving.hosts = [NEW]
        moving.come_from(NEW, until=lambda: moving.link._ip.startswith(NEW))
        assert moving.first_frame_reaches(n2, NEW)


def test_a_member_is_reached_where_it_came_from_while_its_name_leads_nowhere(
    moving: Moving,
) -> None:
    with moving.n2_at(NEW) as n2:
        moving.come_from(NEW, until=lambda: moving.link.is_up)
        assert moving.first_frame_reaches(n2, NEW)


def test_a_link_returns_to_the_name_if_the_member_came_through_a_gateway(moving: Moving) -> None:
    with socket.create_server((NEW, moving.port)) as gateway:
        moving.come_from(NEW, until=lambda: select([gateway], [], [], 0)[0])
        with moving.n2_at(OLD) as n2:
            assert moving.first_frame_reaches(n2, OLD)


def test_a_link_that_refuses_every_other_frame_spares_the_name_server(context: Context) -> None:
    """So does one whose member reads more slowly than this node sends. The test sets the time."""
    asked: list[Address] = []
    port = free_ports(1)[0]

    def look_up(address: Address) -> tuple[str, ...]:
        asked.append(address)
        return (f"{OLD}:{port}",)

    resolver = Resolver(look_up=look_up, start=lambda work: work())
    with closing(Link(context, resolver, f"n2.test:{port}", OWN, OTHER.public, 1_000)) as link:
        for now_us in range(10 * MS, SECOND, 10 * MS):
            link.note_send_failure(now_us)
            link.down_since_us = 0  # the next frame was taken
            if now_us % (100 * MS) == 0:
                link.check(now_us)
            link.poll(now_us)
    assert 1 < len(asked) <= 10
