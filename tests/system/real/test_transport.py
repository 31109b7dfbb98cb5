"""A node's links to members that were away, over real sockets."""

import resource
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import zmq
from zmq.utils import z85

from dkv.actors.net.authenticator import ZapHandler
from dkv.actors.net.mailbox import Context
from dkv.actors.net.peer_links import PeerLinks
from dkv.actors.net.sockets import PEER_DOMAIN, KeyPair, PeerPort
from dkv.counters import Counters
from dkv.host.resolver import Resolver
from dkv.ids import Address
from dkv.letters.messages import Roster
from dkv.limits import MIB, NEVER_US
from tests.system.real.cluster import PATIENCE_S
from tests.system.real.strangers import wait_until

OWN, OTHER = KeyPair(*zmq.curve_keypair()), KeyPair(*zmq.curve_keypair())


@pytest.fixture
def context() -> Iterator[Context]:
    made: Context = zmq.Context()
    yield made
    made.term()  # the ZAP handler closes its own sockets


def to_n2(context: Context, port: int, came: set[str]) -> PeerLinks:
    links = PeerLinks(context, "n1", lambda: OWN, 1_000, Counters(), came, Resolver(), print)
    links.introduce(Roster((("n2", f"127.0.0.1:{port}", z85.decode(OTHER.public), ""),)))
    return links


def test_the_zap_handler_reports_which_member_has_connected(context: Context) -> None:
    handler = ZapHandler(context, {z85.decode(OWN.public): "n1"}, insecure=False)
    came = handler.arrivals
    handler.start()
    at, connections = Address("127.0.0.1", 0), handler.connections[PEER_DOMAIN]
    made = PeerPort(context, at, PEER_DOMAIN, lambda: OTHER, 1_000, Counters(), connections)
    with closing(made) as peer_port:
        port = int(peer_port.socket.last_endpoint.rpartition(b":")[2])
        with closing(to_n2(context, port, set())) as links:
            links.post("n2", b"frame")
            wait_until(lambda: came, "somebody came")
    assert came == {"n1"}


def test_a_removed_member_is_told_but_fills_no_memory_through_its_link(context: Context) -> None:
    with context.socket(zmq.ROUTER) as removed:
        removed.set(zmq.CURVE_SERVER, 1)
        removed.set(zmq.CURVE_SECRETKEY, OTHER.secret)
        removed.set(zmq.LINGER, 0)
        port = removed.bind_to_random_port("tcp://127.0.0.1")
        n2 = ("n2", f"127.0.0.1:{port}", z85.decode(OTHER.public), "")
        with closing(
            PeerLinks(context, "n1", lambda: OWN, MIB, Counters(), set(), Resolver(), print)
        ) as links:
            links.introduce(Roster((n2,)))
            links.introduce(Roster((n2,), gone=("n2",)))

            def is_told() -> bool:
                links.poll()
                if links.due_us == NEVER_US:
                    links.post("n2", b"removed")
                return bool(removed.poll(0))

            wait_until(is_told, "a letter on the new link")
            link, _letter = removed.recv_multipart()
            before, part = _resident_mib(), bytes(MIB // 2)
            sent = removed.send_multipart([link, *[part] * 400], copy=False, track=True)
            sent.wait(PATIENCE_S)
            assert _resident_mib() - before < 64


def _resident_mib() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() // MIB


def test_a_member_that_has_returned_is_reached_by_a_new_link_at_once(context: Context) -> None:
    """The old link would wait for ZeroMQ's next attempt, up to 2 s later."""
    came: set[str] = set()
    with (
        socket.create_server(("127.0.0.1", 0)) as away,
        closing(to_n2(context, away.getsockname()[1], came)) as links,
    ):
        away.settimeout(PATIENCE_S)
        with away.accept()[0]:  # it stays silent: the link waits for the handshake
            links.post("n2", b"nobody takes it")
            away.settimeout(1.0)
            with pytest.raises(TimeoutError):
                away.accept()
            came.add("n2")
            links.post("n2", b"nor this")
            with away.accept()[0]:
                assert came == set()
