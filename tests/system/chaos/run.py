"""Performs one chaos run: starts a cluster and a workload, injects faults, and verifies.

Reconciliation compares the clients' history with the Raft log, and resolves unknown outcomes.
"""

import shutil
import sys
import time
import traceback
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import NamedTuple

from dkv.client import Client
from dkv_services.check.linearizability import write_line
from dkv_services.check.linearizability.recorder import Recorder
from tests.support.processes.cluster import Cluster
from tests.support.workload.runner import Workload
from tests.system.chaos.cluster import CLIENT_COUNT, ChaosError, ChaosHosts
from tests.system.chaos.faults import FaultInjector
from tests.system.chaos.reconciliation import Reconciliation
from tests.system.chaos.verification import verify_run

_WRITERS_PER_CLIENT = 4
_READERS_PER_CLIENT = 2
_WITNESSED_READERS = 2
# This is shorter than many faults, so that some calls are rejected or have an unknown outcome.
_CALL_TIMEOUT_S = 2.5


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
        problems: The violations that were found. The run has passed if there are none.
        summary: Statistics about the operations.
        witnessed_reads: The number of reads whose leader a client has confirmed itself.
    """

    options: RunOptions
    cluster_size: int
    timeline: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    summary: str = ""
    witnessed_reads: int = 0


def choose_cluster_size(kind: str, rng: Random) -> int:
    """Return the number of nodes. Corruption needs five, because two may fail permanently."""
    return {"corruption": 5, "partition": rng.choice((3, 5))}.get(kind, 3)


def perform_run(options: RunOptions, directory: Path) -> Report:
    rng = Random(f"real chaos {options.kind} {options.seed}")
    hosts = ChaosHosts(directory, choose_cluster_size(options.kind, rng))
    with hosts.cluster as cluster, ExitStack() as clients:
        cluster.serve()
        witnessed_clients = _connect_witnessed_clients(cluster, clients)
        workload = _create_workload(cluster, rng, clients, witnessed_clients)
        report = Report(options, len(cluster.names))
        # A placeholder in case the run fails early. The counts are the writes with an unknown
        # outcome, and those of them that the log shows as applied.
        result = Reconciliation([], problems=[], unknown_count=0, applied_count=0)
        # Catch every failure, so that the evidence is saved before the file systems disappear.
        try:
            _inject_faults(hosts, workload, rng, report)
            report.witnessed_reads = sum(
                kv._engine.retries.witnesses.read_count for kv in witnessed_clients
            )
            if not report.witnessed_reads:
                report.problems.append("no read was witnessed")
            clients.close()
            result = verify_run(hosts, workload.history)
        except ChaosError as error:
            report.problems.append(str(error))
        except Exception:
            report.problems.append(traceback.format_exc())
        report.problems += result.problems
        if report.problems:
            _save_artifacts(cluster, workload, result, report)
        report.summary = _summarize(workload, result, hosts)
        return report


def _connect_witnessed_clients(cluster: Cluster, clients: ExitStack) -> list[Client]:
    """Return clients for one reader each, so that no read joins a batch or waits for a write."""
    result = []
    for _ in range(_WITNESSED_READERS):
        kv = clients.enter_context(cluster.client(principal="c1", timeout=_CALL_TIMEOUT_S))
        kv._engine.insist_on_witnesses()
        result.append(kv)
    return result


def _create_workload(
    cluster: Cluster, rng: Random, clients: ExitStack, witnessed_clients: list[Client]
) -> Workload:
    """Pin three clients to one node each, and let the others use all nodes."""
    pinned_nodes = rng.sample(cluster.names, 3)
    writers = []
    readers = [Recorder(kv, "c1") for kv in witnessed_clients]
    for index in range(CLIENT_COUNT):
        name = f"c{index + 1}"
        nodes = pinned_nodes[index : index + 1]
        kv = clients.enter_context(cluster.client(*nodes, principal=name, timeout=_CALL_TIMEOUT_S))
        writers += [Recorder(kv, name) for _ in range(_WRITERS_PER_CLIENT)]
        readers += [Recorder(kv, name) for _ in range(_READERS_PER_CLIENT)]
    return Workload(writers, readers=readers)


def _inject_faults(hosts: ChaosHosts, workload: Workload, rng: Random, report: Report) -> None:
    faults = FaultInjector(hosts, workload, rng, report.options.seconds)
    workload.start()
    try:
        faults.run(report.options.kind)
    finally:
        report.timeline = faults.timeline
        workload.stop()


def _summarize(workload: Workload, result: Reconciliation, hosts: ChaosHosts) -> str:
    ack_count = sum(operation.is_known for operation in workload.history)
    failures = "".join(f"; {name} failed, {reason}" for name, reason in hosts.failed_nodes.items())
    return (
        f"{ack_count} operations acknowledged, {result.unknown_count} writes unknown "
        f"({result.applied_count} applied), {len(workload.errors)} calls failed{failures}"
    )


def _save_artifacts(
    cluster: Cluster, workload: Workload, result: Reconciliation, report: Report
) -> None:
    """Save the histories and the data directories next to the nodes' logs, for debugging."""
    histories = {"history": workload.history, "reconciled": result.history}
    for name, history in histories.items():
        text = "".join(write_line(operation) + "\n" for operation in history)
        (cluster.directory / f"{name}.jsonl").write_text(text)
    (cluster.directory / "errors.txt").write_text("\n".join(map(repr, workload.errors)))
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
    print(
        f"  {len(report.timeline)} faults; {report.summary}; {report.witnessed_reads} reads "
        f"witnessed; {elapsed_s:.0f} s in total"
    )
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
