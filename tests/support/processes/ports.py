"""Allocates TCP ports without collisions between concurrent test processes.

A node binds its port some time after the test has chosen it, and releases it during a restart. In
those intervals the port looks free to other test processes. Each process therefore reserves a block
of ports, using the UDP port with the block's first number as a lock, and hands out each port of the
block only once.
"""

import atexit
import os
import socket
from collections.abc import Iterator
from functools import cache
from itertools import islice
from random import SystemRandom

_BLOCK_SIZE = 100
# Stay below the kernel's ephemeral port range, which starts at 32,768.
_BLOCK_STARTS = range(10_000, 32_000, _BLOCK_SIZE)


def free_ports(count: int) -> list[int]:
    """Return consecutive free TCP ports. No other call gets them while this process runs."""
    assert count <= _BLOCK_SIZE
    while True:
        ports = list(islice(_reserve_ports(os.getpid()), count))
        assert len(ports) == count, "other tests have claimed all ports"
        if ports == list(range(ports[0], ports[0] + count)):
            return ports


@cache
def _reserve_ports(_pid: int) -> Iterator[int]:
    """Yield unused ports. The cache key `_pid` makes a forked child reserve its own blocks."""
    for block_start in SystemRandom().sample(_BLOCK_STARTS, len(_BLOCK_STARTS)):
        lock_socket = socket.socket(type=socket.SOCK_DGRAM)
        atexit.register(lock_socket.close)
        if _try_bind(lock_socket, block_start):
            yield from filter(_is_free, range(block_start, block_start + _BLOCK_SIZE))


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        return _try_bind(probe, port)


def _try_bind(sock: socket.socket, port: int) -> bool:
    try:
        sock.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True
