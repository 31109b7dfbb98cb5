"""Log lines about peers to which no link can be opened."""

from unittest.mock import Mock

import zmq

from dkv.counters import Counters
from dkv.messages.messages import LogLine, MemberAddress, PeerList
from dkv_actors.net.peer_links import PeerLinks
from dkv_actors.net.sockets import KeyPair


def test_missing_peer_certificate_is_logged_once() -> None:
    lines = list[LogLine]()
    keys = KeyPair(*zmq.curve_keypair())
    links = PeerLinks(Mock(), "n1", lambda: keys, 1_024, Counters(), {}, Mock(), lines.append)
    links.update_members(PeerList((MemberAddress("n2", "127.0.0.1:1", b"", ""),)))
    for name in ("n2", "n2", "n9"):
        links.send(name, b"frame")
    (line,) = lines
    assert "copy n2.cert" in line.message
