"""Runs one source tree's cluster and load generator for `benchmarks.check`.

Each line of standard input requests a run, as `OPERATION OUTSTANDING SECONDS`. The response is a
line with the nodes' CPU time per operation, in microseconds.

This script always comes from the working tree, but its imports come from the measured tree. It can
therefore use only names that earlier commits have too.
"""

import sys
from contextlib import ExitStack

from benchmarks.harness import cleanup
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.workloads import Workload
from benchmarks.raw import measure_run
from benchmarks.systems.dkv import Dkv


def main() -> None:
    try:
        with ExitStack() as stack:
            nodes = Dkv(cleanup.create_scratch_directory(stack))
            stack.callback(nodes.close)
            nodes.start()
            print("ready", flush=True)
            for line in sys.stdin:
                operation, outstanding, seconds = line.split()
                workload = Workload(operation, int(outstanding))
                print(measure_run(nodes, "python", workload, float(seconds)).cpu_us, flush=True)
    except (StartupError, RunFailedError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    cleanup.run(main)
