"""Measures the CPU time and disk flushes per operation of a benchmark run.

Counters are only read before and after the run, because reading them would delay the load. Both the
costs and the operation count therefore include the warm-up.
"""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import machine
from benchmarks.harness.workloads import RunResult


class Costs(NamedTuple):
    """The costs per operation. `flushes` is None if the disk does not count them."""

    cpu_us: float
    client_cpu_us: float
    flushes: float | None


def measure_costs(
    pids: Sequence[int], directory: Path, run: Callable[[], RunResult]
) -> tuple[RunResult, Costs]:
    """Call `run` and return its result together with the costs per operation.

    Args:
        pids: The server processes.
        directory: A directory on the disk that the servers write to.
        run: Generates the load.
    """
    servers_before_s = machine.cpu_s(*pids)
    client_before_s = _client_cpu_s()
    flushes_before = machine.flushes(directory)
    result = run()
    cpu_us = (machine.cpu_s(*pids) - servers_before_s) * 1e6 / result.responses
    client_cpu_us = (_client_cpu_s() - client_before_s) * 1e6 / result.responses
    flushes = None
    if flushes_before is not None:
        flushes = (machine.flushes(directory) - flushes_before) / result.responses
    return result, Costs(cpu_us, client_cpu_us, flushes)


def _client_cpu_s() -> float:
    """Return the CPU time of this process and of its exited children, such as h2load."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system
