"""Measure how long the state machine blocks its node's thread when it has many keys or leases.

    python -m benchmarks.scenarios.turns [--keys 1000000]

The state machine works in turns, which it ends by estimates of their CPU time. This benchmark shows
whether those estimates fit a machine: every turn should be shorter than Raft's heartbeat interval.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from dkv._limits import MS
from dkv_actors.core.limits import MAX_LEASES
from dkv_actors.core.timing import Timing
from dkv_actors.runtime.process.gc_settings import GcSettings
from tests.support.actors.large_state import measure_lease_turns, measure_turns


def _measure_cpu_us(work: Callable[[], object]) -> int:
    start_ns = time.thread_time_ns()
    work()
    return (time.thread_time_ns() - start_ns) // 1_000


def main() -> None:
    """Run the workload, and print the times of each phase."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    args = parser.parse_args()
    GcSettings().apply()
    with tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
        phases = measure_turns(args.keys, Path(directory), _measure_cpu_us, cleanup)
    with tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
        phases |= measure_lease_turns(MAX_LEASES, Path(directory), _measure_cpu_us, cleanup)
    print(f"heartbeat interval: {Timing().heartbeat_us // MS} ms")
    for phase, turns_us in phases.items():
        print(f"{phase}: total {sum(turns_us) // MS} ms, longest turn {max(turns_us) // MS} ms")


if __name__ == "__main__":
    main()
