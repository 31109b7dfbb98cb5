"""Ports for the programs that tests start.

A program binds its port up to seconds after the test has chosen it, and again after each restart.
Meanwhile the port looks free to the tests in other processes. So a process first claims a block of
ports, by holding the UDP port at its beginning, and then hands out each port of it only once.
"""

import atexit
import os
import socket
from collections.abc import Iterator
from functools import cache
from itertools import islice
from random import SystemRandom

_BLOCK = 100
# The kernel gives the ports from 32,768 on to outgoing connections.
_FIRST_PORTS = range(10_000, 32_000, _BLOCK)


def free_ports(count: int) -> list[int]:
    """Return consecutive free TCP ports. No other call gets them while this process runs."""
    assert count <= _BLOCK
    while True:
        ports = list(islice(_own_ports(os.getpid()), count))
        assert len(ports) == count, "other tests have claimed all ports"
        if ports == list(range(ports[0], ports[0] + count)):
            return ports


@cache
def _own_ports(_process: int) -> Iterator[int]:
    for first in SystemRandom().sample(_FIRST_PORTS, len(_FIRST_PORTS)):
        claim = socket.socket(type=socket.SOCK_DGRAM)
        atexit.register(claim.close)
        if _binds(claim, first):
            yield from filter(_is_free, range(first, first + _BLOCK))


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        return _binds(probe, port)


def _binds(unbound: socket.socket, port: int) -> bool:
    try:
        unbound.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True
