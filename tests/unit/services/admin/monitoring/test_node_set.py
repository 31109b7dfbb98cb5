"""A node counts as unreachable only if a client could not connect to it either."""

import asyncio
import socket
import time

import pytest

from dkv._ids import Address
from dkv_services.admin.monitoring.node_set import find_unreachable


@pytest.mark.ci
def test_slow_dns_lookup_does_not_make_a_node_unreachable() -> None:
    def look_up(address: Address) -> tuple[str, ...]:
        time.sleep(1.2)
        return (f"127.0.0.1:{address.port}",)

    with socket.create_server(("127.0.0.1", 0)) as server:
        addresses = [f"n1:{server.getsockname()[1]}", "n2:1"]
        assert list(asyncio.run(find_unreachable(addresses, 60, look_up))) == ["n2:1"]
