"""Tests that run side by side must not give their nodes the same port."""

import subprocess
import sys

from tests.support.processes.ports import free_ports

_OTHER = """
from tests.support.processes.ports import free_ports
print(*[port for _ in range(500) for port in free_ports(6)])
"""


def test_no_port_is_given_twice_although_nobody_has_bound_it() -> None:
    ours = [port for _ in range(500) for port in free_ports(6)]
    theirs = subprocess.check_output([sys.executable, "-c", _OTHER]).split()
    assert len({*ours, *map(int, theirs)}) == 6_000
