"""What a run costs: CPU time and disk flushes, per operation.

The counters are read before and after the run, never during it, where that would delay the load.
So the warm-up counts, both its cost and its operations.
"""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness import machine
from benchmarks.harness.workloads import Measured


def metered(pids: Sequence[int], directory: Path, run: Callable[[], Measured]) -> dict[str, Any]:
    """Return the record of `run` with its costs. `pids`: the servers, whose data is in `directory`."""

    def cpu_s() -> tuple[float, float, float]:
        return sum(map(machine.cpu_s, pids)), sum(os.times()[:4]), machine.busy_s()

    before = cpu_s()
    flushed = machine.flushes(directory)
    done = run()
    after = cpu_s()
    flushes = machine.flushes(directory)
    servers, client, everyone = (
        (a - b) * 1e6 / done.answered for a, b in zip(after, before, strict=True)
    )
    is_counted = flushed is not None and flushes is not None
    return done.record() | {
        "cpu_us": round(servers, 2),
        "client_cpu_us": round(client, 2),
        "others_cpu_us": round(max(everyone - servers - client, 0.0), 2),
        "flushes": round((flushes - flushed) / done.answered, 3) if is_counted else None,
    }
