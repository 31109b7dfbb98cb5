"""Performs one chaos run: starts a cluster and a workload, injects faults, and verifies.

Reconciliation compares the clients' history with the Raft log, and resolves unknown outcomes.
"""

import asyncio
import json
import shutil
import sys
import time
import traceback
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.system.chaos.cluster import ChaosCluster, ChaosError
from tests.system.chaos.faults import FaultInjector
from tests.system.chaos.load import Load
from tests.system.chaos.reconciliation import Reconciliation
from tests.system.chaos.verification import verify_run


class RunOptions(NamedTuple):
    kind: str
    seed: int
    seconds: float


@dataclass
class Report:
    """The result of a run.

    Attributes:
        options: The kind of fault, the seed and the duration.
        cluster_size: The number of nodes.
        timeline: A line for each fault.
        rates: The acknowledged operations per second before each fault.
        problems: The violations that were found. The run has passed if there are none.
        summary: Statistics about the operations.
    """

    options: RunOptions
    cluster_size: int
    timeline: list[str] = field(default_factory=list)
    rates: list[int] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    summary: str = ""


def choose_cluster_size(kind: str, rng: Random) -> int:
    """Return the number of nodes. Corruption needs five, because two may fail permanently."""
    return {"corruption": 5, "partition": rng.choice((3, 5))}.get(kind, 3)


def perform_run(options: RunOptions, directory: Path) -> Report:
    rng = Random(f"real chaos {options.kind} {options.seed}")
    with ChaosCluster(directory, choose_cluster_size(options.kind, rng)) as cluster:
        cluster.start()
        cluster.wait_serving()
        load = Load(cluster, rng)
        report = Report(options, len(cluster.names))
        # A placeholder in case the run fails early. The counts are the writes with an unknown
        # outcome, and those of them that the log shows as applied.
        result = Reconciliation(load.history, problems=[], unknown_count=0, applied_count=0)
        # Catch every failure, so that the evidence is saved before the file systems disappear.
        try:
            asyncio.run(_run_load_with_faults(cluster, load, rng, report))
            result = verify_run(cluster, load.history, load.rejections)
        except ChaosError as error:
            report.problems.append(str(error))
        except Exception:
            report.problems.append(traceback.format_exc())
        report.problems += result.problems
        if report.problems:
            _save_artifacts(cluster, load, result, report)
        report.summary = _summarize(load, result, cluster)
        return report


async def _run_load_with_faults(
    cluster: ChaosCluster, load: Load, rng: Random, report: Report
) -> None:
    """Inject faults while the workload runs, then wait until the throughput has recovered."""
    await load.start()
    faults = FaultInjector(cluster, load, rng, report.options.seconds)
    try:
        await faults.run(report.options.kind)
        await load.wait_for_throughput()
        for name in cluster.check_exits():
            cluster.start(name)
    finally:
        report.timeline = faults.timeline
        report.rates = faults.rates
        await load.stop()


def _summarize(load: Load, result: Reconciliation, cluster: ChaosCluster) -> str:
    # "ret" is the return time, which only acknowledged operations have.
    ack_count = sum(1 for entry in load.history if entry["ret"] is not None)
    failures = "".join(
        f"; {name} failed, {reason}" for name, reason in cluster.failed_nodes.items()
    )
    return (
        f"{ack_count} operations acknowledged, {result.unknown_count} writes unknown "
        f"({result.applied_count} applied), {len(load.rejections)} rejected{failures}"
    )


def _save_artifacts(
    cluster: ChaosCluster, load: Load, result: Reconciliation, report: Report
) -> None:
    """Save the histories and the data directories next to the nodes' logs, for debugging."""
    histories = {"history": load.history, "rejected": load.rejections, "reconciled": result.history}
    for name, entries in histories.items():
        text = "".join(json.dumps(entry) + "\n" for entry in entries)
        (cluster.directory / f"{name}.jsonl").write_text(text)
    (cluster.directory / "report.txt").write_text(
        "\n".join(report.timeline + report.problems) + "\n"
    )
    for name in list(cluster.processes):
        cluster.kill(name)
    for name in cluster.names:
        shutil.copytree(cluster.data_dir(name), cluster.directory / "data" / name)


def print_report(report: Report, elapsed_s: float) -> None:
    options = report.options
    verdict = "FAILED" if report.problems else "passed"
    print(
        f"{options.kind}, seed {options.seed}, {report.cluster_size} nodes, "
        f"{options.seconds:g} s: {verdict}"
    )
    for line in report.timeline:
        print(f"  {line}")
    faults = f"{len(report.rates)} faults, before each at least {min(report.rates, default=0)}/s"
    print(f"  {faults}; {report.summary}; {elapsed_s:.0f} s in total")
    for problem in report.problems[:10]:
        print(f"  PROBLEM {problem}")
    sys.stdout.flush()


def main(kind: str, seed: str, seconds: str, directory: str) -> int:
    start_s = time.monotonic()
    report = perform_run(RunOptions(kind, int(seed), float(seconds)), Path(directory))
    print_report(report, time.monotonic() - start_s)
    return 1 if report.problems else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
