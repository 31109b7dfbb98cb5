"""No listener takes an address at which another program answers, even if the system allows it."""

import asyncio
import socket
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from dkv._errors import DkvError
from dkv._host.tcp_port import listen
from dkv._ids import Address
from dkv_actors.core.counters import Counters
from dkv_actors.runtime.net.sockets import CLIENT_DOMAIN, Port
from dkv_services.dashboard import server
from dkv_services.local.cluster import _check_ports
from tests.support.processes.ports import free_ports

pytestmark = pytest.mark.posix("nodes do not run on Windows")


def open_plain_port(address: Address) -> None:
    listen(address, "metrics", "--metrics-address").close()


def open_local_cluster(address: Address) -> None:
    _check_ports(address.port - 10, address.port)


def open_node_port(address: Address) -> None:
    connections = Mock(**{"limits.margin": 1})
    Port(Mock(), address, CLIENT_DOMAIN, lambda: None, 1_000, Counters(), connections)


def open_dashboard(address: Address) -> None:
    asyncio.run(server._listen(AsyncMock(), address))


@pytest.fixture
def served_port() -> Iterator[int]:
    """The port of a running server. As on macOS if that listens on `*`, `bind` still succeeds."""
    bind = socket.socket.bind

    def bind_elsewhere(sock: socket.socket, address: tuple[Any, ...]) -> None:
        bind(sock, (address[0], 0))

    with (
        socket.create_server(("127.0.0.1", 0)) as running,
        patch.object(socket.socket, "bind", bind_elsewhere),
    ):
        yield running.getsockname()[1]


@pytest.mark.parametrize(
    "open_port", [open_plain_port, open_local_cluster, open_node_port, open_dashboard]
)
def test_running_server_keeps_its_port(
    served_port: int, open_port: Callable[[Address], None]
) -> None:
    message = f"(?i)cannot listen on 127.0.0.1:{served_port}.*: address already in use; choose"
    with pytest.raises(DkvError, match=message):
        open_port(Address("127.0.0.1", served_port))


@pytest.mark.parametrize("host", ["", "::", "0.0.0.0"])
def test_wildcard_is_not_probed(served_port: int, host: str) -> None:
    with patch.object(socket.socket, "connect") as connect:
        open_plain_port(Address(host, served_port))
    connect.assert_not_called()


def test_port_is_free_as_soon_as_its_listener_has_closed() -> None:
    address = Address("127.0.0.1", *free_ports(1))
    with listen(address, "metrics", "--metrics-address") as old, socket.create_connection(address):
        old.accept()[0].close()
    with listen(address, "metrics", "--metrics-address") as new:
        assert new.getsockname() == address
