"""The addresses on which a node's ports listen."""

import errno
from unittest.mock import MagicMock, Mock, patch

import zmq

from dkv._ids import Address
from dkv_actors.core.counters import Counters
from dkv_actors.runtime.net.sockets import PEER_DOMAIN, KeyPair, Port

IPS = ("[::1]:2380", "127.0.0.1:2380")


def open_port(context: Mock, keys: Mock) -> Port:
    connections = Mock(**{"limits.margin": 1})
    address = Address("localhost", 2380)
    with patch("dkv_actors.runtime.net.sockets.check_unused"):
        return Port(context, address, PEER_DOMAIN, keys, 1_000, Counters(), connections)


def test_port_skips_ipv6_if_the_kernel_lacks_it() -> None:
    def bind(endpoint: str) -> None:
        if "::1" in endpoint:
            raise zmq.ZMQError(errno.ENODEV)  # libzmq does not pass on the kernel's error.

    context = Mock(**{"socket.return_value.bind.side_effect": bind})
    sockets = [OSError(errno.EAFNOSUPPORT, "no IPv6"), MagicMock()]
    with (
        patch("dkv._host.resolver.look_up", return_value=IPS),
        patch("socket.socket", side_effect=sockets),
    ):
        open_port(context, Mock(return_value=None))
    context.socket.return_value.bind.assert_called_once_with("tcp://127.0.0.1:2380")


def test_keys_are_reloaded_without_dns() -> None:
    context = Mock()
    keys = Mock(side_effect=[KeyPair(b"old", b"old"), KeyPair(b"new", b"new")])
    with patch("dkv._host.resolver.look_up", side_effect=[IPS[1:], OSError("DNS is down")]):
        open_port(context, keys).reload_keys()
    assert context.socket.return_value.bind.call_count == 2
