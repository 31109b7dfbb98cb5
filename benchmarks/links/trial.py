"""The first process of a sandbox: runs the workloads of one `Trial` on one cluster.

    python -m benchmarks.links.trial DIRECTORY TRIAL_AS_JSON

It prints each `Result` as a line of JSON. When it exits, the kernel removes the nodes and links.
"""

import asyncio
import signal
import sys
from pathlib import Path

import msgspec

from benchmarks.links.network import SlowNetwork
from benchmarks.links.plan import Result, Trial, advised_timeouts
from benchmarks.links.stores import STORES
from benchmarks.links.workloads import Workloads


async def _run(directory: Path, trial: Trial) -> None:
    network = SlowNetwork(trial.topology)
    link = network.check()
    timeouts = advised_timeouts(trial.topology)
    store = STORES[trial.system](directory, network, timeouts)
    store.start()
    workloads = Workloads(store, network, trial.topology, trial.settings)
    for workload in trial.workloads:
        figures, is_finished = await workloads.run(workload)
        problem = "" if is_finished else "stuck"
        result = Result(trial.system, trial.topology, workload, timeouts, link, figures, problem)
        print(msgspec.json.encode(result).decode(), flush=True)
        if problem:
            return  # The backlog would distort the next workload.


def main() -> None:
    # On Ctrl-C, the benchmark kills the whole sandbox.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    asyncio.run(_run(Path(sys.argv[1]), msgspec.json.decode(sys.argv[2], type=Trial)))


if __name__ == "__main__":
    main()
