"""A node is out of reach only if a client would not have reached it either."""

import asyncio
import socket
import time

from dkv.ids import Address
from dkv.monitoring.node_set import find_unreachable


def test_a_slow_name_server_puts_no_node_out_of_reach() -> None:
    def look_up(address: Address) -> tuple[str, ...]:
        time.sleep(1.2)
        return (f"127.0.0.1:{address.port}",)

    with socket.create_server(("127.0.0.1", 0)) as server:
        addresses = [f"n1:{server.getsockname()[1]}", "n2:1"]
        assert list(asyncio.run(find_unreachable(addresses, 60, look_up))) == ["n2:1"]
