"""Measures the CPU time and disk flushes per operation of a benchmark run.

Counters are only read before and after the run, because reading them would delay the load. Both the
costs and the operation count therefore include the warm-up.
"""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness import machine
from benchmarks.harness.workloads import RunResult


def measure_costs(
    pids: Sequence[int], directory: Path, run: Callable[[], RunResult]
) -> dict[str, Any]:
    """Call `run` and return its metrics together with the costs per operation.

    Args:
        pids: The server processes.
        directory: A directory on the disk that the servers write to.
        run: Generates the load.
    """

    def cpu_s() -> tuple[float, float, float]:
        return sum(map(machine.cpu_s, pids)), sum(os.times()[:4]), machine.busy_s()

    before = cpu_s()
    flushes_before = machine.flushes(directory)
    result = run()
    after = cpu_s()
    flushes_after = machine.flushes(directory)
    servers, client, total = (
        (end - start) * 1e6 / result.responses for end, start in zip(after, before, strict=True)
    )
    is_counted = flushes_before is not None and flushes_after is not None
    return result.to_dict() | {
        "cpu_us": round(servers, 2),
        "client_cpu_us": round(client, 2),
        "others_cpu_us": round(max(total - servers - client, 0.0), 2),
        "flushes": round((flushes_after - flushes_before) / result.responses, 3)
        if is_counted
        else None,
    }
