"""The tests' port allocator must not give the same port to concurrent test processes."""

import subprocess
import sys

from tests.support.processes.ports import free_ports

_ALLOCATE_PORTS_SCRIPT = """
from tests.support.processes.ports import free_ports
print(*[port for _ in range(500) for port in free_ports(6)])
"""


def test_unbound_ports_are_not_allocated_twice() -> None:
    own_ports = [port for _ in range(500) for port in free_ports(6)]
    subprocess_ports = subprocess.check_output(
        [sys.executable, "-c", _ALLOCATE_PORTS_SCRIPT]
    ).split()
    assert len({*own_ports, *map(int, subprocess_ports)}) == 6_000
