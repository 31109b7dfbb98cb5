"""Log lines about peers to which no link can be opened, and probes of a peer's port."""

import socket
from contextlib import closing
from unittest.mock import Mock

import pytest
import zmq

from dkv_actors.core.counters import Counters
from dkv_actors.core.messages.messages import LogLine, MemberAddress, PeerDown, PeerList, ProbePeer
from dkv_actors.runtime.net import peer_links
from dkv_actors.runtime.net.peer_links import PeerLinks
from dkv_actors.runtime.net.sockets import KeyPair
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until


def test_missing_peer_certificate_is_logged_once() -> None:
    lines = list[LogLine]()
    keys = KeyPair(*zmq.curve_keypair())
    links = PeerLinks(Mock(), "n1", lambda: keys, 1_024, Counters(), {}, Mock(), lines.append)
    links.update_members(PeerList((MemberAddress("n2", "127.0.0.1:1", ""),)))
    for name in ("n2", "n2", "n9"):
        links.send(name, b"frame")
    (line,) = lines
    assert "copy n2.cert" in line.message


@pytest.mark.parametrize("is_leader_alive", [True, False])
def test_refusal_counts_only_while_another_member_is_reachable(
    is_leader_alive: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a proxy between all members restarts, it refuses connections to a healthy leader."""
    links = PeerLinks(Mock(), "n1", lambda: None, 1_024, Counters(), {}, Mock(), print, lambda: 0)
    with closing(links), socket.socket() as leader_port:
        # The port stays unbound for now, because macOS would drop connections, not refuse them.
        [port] = free_ports(1)
        leader = Mock(is_up=False, ip=f"127.0.0.1:{port}")
        follower = Mock(is_up=True)
        monkeypatch.setattr(peer_links, "Link", Mock(side_effect=[leader, follower]))
        members = tuple(MemberAddress(name, "", "") for name in ("leader", "follower"))
        links.update_members(PeerList(members))
        links.start_probe(ProbePeer(member="leader", connection=b"closed"))
        assert links.poll() is None  # This starts a connection, which is refused.

        follower.is_up = False
        assert not any(links.poll() for _ in range(10))

        follower.is_up = True
        if is_leader_alive:
            leader_port.bind(("127.0.0.1", port))
            leader_port.listen()
            assert not any(links.poll() for _ in range(10))
        else:
            assert wait_until(links.poll, "the probe is refused") == PeerDown(b"closed")
